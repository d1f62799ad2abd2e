//! Verifies that an export returns each entry exactly once while shards move to another group,
//! including the shard that the export is reading.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{start, wait_for_cleanup, wait_until_finished};
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::support::poll;
use cluster_tests::workload::slow_export::SlowExport;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::json;
use std::time::Duration;

/// Exceeds the connection buffers, so the export blocks on its slow reader in the middle of a
/// shard.
const ROWS: usize = 5_000;
const DIMENSIONS: usize = 384;
const POLL_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_returns_each_entry_once_while_shards_move() {
    let options = ClusterOptions::new("export_during_move").workers(2).shards(2).without_cache();
    // On a busy machine, the moves take longer than the default idle timeout of an export.
    let cluster = Cluster::start(options.env("ATOLL__LIMITS__IDLE_MS", "600000")).await;
    let client = cluster.client();
    let mut rng = SeededRng::new(11);
    let rows = (0..ROWS).map(|i| {
        let namespace = format!("n{}", i % 40);
        let entry = json!({"namespace": namespace, "key": format!("k{i}"), "vector": rng.vector(DIMENSIONS)});
        format!("{entry}\n")
    });
    assert_eq!(client.import("memory_entries", rows.collect::<String>()).await["written"], ROWS);

    let export = SlowExport::start(&client, "memory_entries").await;
    move_all_shards(&client).await;
    wait_for_cleanup(&cluster, &client).await;

    let entries = export.finish().await.unwrap();
    let mut keys: Vec<&str> = entries.iter().map(|entry| entry["key"].as_str().unwrap()).collect();
    let mut written: Vec<String> = (0..ROWS).map(|i| format!("k{i}")).collect();
    keys.sort();
    written.sort();
    assert!(keys == written, "expected each of {ROWS} entries exactly once, got {} entries", keys.len());
    export_fails_when_its_collection_is_recreated(&client).await;
    cluster.finish(&["export ended early"]).await;
}

/// The export must not continue in a new collection of the same name.
async fn export_fails_when_its_collection_is_recreated(client: &TestClient) {
    let export = SlowExport::start(client, "memory_entries").await;
    let path = "/v1/collections/memory_entries";
    client.delete(path).await;
    poll::until("the collection to be recreated", POLL_TIMEOUT, async || {
        let response = client.put(path, &json!({"dimensions": DIMENSIONS})).await;
        if response.status == 201 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    let error = export.finish().await.map(|entries| entries.len()).unwrap_err();
    assert!(error.contains("collection-not-found"), "{error}");
}

/// Moves every shard to the other group. A stalled export must not delay the moves' cleanup.
async fn move_all_shards(client: &TestClient) {
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    for shard in shards["shards"].as_array().unwrap() {
        let target = if shard["group"] == "g1" { "g2" } else { "g1" };
        let id = start(client, shard["shard"].as_u64().unwrap(), target).await;
        assert_eq!(wait_until_finished(client, id).await["phase"], "done");
    }
}
