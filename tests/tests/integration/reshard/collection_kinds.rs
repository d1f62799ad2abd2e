//! Verifies that resharding keeps the entries of an ephemeral collection, and builds an HNSW index
//! before the cutover.

#![allow(clippy::unwrap_used)]

use super::data::LARGE;
use cluster_tests::api::indexes::{HNSW_INDEXES_SQL, random_entries};
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql;
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
/// Each half exceeds the 1,000 rows from which a table gets an HNSW index.
const INDEXED_ROWS: usize = 2_400;
const EPHEMERAL_ROWS: usize = 100;
const DIMENSIONS: usize = 16;
const PERSISTENCE_SQL: &str = "select distinct relpersistence::text from pg_class where relname = 'scratch'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spread_keeps_ephemeral_entries_and_hnsw_indexes() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("reshard_collection_kinds").workers(1) };
    let cluster = Cluster::start(options.without_cache().short_intervals()).await;
    let (client, worker) = (cluster.client(), cluster.layout().workers.remove(0));
    for (name, settings, rows) in [
        ("indexed", json!({"dimensions": DIMENSIONS, "index": {"kind": "hnsw"}}), INDEXED_ROWS),
        ("scratch", json!({"dimensions": DIMENSIONS, "durability": "ephemeral"}), EPHEMERAL_ROWS),
    ] {
        client.put(&format!("/v1/collections/{name}"), &settings).await.expect(201);
        assert_eq!(client.import(name, random_entries(LARGE, rows, DIMENSIONS)).await["written"], rows);
    }
    wait_for_hnsw_search(&client, 1).await;
    let mut expected = ephemeral_entries(&client).await;

    let failpoint = Failpoint::arm(&cluster, "before-checksum_source");
    let id = ReshardRequest::spread(LARGE, 2).start(&client).await;
    failpoint.wait_until_reached(TIMEOUT).await.unwrap();
    assert_eq!(sql::rows(&worker.dsn, HNSW_INDEXES_SQL).await.len(), 3, "the source and 2 copies have an index");
    // The copies must also follow the changes of an unlogged table.
    let deleted = expected.pop().unwrap();
    let path = format!("/v1/collections/scratch/namespaces/{LARGE}/entries/{}", deleted["key"].as_str().unwrap());
    client.delete(&path).await.expect(200);
    failpoint.release();
    reshard::wait_until_done(&client, id).await;

    assert_eq!(ephemeral_entries(&client).await, expected);
    assert_eq!(sql::rows(&worker.dsn, PERSISTENCE_SQL).await, ["u"]);
    wait_for_hnsw_search(&client, 2).await;
    reshard::wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[]).await;
}

/// Waits until a search for a stored vector uses the HNSW indexes of `shards` shards and finds it.
async fn wait_for_hnsw_search(client: &TestClient, shards: u64) {
    let stored = client.get(&format!("/v1/collections/indexed/namespaces/{LARGE}/entries/k7")).await.expect(200).json();
    let search = json!({"vector": stored["vector"], "namespaces": [LARGE], "ef": 200});
    poll::until("a search to use the HNSW indexes", TIMEOUT, async || {
        let response = client.post("/v1/collections/indexed/search", &search).await.expect(200).json();
        assert_eq!(response["hits"][0]["key"], "k7", "{response}");
        if response["plan"]["strategies"]["hnsw"] == shards { Ok(()) } else { Err(response["plan"].to_string()) }
    })
    .await;
}

async fn ephemeral_entries(client: &TestClient) -> Vec<Value> {
    let mut entries = client.export("scratch", None).await;
    entries.sort_by_cached_key(|entry| entry["key"].to_string());
    entries
}
