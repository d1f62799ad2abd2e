//! Verifies the life cycle of an `hnsw` index: changes of index kind and rebuilds under concurrent
//! requests.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::indexes::{HNSW_INDEXES_SQL, random_entries, wait_until_ready};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use serde_json::json;
use std::time::Duration;

const COLLECTION: &str = "/v1/collections/c";
const VECTOR: [u8; 4] = [1, 2, 3, 4];
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hnsw_index_is_built_rebuilt_and_dropped_online() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("hnsw_index").workers(1).without_cache() };
    let cluster = Cluster::start(options.short_intervals()).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    let dsn = cluster.layout().workers[0].owner_dsn();
    let change = async |flags: &[&str]| atoll.run(&[&["collection", "create", "c"], flags].concat()).await.expect(0);
    change(&["--dimensions", "4", "--index-kind", "none"]).await;
    // A table needs at least 1,000 rows to get an HNSW index.
    assert_eq!(client.import("c", random_entries("n", 1_500, VECTOR.len())).await["written"], 1_500);
    client.post(&format!("{COLLECTION}/reindex"), &json!({})).await.expect_problem(422, "validation-failed");
    assert_eq!(sql::rows(&dsn, HNSW_INDEXES_SQL).await, [""; 0]);
    let traffic = start_traffic(&client);

    change(&["--index-kind", "hnsw"]).await;
    let info = wait_until_ready(&client, "c").await;
    assert!(info["index_status"]["bytes"].is_u64() && info["index_status"]["indexed_entries"] == info["entries"]);
    let first = sql::rows(&dsn, HNSW_INDEXES_SQL).await;
    assert_eq!(first.len(), 1, "the empty shard gets no index: {first:?}");

    atoll.run(&["collection", "reindex", "c", "--wait"]).await.expect(0).expect_stdout(&["ready"]);
    let valid = format!("{HNSW_INDEXES_SQL} and pg_class.oid in (select indexrelid from pg_index where indisvalid)");
    assert!(sql::rows(&dsn, &valid).await.iter().any(|name| *name != first[0]), "--wait returned too early");
    let second = wait_for_replacement(&dsn, &first[0]).await;

    // The name ends with the start time of the build. Backdating it makes the schedule due.
    let backdated = format!("{}_1000", second.rsplit_once('_').unwrap().0);
    let qualified = sql::rows(&dsn, &format!("select oid::regclass from pg_class where relname = '{second}'")).await;
    sql::rows(&dsn, &format!("alter index {} rename to {backdated}", qualified[0])).await;
    assert_eq!(client.get(COLLECTION).await.expect(200).json()["index_status"]["state"], "ready");
    change(&["--reindex-schedule", "0 3 1 1 *"]).await;
    wait_for_replacement(&dsn, &backdated).await;
    wait_until_ready(&client, "c").await;

    change(&["--index-kind", "quantized"]).await;
    poll::until("the HNSW index to be dropped", TIMEOUT, async || {
        let indexes = sql::rows(&dsn, HNSW_INDEXES_SQL).await;
        if indexes.is_empty() { Ok(()) } else { Err(format!("{indexes:?}")) }
    })
    .await;
    for traffic in traffic {
        let requests = traffic.stop().await;
        assert!(!requests.is_empty() && requests.iter().all(|request| request.succeeded()));
    }
    cluster.finish(&[]).await;
}

/// Starts searches and writes.
fn start_traffic(client: &TestClient) -> [TrafficGenerator; 2] {
    let searches = TrafficGenerator::start(client.clone(), |client, _| {
        client.request(Method::POST, "/v1/collections/c/search").json(&json!({"vector": VECTOR, "all": true}))
    });
    let writes = TrafficGenerator::start(client.clone(), |client, number| {
        let entry = json!({"vector": [1, 2, 3, number % 100]});
        client.request(Method::PUT, "/v1/collections/c/namespaces/n/entries/k0").json(&entry)
    });
    [searches, writes]
}

/// Waits until a new HNSW index has replaced `old`, and returns its name.
async fn wait_for_replacement(dsn: &str, old: &str) -> String {
    poll::until("the index to be replaced", TIMEOUT, async || match sql::rows(dsn, HNSW_INDEXES_SQL).await.as_slice() {
        [only] if only != old => Ok(only.clone()),
        [] => panic!("the old index was dropped before its replacement existed"),
        indexes => Err(format!("{indexes:?}")),
    })
    .await
}
