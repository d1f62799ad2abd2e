//! Verifies load shedding and the graceful shutdown of a coordinator.

#![allow(clippy::unwrap_used)]

use super::metrics::{MetricsSnapshot, SEARCH_PATH, create_points};
use cluster_tests::cluster::REQUEST_DEADLINE;
use cluster_tests::cluster::logs::TABLE_LOCK_LOG;
use cluster_tests::cluster::sql;
use cluster_tests::fixtures::quantized;
use cluster_tests::support::poll;
use cluster_tests::support::processes::{signal, wait_for_exit};
use cluster_tests::workload::slow_import::SlowImport;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use futures::future::join_all;
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const POLL_TIMEOUT: Duration = Duration::from_secs(60);
/// Long enough for the requests in flight to finish on a busy machine.
const LONG_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
const SHORT_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENCY: usize = 4;

/// Starts a cluster with one setting and the collection `points`.
async fn start_cluster(name: &'static str, setting: &'static str, value: impl ToString) -> Cluster {
    let cluster = Cluster::start(ClusterOptions::new(name).without_cache().env(setting, value.to_string())).await;
    create_points(&cluster.client()).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excess_requests_are_rejected_immediately() {
    let cluster = start_cluster("excess_requests", "ATOLL__LIMITS__CONCURRENCY", MAX_CONCURRENCY).await;
    let client = &cluster.client();
    // Without an index, the searches would queue for the permit of an exact scan, and not for the table.
    quantized::wait_until_indexed(client, "points", &[1.0, 1.0]).await;

    let status_429 = r#"status="429""#;
    let before = MetricsSnapshot::scrape(client).await.sum("atoll_http_requests_total", &[status_429]);
    let locked = LockedTable::lock(&cluster, client, "n1").await;
    let slow: Vec<JoinHandle<TestResponse>> = (0..MAX_CONCURRENCY).map(|_| spawn_search(client, "n1")).collect();
    // One search waits in PostgreSQL, and the others queue behind it in the coordinator.
    poll::until("the searches to queue", POLL_TIMEOUT, async || {
        let queued = MetricsSnapshot::scrape(client).await.sum("db_connections_waiting", &[]) as usize;
        if queued == MAX_CONCURRENCY - 1 { Ok(()) } else { Err(format!("{queued} are queued")) }
    })
    .await;

    let started = Instant::now();
    let burst = join_all((0..20).map(|_| async {
        let response = client.post(SEARCH_PATH, &json!({"vector": [1, 1], "namespaces": ["n2"]})).await;
        assert_eq!(response.header("retry-after"), "1", "{:?}", response.headers);
        let problem = response.expect_problem(429, "overloaded");
        assert_eq!(problem["retryable"], true, "{problem}");
    }));
    burst.await;
    assert!(started.elapsed() < REQUEST_DEADLINE, "rejecting the requests took {:?}", started.elapsed());
    for service in ["/healthz", "/readyz", "/metrics", "/version", "/openapi.json"] {
        client.get(service).await.expect(200);
    }
    locked.release().await;
    for response in join_all(slow).await {
        assert_eq!(response.unwrap().expect(200).json()["hits"].as_array().unwrap().len(), 10);
    }
    client.post(SEARCH_PATH, &json!({"vector": [1, 1], "namespaces": ["n2"]})).await.expect(200);
    let after = MetricsSnapshot::scrape(client).await.sum("atoll_http_requests_total", &[status_429]);
    assert_eq!(after - before, 20.0);
    cluster.finish(&[TABLE_LOCK_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_limit_is_enforced() {
    let cluster = start_cluster("stream_limit", "ATOLL__LIMITS__STREAMS", 1).await;
    let client = &cluster.client();

    let first = SlowImport::start(client, "points");
    first.send(import_lines(0..10)).await;
    first.wait_until_accepted().await;
    for (method, path) in [(Method::POST, "import"), (Method::GET, "export")] {
        let path = format!("/v1/collections/points/{path}");
        let response = client.request(method, &path).body("application/x-ndjson", "").send().await;
        assert_eq!(response.header("retry-after"), "1", "{:?}", response.headers);
        response.expect_problem(429, "overloaded");
    }
    // Streams do not count toward the concurrency limit of other requests.
    client.post(SEARCH_PATH, &json!({"vector": [1, 1], "namespaces": ["n2"]})).await.expect(200);
    assert_eq!(first.finish().await.unwrap()["written"], 10);
    let second = client.import("points", import_lines(10..20)).await;
    assert_eq!((&second["done"], &second["written"]), (&json!(true), &json!(10)), "{second}");
    assert_eq!(client.export("points", Some("import")).await.len(), 20);
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_finishes_in_flight_requests() {
    let mut cluster =
        start_cluster("graceful_shutdown", "ATOLL__SERVER__DRAIN_MS", LONG_DRAIN_TIMEOUT.as_millis()).await;

    // Use separate clients: an idle connection must not delay the shutdown, and a busy one must not
    // be closed.
    let client = cluster.client();
    client.get("/healthz").await.expect(200);
    let import = SlowImport::start(&cluster.client(), "points");
    import.send(import_lines(0..1_500)).await;
    // The first full import batch has 1,000 entries.
    wait_for_count(&client, 1_000).await;
    let locked = LockedTable::lock(&cluster, &client, "n1").await;
    let search = spawn_search(&client, "n1");
    locked.wait_for_waiters(1).await;

    let pid = cluster.layout().coordinators[0].pid;
    signal(pid, Signal::TERM);
    wait_for_connection_refused(&cluster).await;
    locked.release().await;
    assert_eq!(search.await.unwrap().expect(200).json()["hits"].as_array().unwrap().len(), 10);
    import.send(import_lines(1_500..2_000)).await;
    let summary = import.finish().await.unwrap();
    assert_eq!(
        (&summary["done"], &summary["written"], &summary["problem"]),
        (&json!(true), &json!(2_000), &Value::Null),
        "{summary}"
    );
    let finished = Instant::now();
    wait_for_clean_exit(&cluster, pid).await;
    assert!(
        finished.elapsed() < LONG_DRAIN_TIMEOUT / 2,
        "the exit took {:?} although no request was in flight",
        finished.elapsed()
    );

    cluster.start_member("coordinator-1");
    cluster.wait_until_ready(1).await;
    assert_eq!(imported_count(&cluster.client()).await, 2_000);
    cluster.finish(&[TABLE_LOCK_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_aborts_requests_after_the_drain_timeout() {
    let mut cluster = start_cluster("drain_timeout", "ATOLL__SERVER__DRAIN_MS", SHORT_DRAIN_TIMEOUT.as_millis()).await;

    let import = SlowImport::start(&cluster.client(), "points");
    import.send(import_lines(0..10)).await;
    import.wait_until_accepted().await;
    let pid = cluster.layout().coordinators[0].pid;
    let signalled_at = Instant::now();
    signal(pid, Signal::TERM);
    wait_for_clean_exit(&cluster, pid).await;
    let elapsed = signalled_at.elapsed();
    assert!(
        elapsed >= SHORT_DRAIN_TIMEOUT && elapsed < SHORT_DRAIN_TIMEOUT + Duration::from_secs(10),
        "the shutdown took {elapsed:?}"
    );
    let last = import.finish().await;
    assert!(last.is_err(), "an aborted import must not appear complete: {last:?}");
    cluster.start_member("coordinator-1");
    cluster.wait_until_ready(1).await;
    let count = imported_count(&cluster.client()).await;
    assert!(count <= 10, "{count}");
    cluster.finish(&["in-flight requests did not finish", "import ended early"]).await;
}

/// Waits until the coordinator that `atoll dev` started has exited, and asserts that it succeeded.
async fn wait_for_clean_exit(cluster: &Cluster, pid: u32) {
    wait_for_exit(&[pid]).await;

    let exit_line = poll::until("atoll dev to report the exit", POLL_TIMEOUT, async || {
        let text = std::fs::read_to_string(cluster.scratch_dir().join("dev.err")).unwrap();
        let line = text.lines().find(|line| line.starts_with("coordinator-1 ended")).map(str::to_owned);
        line.ok_or(text)
    });
    let exit_line = exit_line.await;
    assert!(exit_line.contains("exit status: 0"), "{exit_line}");
}

/// Spawns a search with a long timeout, so that it can wait for a table lock.
fn spawn_search(client: &TestClient, namespace: &str) -> JoinHandle<TestResponse> {
    let client = client.clone();
    let body = json!({"vector": [1, 1], "namespaces": [namespace]});
    tokio::spawn(async move {
        client.request(Method::POST, SEARCH_PATH).header("X-Timeout-Ms", "50000").json(&body).send().await
    })
}

/// Waits until the coordinator refuses new connections, which shows that it is shutting down.
async fn wait_for_connection_refused(cluster: &Cluster) {
    poll::until(
        "new connections to be refused",
        LONG_DRAIN_TIMEOUT / 2,
        async || match tokio::net::TcpStream::connect(("127.0.0.1", cluster.first_port())).await {
            Ok(_) => Err("a connection was accepted".to_owned()),
            Err(_) => Ok(()),
        },
    )
    .await;
}

async fn imported_count(client: &TestClient) -> u64 {
    let path = "/v1/collections/points/entries/count";
    let response = client.post(path, &json!({"namespace": "import"})).await.expect(200).json();
    response["count"].as_u64().unwrap()
}

async fn wait_for_count(client: &TestClient, min_count: u64) {
    poll::until("the running import to write its rows", POLL_TIMEOUT, async || match imported_count(client).await {
        enough if enough >= min_count => Ok(()),
        few => Err(format!("{few} of {min_count}")),
    })
    .await;
}

fn import_lines(numbers: std::ops::Range<u32>) -> String {
    let line = |i: u32| format!("{}\n", json!({"namespace": "import", "key": i.to_string(), "vector": [1, i]}));
    numbers.map(line).collect()
}

/// An exclusive lock on the table that holds a namespace, used to block requests.
struct LockedTable {
    dsn: String,
    session: tokio_postgres::Client,
}

impl LockedTable {
    async fn lock(cluster: &Cluster, client: &TestClient, namespace: &str) -> Self {
        let placement = client.get(&format!("/v1/collections/points/namespaces/{namespace}")).await.expect(200).json();
        let workers = cluster.layout().workers;
        let worker = workers.iter().find(|worker| placement["group"] == worker.group).unwrap();
        let (session, connection) = tokio_postgres::connect(&worker.dsn, tokio_postgres::NoTls).await.unwrap();
        tokio::spawn(connection);
        let schema = placement["schema"].as_str().unwrap();
        let lock = format!("begin; lock table \"{schema}\".\"points\" in access exclusive mode");
        session.batch_execute(&lock).await.unwrap();
        Self { dsn: worker.dsn.clone(), session }
    }

    async fn wait_for_waiters(&self, statements: usize) {
        poll::until("statements to wait for the table lock", POLL_TIMEOUT, async || {
            match sql::rows(&self.dsn, sql::LOCK_WAITERS_SQL).await[0].parse::<usize>().unwrap() {
                enough if enough >= statements => Ok(()),
                few => Err(format!("{few} of {statements}")),
            }
        })
        .await;
    }

    async fn release(self) {
        self.session.batch_execute("rollback").await.unwrap();
    }
}
