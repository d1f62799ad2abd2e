//! Verifies a coordinator's behavior as an HTTP service: the OpenAPI document, health endpoints,
//! metrics, request IDs, load shedding and graceful shutdown.

#![allow(clippy::unwrap_used)]

use super::browser_pages::browser_pages_are_served;
use cluster_tests::cluster::REQUEST_DEADLINE;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::support::processes::{signal, wait_for_exit};
use cluster_tests::workload::slow_import::SlowImport;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use futures::future::join_all;
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

const SEARCH_PATH: &str = "/v1/collections/points/search";
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_CONCURRENCY: usize = 4;
const METHODS: [&str; 5] = ["GET", "POST", "PUT", "PATCH", "DELETE"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_describes_itself_sheds_load_and_drains() {
    let options = ClusterOptions::new("openapi")
        .workers(3)
        .shards(12)
        .without_cache()
        .env("ATOLL__LIMITS__CONCURRENCY", MAX_CONCURRENCY.to_string())
        .env("ATOLL__LIMITS__STREAMS", "1")
        .env("ATOLL__SERVER__DRAIN_MS", DRAIN_TIMEOUT.as_millis().to_string());
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/points", &json!({"dimensions": 2})).await.expect(201);

    openapi_routes_match_the_documentation(&client).await;
    service_endpoints_respond(&client).await;
    browser_pages_are_served(&client).await;
    members_are_listed(&client).await;
    metrics_reflect_requests(&client).await;
    every_response_has_a_request_id(&client).await;
    excess_requests_are_rejected_immediately(&cluster, &client).await;
    stream_limit_is_enforced(&client).await;
    shutdown_finishes_in_flight_requests(&mut cluster).await;
    shutdown_aborts_requests_after_the_drain_timeout(&mut cluster).await;
    cluster.finish(&["in-flight requests did not finish", "import ended early", "not registered"]).await;
}

async fn openapi_routes_match_the_documentation(client: &TestClient) {
    let response = client.get("/openapi.json").await.expect(200);
    assert_eq!(response.header("content-type"), "application/json");
    let api = response.json();
    assert!(api["openapi"].as_str().unwrap().starts_with("3.1"), "{}", api["openapi"]);
    assert_eq!(api["info"]["title"], "Atoll");
    let mut described = BTreeSet::new();
    let mut operation_ids = BTreeSet::new();
    for (path, item) in api["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let route = format!("{} {path}", method.to_uppercase());
            assert!(operation["summary"].as_str().is_some_and(|text| !text.is_empty()), "{route}: {operation}");
            assert!(operation["responses"]["200"].is_object(), "{route}: {operation}");
            let default = &operation["responses"]["default"]["content"]["application/problem+json"];
            assert!(
                default.is_object() || !path.starts_with("/v1/"),
                "{route} documents no error response: {operation}"
            );
            let has_key = operation["security"][0]["api_key"].is_array();
            assert_eq!(has_key, path.starts_with("/v1/"), "{route}: {operation}");
            let name = operation["operationId"].as_str().map(str::to_owned);
            assert!(operation_ids.insert(name.clone()), "duplicate operation ID {name:?}");
            described.insert(route);
        }
    }
    let mut documented = documented_routes();
    // The OpenAPI document omits itself and the metrics endpoint, which does not return JSON.
    for service in ["GET /metrics", "GET /openapi.json"] {
        assert!(documented.remove(service), "{service} is not documented");
    }
    assert_eq!(described, documented);
    let mut references = BTreeSet::new();
    collect_references(&api, &mut references);
    assert!(!references.is_empty());
    references.retain(|reference| reference.strip_prefix('#').and_then(|pointer| api.pointer(pointer)).is_none());
    assert!(references.is_empty(), "unresolved references: {references:?}");
    // Every GET route exists: it returns 200, or reports that the requested object does not exist.
    for route in described.iter().filter_map(|route| route.strip_prefix("GET ")) {
        let path = route.replace("{c}", "points").replace("{ns}", "n").replace("{key}", "k").replace("{id}", "1");
        let response = client.get(&path.replace("{name}", "a")).await;
        let not_found_codes = ["alias-not-found", "entry-not-found", "move-not-found", "operation-not-found"];
        let route_exists = response.status == 200 || not_found_codes.contains(&response.code().as_str());
        assert!(route_exists, "{path}: {}", response.text());
    }
    let operand = &api["components"]["schemas"]["FilterClause"]["properties"]["eq"];
    assert!(
        operand.is_object() && operand.get("type").is_none(),
        "the operand must be untyped, to allow any scalar or null: {operand}"
    );
}

