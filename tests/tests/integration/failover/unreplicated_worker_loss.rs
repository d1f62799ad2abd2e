//! Verifies that a dead or hung worker without standbys makes only its own shards unavailable, and
//! that the cluster recovers automatically when the worker returns.

#![allow(clippy::unwrap_used)]

use atoll_proto::Metric;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::data::{oracle, wordnet};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal_tree;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const SEARCH_PATH: &str = "/v1/collections/memory_entries/search";
const ENTRIES_PATH: &str = "/v1/collections/memory_entries/entries";
/// The time by which a response may exceed its deadline on a busy machine.
const DEADLINE_SLACK: Duration = Duration::from_secs(5);

/// The warnings that coordinators log for requests that fail because a worker is down.
const FAILED_REQUEST_LOGS: [&str; 7] = [
    "shard omitted from a partial search result",
    "failed to write a batch to a shard",
    r#""code":"shard-unavailable""#,
    r#""code":"overloaded""#,
    r#""code":"deadline-exceeded""#,
    r#""code":"write-outcome-unknown""#,
    "export ended early",
];

/// The shards of each group, and the group of each namespace.
struct PlacementMap {
    shards: BTreeMap<String, BTreeSet<u64>>,
    group_of: BTreeMap<String, String>,
}

impl PlacementMap {
    async fn read(client: &TestClient, entries: &[SampleEntry]) -> Self {
        let mut shards: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
        for shard in client.get("/v1/admin/shards").await.expect(200).json()["shards"].as_array().unwrap() {
            let group = shard["group"].as_str().unwrap().to_owned();
            shards.entry(group).or_default().insert(shard["shard"].as_u64().unwrap());
        }
        let mut group_of = BTreeMap::new();
        for namespace in entries.iter().map(|entry| entry.namespace.clone()).collect::<BTreeSet<_>>() {
            let location =
                client.get(&format!("/v1/collections/memory_entries/namespaces/{namespace}")).await.expect(200).json();
            group_of.insert(namespace, location["group"].as_str().unwrap().to_owned());
        }
        Self { shards, group_of }
    }

