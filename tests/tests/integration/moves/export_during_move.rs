//! Verifies that an export returns each entry exactly once while shards move to another group,
//! including the shard that the export is reading.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{start, wait_for_cleanup, wait_for_phase, wait_until_finished};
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
    let options = ClusterOptions::new("export_during_move").workers(2).without_cache();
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

    let (export, source) = SlowExport::start(&cluster, &client, "memory_entries").await;
    let moves = move_all_shards(&cluster, &client, &source.group).await;
    poll::until("a move to report that it waits for the export", POLL_TIMEOUT, async || {
        let mut wait_reasons = Vec::new();
        for id in &moves {
            wait_reasons
                .push(client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json()["waits"].to_string());
        }
        if wait_reasons.iter().any(|reason| reason.contains("exports")) { Ok(()) } else { Err(wait_reasons.join(", ")) }
    })
    .await;

    let entries = export.finish().await.unwrap();
    let mut keys: Vec<&str> = entries.iter().map(|entry| entry["key"].as_str().unwrap()).collect();
    let mut written: Vec<String> = (0..ROWS).map(|i| format!("k{i}")).collect();
    keys.sort();
    written.sort();
    assert!(keys == written, "expected each of {ROWS} entries exactly once, got {} entries", keys.len());
    for id in moves {
        assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    }
    wait_for_cleanup(&cluster, &client).await;
    export_fails_when_its_collection_is_recreated(&cluster, &client).await;
    cluster.finish(&["export ended early"]).await;
}

/// The export reads a shard that has moved away, so dropping the collection does not terminate its
/// session. The export must not continue in a new collection of the same name.
async fn export_fails_when_its_collection_is_recreated(cluster: &Cluster, client: &TestClient) {
    let (export, source) = SlowExport::start(cluster, client, "memory_entries").await;
    move_all_shards(cluster, client, &source.group).await;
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

/// Moves all shards of `group` to the other group. Returns the move IDs once the target owns every
/// shard.
async fn move_all_shards(cluster: &Cluster, client: &TestClient, group: &str) -> Vec<u64> {
    let workers = cluster.layout().workers;
    let target = workers.iter().find(|worker| worker.group != group).unwrap();
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    let mut moves = Vec::new();
    for shard in shards["shards"].as_array().unwrap().iter().filter(|shard| shard["group"] == group) {
        let id = start(client, shard["shard"].as_u64().unwrap(), &target.group).await;
        wait_for_phase(client, id, &["cleaning", "done"]).await;
        moves.push(id);
    }
    moves
}