/// Returns the routes in the code blocks of `docs/reference/http-api.md`, where one or more methods
/// are followed by their path.
fn documented_routes() -> BTreeSet<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/http-api.md");
    let text = std::fs::read_to_string(path).unwrap();
    let mut routes = BTreeSet::new();
    let blocks = text.split("```").skip(1).step_by(2);
    for line in blocks.flat_map(str::lines).filter(|line| METHODS.iter().any(|method| line.starts_with(method))) {
        let mut methods: Vec<&str> = Vec::new();
        let mut path_seen = false;
        for word in line.split_whitespace().filter(|word| *word != "|") {
            if METHODS.contains(&word) {
                if std::mem::take(&mut path_seen) {
                    methods.clear();
                }
                methods.push(word);
            } else if word.starts_with('/') {
                path_seen = true;
                let path = word.split('?').next().unwrap();
                routes.extend(methods.iter().map(|method| format!("{method} {path}")));
            } else {
                break;
            }
        }
    }
    routes
}

fn collect_references(value: &Value, references: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            references.extend(fields.get("$ref").and_then(Value::as_str).map(str::to_owned));
            fields.values().for_each(|value| collect_references(value, references));
        }
        Value::Array(values) => values.iter().for_each(|value| collect_references(value, references)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

async fn service_endpoints_respond(client: &TestClient) {
    assert_eq!(client.get("/healthz").await.expect(200).text(), "ok\n");
    assert_eq!(client.get("/readyz").await.expect(200).json(), json!({"ready": true, "reasons": []}));
    let version = client.get("/version").await.expect(200).json();
    assert_eq!(version, json!({"name": "atoll", "version": env!("CARGO_PKG_VERSION")}));
    assert_eq!(client.get("/v1/admin/cluster").await.expect(200).json()["build"], version["version"]);
    let rejected = client.post("/healthz", &json!({})).await;
    assert_eq!(rejected.header("allow").replace("HEAD", "").replace(',', ""), "GET", "{:?}", rejected.headers);
    rejected.expect_problem(405, "method-not-allowed");
}

async fn members_are_listed(client: &TestClient) {
    let list =
        async |path: &str, field: &str| client.get(path).await.expect(200).json()[field].as_array().unwrap().clone();
    let groups = list("/v1/admin/groups", "groups").await;
    let shards: u64 = groups.iter().map(|group| group["shards"].as_u64().unwrap()).sum();
    assert_eq!((groups.len(), shards), (3, 12), "{groups:?}");
    let g1_shards = list("/v1/admin/shards?group=g1", "shards").await;
    assert!(g1_shards.len() == 4 && g1_shards.iter().all(|shard| shard["group"] == "g1"), "{g1_shards:?}");
    let workers = list("/v1/admin/workers", "workers").await;
    assert_eq!(workers.len(), 3, "{workers:?}");
    for worker in workers {
        let actual = (&worker["up"], &worker["mode"], &worker["role"]);
        assert_eq!(actual, (&json!(true), &json!("managed"), &json!("primary")), "{worker}");
        assert!(["postgres", "pgvector"].iter().all(|component| worker[*component].as_str() > Some("")), "{worker}");
    }
    let cluster = client.get("/v1/admin/cluster").await.expect(200).json();
    assert_eq!((&cluster["leader"], &cluster["shard_count"]), (&cluster["served_by"], &json!(12)), "{cluster}");
}

async fn metrics_reflect_requests(client: &TestClient) {
    let entries: Vec<Value> = (0..100)
        .map(|i| json!({"namespace": format!("n{}", i % 10), "key": i.to_string(), "vector": [1, i]}))
        .collect();
    client.post("/v1/collections/points/entries", &json!({"entries": entries})).await.expect(200);
    let before = MetricsSnapshot::scrape(client).await;
    for _ in 0..3 {
        client.post(SEARCH_PATH, &json!({"vector": [1, 1], "k": 4, "all": true})).await.expect(200);
        client.post(SEARCH_PATH, &json!({"vector": [1, 1], "k": 2, "namespaces": ["n1"]})).await.expect(200);
    }
    for unknown_path in ["/v1/nothing/1", "/v1/nothing/2", "/nothing"] {
        client.get(unknown_path).await.expect(404);
    }
    let after = MetricsSnapshot::scrape(client).await;
    let increase = |name: &str, labels: &[&str]| after.sum(name, labels) - before.sum(name, labels);
    assert_eq!(increase("vector_search_duration_seconds_count", &[]), 6.0, "{}", after.text);
    assert!(increase("vector_search_duration_seconds_sum", &[]) > 0.0, "{}", after.text);
    assert_eq!(increase("vector_search_results_total", &[]), 18.0, "{}", after.text);
    // 3 searches of 12 shards, and 3 searches of 1 shard.
    assert_eq!(increase("shard_query_latency_seconds_count", &["shard_id", "query_type"]), 39.0, "{}", after.text);
    let route = r#"route="/v1/collections/{c}/search""#;
    assert_eq!(increase("atoll_http_requests_total", &[route, r#"status="200""#]), 6.0, "{}", after.text);
    assert_eq!(increase("atoll_http_request_duration_seconds_count", &[route]), 6.0, "{}", after.text);
    // All unknown paths share one series.
    assert_eq!(increase("atoll_http_requests_total", &[r#"route="none""#, r#"status="404""#]), 3.0, "{}", after.text);
    assert_eq!(after.count("atoll_http_requests_total", &[r#"route="none""#]), 1, "{}", after.text);
    assert_eq!(after.sum("atoll_entries_written_total", &[r#"outcome="created""#]), 100.0, "{}", after.text);
    assert_eq!(after.count("db_connections_max", &["worker"]), 3, "{}", after.text);
    for name in ["db_connections_active", "db_connections_idle"] {
        assert!(after.count(name, &["worker"]) == 3 && after.sum(name, &[]) >= 0.0, "{name}: {}", after.text);
    }
    assert!(after.sum("db_connections_idle", &[]) >= 1.0, "{}", after.text);
    assert_eq!(after.sum("atoll_worker_up", &[]), 3.0, "{}", after.text);
    assert_eq!(after.sum("atoll_raft_leader", &[]), 1.0, "{}", after.text);
    let version = client.get("/v1/admin/cluster").await.json()["catalog_version"].as_f64().unwrap();
    assert_eq!(after.sum("atoll_catalog_version", &[]), version, "{}", after.text);
    assert!(after.sum("atoll_catalog_commit_seconds_count", &[r#"role="leader""#]) >= 1.0, "{}", after.text);
    assert!(increase("process_cpu_seconds_total", &[]) > 0.0, "{}", after.text);
    // Agents update the shard statistics periodically.
    poll::until("rows and bytes to be counted", POLL_TIMEOUT, async || {
        let metrics = MetricsSnapshot::scrape(client).await;
        let (rows, bytes) =
            (metrics.sum("shard_row_count", &["shard_id"]), metrics.sum("shard_size_bytes", &["shard_id"]));
        let shards = metrics.count("shard_size_bytes", &["shard_id"]);
        if rows == 100.0 && bytes > 0.0 && shards == 12 {
            Ok(())
        } else {
            Err(format!("{rows} rows, {bytes} bytes in {shards} shards"))
        }
    })
    .await;
}

/// A parsed scrape of `/metrics`, in the Prometheus text format.
struct MetricsSnapshot {
    text: String,
    values: BTreeMap<String, f64>,
}

impl MetricsSnapshot {
    async fn scrape(client: &TestClient) -> Self {
        let response = client.get("/metrics").await.expect(200);
        assert!(response.header("content-type").starts_with("text/plain"), "{:?}", response.headers);
        let text = response.text();
        let mut values = BTreeMap::new();
        let mut declared = BTreeSet::new();
        for line in text.lines() {
            if let Some(comment) = line.strip_prefix("# ") {
                declared.extend(comment.split_whitespace().nth(1).map(str::to_owned));
                continue;
            }
            let (series, value) = line.rsplit_once(' ').unwrap();
            let name = series.split('{').next().unwrap();
            let base = ["_bucket", "_sum", "_count"].iter().find_map(|suffix| name.strip_suffix(suffix));
            assert!(
                declared.contains(name) || base.is_some_and(|base| declared.contains(base)),
                "metric has no HELP or TYPE line: {line}"
            );
            assert!(values.insert(series.to_owned(), value.parse().unwrap()).is_none(), "duplicate series: {line}");
        }
        Self { text, values }
    }

    /// Returns the values of the series of metric `name` whose labels contain all of `labels`.
    fn matching_values<'a>(&'a self, name: &'a str, labels: &'a [&str]) -> impl Iterator<Item = f64> + 'a {
        let matches = move |series: &str| {
            series.split('{').next() == Some(name) && labels.iter().all(|label| series.contains(label))
        };
        self.values.iter().filter(move |(series, _)| matches(series)).map(|(_, value)| *value)
    }

    fn sum(&self, name: &str, labels: &[&str]) -> f64 {
        self.matching_values(name, labels).sum()
    }

    fn count(&self, name: &str, labels: &[&str]) -> usize {
        self.matching_values(name, labels).count()
    }
}

async fn every_response_has_a_request_id(client: &TestClient) {
    let longest = "r".repeat(128);
    let ids = ["a-7", longest.as_str()];
    for (path, status) in [("/healthz", 200), ("/v1/collections", 200), ("/v1/collections/none", 404), ("/none", 404)] {
        for id in ids {
            let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
            let request = client.request(Method::GET, path).header("X-Request-Id", id).header("traceparent", trace);
            let response = request.send().await.expect(status);
            assert_eq!((response.header("x-request-id"), response.header("traceparent")), (id, trace), "{path}");
            if status != 200 {
                assert_eq!((&response.json()["request_id"], &response.json()["instance"]), (&json!(id), &json!(path)));
            }
        }
        let too_long = "r".repeat(129);
        let mut generated_ids = BTreeSet::new();
        for id in [None, None, Some(too_long.as_str()), Some("")] {
            let mut request = client.request(Method::GET, path);
            if let Some(id) = id {
                request = request.header("X-Request-Id", id);
            }
            let response = request.send().await.expect(status);
            let generated_id = response.header("x-request-id").to_owned();
            assert!(
                generated_id.len() == 32 && generated_id.bytes().all(|byte| byte.is_ascii_hexdigit()),
                "{path}: {generated_id}"
            );
            assert!(generated_ids.insert(generated_id), "{path}: a request ID was generated twice");
            assert_eq!(response.header("traceparent"), "", "{path}");
        }
    }
}

async fn excess_requests_are_rejected_immediately(cluster: &Cluster, client: &TestClient) {
    let status_429 = r#"status="429""#;
    let before = MetricsSnapshot::scrape(client).await.sum("atoll_http_requests_total", &[status_429]);
    let locked = LockedTable::lock(cluster, client, "n1").await;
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
}

async fn stream_limit_is_enforced(client: &TestClient) {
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
}

async fn shutdown_finishes_in_flight_requests(cluster: &mut Cluster) {
    // Use separate clients: an idle connection must not delay the shutdown, and a busy one must not
    // be closed.
    let client = cluster.client();
    client.get("/healthz").await.expect(200);
    let import = SlowImport::start(&cluster.client(), "points");
    import.send(import_lines(20..1_520)).await;
    // 20 earlier entries, plus the first full import batch of 1,000.
    wait_for_count(&client, 1_020).await;
    let locked = LockedTable::lock(cluster, &client, "n1").await;
    let search = spawn_search(&client, "n1");
    locked.wait_for_waiters(1).await;

    let pid = cluster.layout().coordinators[0].pid;
    signal(pid, Signal::TERM);
    wait_for_connection_refused(cluster).await;
    locked.release().await;
    assert_eq!(search.await.unwrap().expect(200).json()["hits"].as_array().unwrap().len(), 10);
    import.send(import_lines(1_520..2_000)).await;
    let summary = import.finish().await.unwrap();
    assert_eq!(
        (&summary["done"], &summary["written"], &summary["problem"]),
        (&json!(true), &json!(1_980), &Value::Null),
        "{summary}"
    );
    let finished = Instant::now();
    wait_for_exit(&[pid]).await;
    assert!(
        finished.elapsed() < DRAIN_TIMEOUT,
        "the exit took {:?} although no request was in flight",
        finished.elapsed()
    );
    let exit_line = poll::until("atoll dev to report the exit", POLL_TIMEOUT, async || {
        let text = std::fs::read_to_string(cluster.scratch_dir().join("dev.err")).unwrap();
        let line = text.lines().find(|line| line.starts_with("coordinator-1 ended")).map(str::to_owned);
        line.ok_or(text)
    });
    let exit_line = exit_line.await;
    assert!(exit_line.contains("exit status: 0"), "{exit_line}");

    cluster.start_member("coordinator-1");
    cluster.wait_until_ready(1).await;
    assert_eq!(imported_count(&cluster.client()).await, 2_000);
}

async fn shutdown_aborts_requests_after_the_drain_timeout(cluster: &mut Cluster) {
    let import = SlowImport::start(&cluster.client(), "points");
    import.send(import_lines(2_000..2_010)).await;
    import.wait_until_accepted().await;
    let pid = cluster.spawned_pid("coordinator-1").unwrap();
    let signalled_at = Instant::now();
    signal(pid, Signal::TERM);
    cluster.wait_for_clean_exit("coordinator-1").await;
    let elapsed = signalled_at.elapsed();
    assert!(
        elapsed >= DRAIN_TIMEOUT && elapsed < DRAIN_TIMEOUT + Duration::from_secs(10),
        "the shutdown took {elapsed:?}"
    );
    let last = import.finish().await;
    assert!(last.is_err(), "an aborted import must not appear complete: {last:?}");
    cluster.start_member("coordinator-1");
    cluster.wait_until_ready(1).await;
    let count = imported_count(&cluster.client()).await;
    assert!((2_000..=2_010).contains(&count), "{count}");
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
    poll::until("new connections to be refused", DRAIN_TIMEOUT / 2, async || {
        match tokio::net::TcpStream::connect(("127.0.0.1", cluster.first_port())).await {
            Ok(_) => Err("a connection was accepted".to_owned()),
            Err(_) => Ok(()),
        }
    })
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