    /// Returns a namespace on `group` if `on_group` is true, and otherwise one on another group.
    fn namespace(&self, group: &str, on_group: bool) -> &str {
        let found = self.group_of.iter().find(|(_, owner)| (*owner == group) == on_group);
        found.map(|(namespace, _)| namespace.as_str()).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_loss_affects_only_its_own_shards() {
    let entries: Vec<SampleEntry> = wordnet::sample().into_iter().take(800).collect();
    let mut cluster = Cluster::start(
        ClusterOptions::new("unreplicated_worker_loss").workers(3).shards(12).short_deadline().without_cache(),
    )
    .await;
    let client = cluster.client();
    assert_eq!(client.import("memory_entries", wordnet::ndjson(&entries)).await["written"], 800);
    let placement = PlacementMap::read(&client, &entries).await;
    let layout = cluster.layout();

    let dead_worker = &layout.workers[1];
    cluster.kill_worker(dead_worker).await;
    other_shards_stay_available(&client, &entries, &placement, &dead_worker.group).await;
    dead_worker_is_reported(&client, dead_worker).await;
    moves_with_dead_worker_are_rejected(&client, &placement, dead_worker, &layout.workers[0].group).await;
    cluster.start_member(&dead_worker.name);
    wait_for_recovery(&client, &entries).await;

    let hung_worker = &layout.workers[2];
    signal_tree(hung_worker.postgres_pid, Signal::STOP);
    requests_to_hung_worker_time_out(&client, &entries, &placement, &hung_worker.group).await;
    signal_tree(hung_worker.postgres_pid, Signal::CONT);
    wait_for_recovery(&client, &entries).await;

    // Stop the backends before killing the postmaster, so that they cannot notice its death. This
    // simulates a backend that waits for a lock held by a dead process.
    let killed = &layout.workers[0];
    signal_tree(killed.postgres_pid, Signal::STOP);
    cluster.kill(killed.postgres_pid).await;
    wait_for_recovery(&client, &entries).await;
    assert_eq!(
        cluster.layout().coordinators[0].pid,
        layout.coordinators[0].pid,
        "the coordinator must not have restarted"
    );
    cluster.finish(&[&FAILED_REQUEST_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

#[track_caller]
fn failed_shards(response: &Value) -> BTreeSet<u64> {
    response["failures"]
        .as_array()
        .unwrap_or_else(|| panic!("{response}"))
        .iter()
        .map(|failure| failure["shard"].as_u64().unwrap())
        .collect()
}

async fn other_shards_stay_available(
    client: &TestClient,
    entries: &[SampleEntry],
    placement: &PlacementMap,
    group: &str,
) {
    let lost_shards = &placement.shards[group];
    let query = &entries[11].vector;
    let search_all = json!({"vector": query, "all": true, "exact": true, "include": []});
    let problem = client.post(SEARCH_PATH, &search_all).await.expect_problem(503, "shard-unavailable");
    assert_eq!(&failed_shards(&problem), lost_shards, "{problem}");
    assert!(problem["failures"].as_array().unwrap().iter().all(|failure| failure["group"] == group), "{problem}");
    let text = problem.to_string().to_lowercase();
    for secret in ["select", "postgres", "127.0.0.1", "connection refused"] {
        assert!(!text.contains(secret), "the problem leaks {secret}: {text}");
    }

    // A partial result lists the shards that it lacks.
    let mut partial = search_all.clone();
    partial["partial"] = json!({"allow": true, "min_coverage": 0.1});
    let response = client.post(SEARCH_PATH, &partial).await.expect(200).json();
    assert_eq!((&response["complete"], &response["coverage"]["shards"]["total"]), (&json!(false), &json!(12)));
    assert_eq!(response["coverage"]["shards"]["failed"], lost_shards.len());
    assert_eq!(response["coverage"]["shards"]["ok"], 12 - lost_shards.len());
    assert_eq!(&failed_shards(&response["coverage"]), lost_shards);
    let expected =
        oracle::nearest(Metric::Cosine, query, entries, 10, |entry| placement.group_of[&entry.namespace] != group);
    let keys: Vec<&str> = response["hits"].as_array().unwrap().iter().map(|hit| hit["key"].as_str().unwrap()).collect();
    assert_eq!(keys, expected.iter().map(|neighbor| neighbor.key.as_str()).collect::<Vec<_>>());
    partial["partial"] = json!({"allow": true, "min_coverage": 0.9});
    client.post(SEARCH_PATH, &partial).await.expect_problem(503, "shard-unavailable");

    let (available, unavailable) = (placement.namespace(group, false), placement.namespace(group, true));
    let namespace_search = |namespace: &str| json!({"vector": query, "namespaces": [namespace]});
    client.post(SEARCH_PATH, &namespace_search(available)).await.expect(200);
    client.post(SEARCH_PATH, &namespace_search(unavailable)).await.expect_problem(503, "shard-unavailable");
    // Locating a namespace does not need its worker.
    let located =
        client.get(&format!("/v1/collections/memory_entries/namespaces/{unavailable}")).await.expect(200).json();
    assert_eq!((&located["group"], &located["count"]), (&json!(group), &json!(null)), "{located}");

    let put = |namespace: &str| format!("/v1/collections/memory_entries/namespaces/{namespace}/entries/new");
    let body = json!({"vector": query, "value": "written while a worker was down"});
    client.put(&put(available), &body).await.expect(201);
    let started = Instant::now();
    let rejected = client.put(&put(unavailable), &body).await;
    assert_eq!((rejected.status, rejected.code().as_str()), (503, "shard-unavailable"), "{}", rejected.text());
    assert!(started.elapsed() < Duration::from_secs(2) + DEADLINE_SLACK);
    let entry = |namespace: &str| json!({"namespace": namespace, "key": "batch", "vector": query});
    let response =
        client.post(ENTRIES_PATH, &json!({"entries": [entry(unavailable), entry(available)]})).await.expect(207).json();
    assert_eq!(
        (&response["results"][0]["status"], &response["results"][1]["status"]),
        (&json!("failed"), &json!("created"))
    );
    assert_eq!(response["results"][0]["problem"]["code"], "shard-unavailable");
    client.post(ENTRIES_PATH, &json!({"entries": [entry(unavailable)]})).await.expect_problem(503, "shard-unavailable");
    for key in ["new", "batch"] {
        let path = format!("/v1/collections/memory_entries/namespaces/{available}/entries/{key}");
        assert_eq!(client.delete(&path).await.expect(200).json(), json!({"deleted": 1}));
    }
    // Deletes by filter and exports must fail instead of succeeding partially.
    let delete = json!({"namespace": unavailable, "filter": {"must": [{"field": "key", "prefix": "n"}]}});
    client.post(&format!("{ENTRIES_PATH}/delete"), &delete).await.expect_problem(503, "shard-unavailable");
    let export = client.export("memory_entries", None).await;
    assert_eq!(
        export.last().unwrap()["problem"]["code"],
        "shard-unavailable",
        "an incomplete export must end with a problem"
    );
}

async fn dead_worker_is_reported(client: &TestClient, dead_worker: &WorkerLayout) {
    poll::until("the coordinator to name the group and stay ready", Duration::from_secs(15), async || {
        let response = client.get("/readyz").await.expect(200);
        if response.text().contains(&dead_worker.group) { Ok(()) } else { Err(response.text()) }
    })
    .await;
    let workers = client.get("/v1/admin/workers").await.expect(200).json();
    for worker in workers["workers"].as_array().unwrap() {
        assert_eq!(worker["up"], worker["worker"] != json!(dead_worker.name), "{worker}");
    }
    let findings = client.get("/v1/admin/findings").await.expect(200).json();
    let most_severe = &findings["findings"][0];
    let actual = (&most_severe["severity"], &most_severe["code"], &most_severe["subject"]);
    assert_eq!(
        actual,
        (&json!("error"), &json!("worker-down"), &json!(format!("worker {}", dead_worker.name))),
        "{findings}"
    );
    client.get("/healthz").await.expect(200);
}

/// A move to or from a dead worker would stall for minutes and delay other moves.
async fn moves_with_dead_worker_are_rejected(
    client: &TestClient,
    placement: &PlacementMap,
    dead_worker: &WorkerLayout,
    other: &str,
) {
    // A move tolerates a worker that has responded within 5 s.
    poll::until("the worker's last response to age", Duration::from_secs(15), async || {
        let group = standbys::group(client, &dead_worker.group).await;
        if group["members"][0]["last_seen_seconds_ago"].as_u64() >= Some(5) { Ok(()) } else { Err(group.to_string()) }
    })
    .await;

    for (from, to) in [(dead_worker.group.as_str(), other), (other, dead_worker.group.as_str())] {
        let response =
            client.post("/v1/admin/moves", &json!({"shard": placement.shards[from].first(), "to": to})).await;
        let problem = response.expect_problem(503, "shard-unavailable");
        assert!(problem["detail"].as_str().unwrap().contains(&format!("of worker {} ", dead_worker.name)), "{problem}");
    }
    assert_eq!(client.get("/v1/admin/moves").await.expect(200).json(), json!({"moves": []}));
}

async fn wait_for_recovery(client: &TestClient, entries: &[SampleEntry]) {
    let query = &entries[11].vector;
    let expected = oracle::nearest(Metric::Cosine, query, entries, 10, |_| true);
    let body = json!({"vector": query, "all": true, "exact": true, "include": []});
    let response = poll::until("all shards to respond", Duration::from_secs(40), async || {
        let response = client.post(SEARCH_PATH, &body).await;
        if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
    })
    .await;
    let keys: Vec<&str> = response["hits"].as_array().unwrap().iter().map(|hit| hit["key"].as_str().unwrap()).collect();
    assert_eq!(keys, expected.iter().map(|neighbor| neighbor.key.as_str()).collect::<Vec<_>>());
    assert_eq!(client.export("memory_entries", None).await.len(), entries.len());
    poll::until("the coordinator to be ready", Duration::from_secs(20), async || {
        let response = client.get("/readyz").await;
        if response.is_fully_ready() { Ok(()) } else { Err(response.text()) }
    })
    .await;
    poll::until("all findings to clear", Duration::from_secs(20), async || {
        let findings = client.get("/v1/admin/findings").await.expect(200).json();
        if findings == json!({"findings": []}) { Ok(()) } else { Err(findings.to_string()) }
    })
    .await;
}

async fn requests_to_hung_worker_time_out(
    client: &TestClient,
    entries: &[SampleEntry],
    placement: &PlacementMap,
    group: &str,
) {
    let query = &entries[23].vector;
    let (available, hanging) = (placement.namespace(group, false), placement.namespace(group, true));
    let search_all = json!({"vector": query, "all": true, "include": []});
    let namespace_search = json!({"vector": query, "namespaces": [available], "include": []});
    // Send more searches than the hung worker has connections. Their timeout exceeds that of the
    // healthy searches, which therefore fail if they queue behind them.
    let searches = (0..12).map(|_| async {
        let started = Instant::now();
        let response =
            client.request(Method::POST, SEARCH_PATH).header("x-timeout-ms", "3000").json(&search_all).send().await;
        (response, started.elapsed())
    });
    let healthy = async {
        for _ in 0..20 {
            client.post(SEARCH_PATH, &namespace_search).await.expect(200);
        }
    };
    let (responses, ()) = tokio::join!(futures::future::join_all(searches), healthy);
    for (response, elapsed) in responses {
        // The error is the same whether the search waited for a connection or for the worker's
        // response.
        assert_eq!((response.status, response.code().as_str()), (503, "shard-unavailable"), "{}", response.text());
        assert_eq!(&failed_shards(&response.json()), &placement.shards[group], "{}", response.text());
        assert!(elapsed < Duration::from_secs(3) + DEADLINE_SLACK, "took {elapsed:?}");
    }
    // A partial result arrives within the deadline, even if it needs a fetch phase.
    for include in [json!([]), json!(["value", "metadata", "tags"])] {
        let partial = json!({"vector": query, "all": true, "include": include, "partial": {"allow": true}});
        let started = Instant::now();
        let request = client.request(Method::POST, SEARCH_PATH).header("x-timeout-ms", "1000").json(&partial);
        let response = request.send().await.expect(200).json();
        assert!(started.elapsed() < Duration::from_secs(1) + DEADLINE_SLACK, "took {:?}", started.elapsed());
        assert_eq!(&failed_shards(&response["coverage"]), &placement.shards[group]);
        let hits = response["hits"].as_array().unwrap();
        assert_eq!((&response["complete"], hits.len()), (&json!(false), 10));
        assert!(hits.iter().all(|hit| hit["value"].is_string() == (include != json!([]))), "{response}");
    }

    let started = Instant::now();
    let path = format!("/v1/collections/memory_entries/namespaces/{hanging}/entries/{}", entries[0].key);
    let response = client.request(Method::GET, &path).header("x-timeout-ms", "1000").send().await;
    assert!([503, 504].contains(&response.status), "{}", response.text());
    assert!(started.elapsed() < Duration::from_secs(1) + DEADLINE_SLACK, "took {:?}", started.elapsed());
}
