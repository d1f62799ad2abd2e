//! An export goes on while the shard that it reads moves to another server, and others before and after it, and gives each entry once.

#![allow(clippy::unwrap_used)]

use cluster_tests::moves::{begin, wait_for_phase, wait_nothing_left, wait_over};
use cluster_tests::seeded::Seeded;
use cluster_tests::slow_export::SlowExport;
use cluster_tests::{Client, Cluster, ClusterOptions, poll};
use serde_json::json;
use std::time::Duration;

/// More than the connections on the way hold, so that the export waits for its reader in a shard.
const ROWS: usize = 5_000;
const DIMENSIONS: usize = 384;
const PATIENCE: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_while_shards_move() {
    let options = ClusterOptions::new("exports_while_shards_move").workers(2).uncached();
    // On a busy machine twelve moves take longer than a reader may usually pause.
    let cluster = Cluster::start(options.environment("ATOLL__LIMITS__IDLE_MS", "600000")).await;
    let client = cluster.client();
    let mut seeded = Seeded::new(11);
    let rows = (0..ROWS).map(|i| {
        let namespace = format!("n{}", i % 40);
        let entry = json!({"namespace": namespace, "key": format!("k{i}"), "vector": seeded.vector(DIMENSIONS)});
        format!("{entry}\n")
    });
    assert_eq!(client.import("memory_entries", rows.collect::<String>()).await["written"], ROWS);

    let (export, source) = SlowExport::begin(&cluster, &client, "memory_entries").await;
    let moves = move_away(&cluster, &client, &source.group).await;
    poll::until("a move to say that it waits for the export", PATIENCE, async || {
        let mut told = Vec::new();
        for id in &moves {
            told.push(client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json()["waits"].to_string());
        }
        if told.iter().any(|waits| waits.contains("exports")) { Ok(()) } else { Err(told.join(", ")) }
    })
    .await;

    let entries = export.end().await.unwrap();
    let mut keys: Vec<&str> = entries.iter().map(|entry| entry["key"].as_str().unwrap()).collect();
    let mut written: Vec<String> = (0..ROWS).map(|i| format!("k{i}")).collect();
    keys.sort();
    written.sort();
    assert!(keys == written, "{} of {ROWS} entries came, each once or not", keys.len());
    for id in moves {
        assert_eq!(wait_over(&client, id).await["phase"], "done");
    }
    wait_nothing_left(&cluster, &client).await;
    ends_with_its_collection(&cluster, &client).await;
    cluster.finish(&["export ended early"]).await;
}

/// Its shard has moved away, so nothing ends its session when the collection is dropped. It must not go on in another one of that name.
async fn ends_with_its_collection(cluster: &Cluster, client: &Client) {
    let (export, source) = SlowExport::begin(cluster, client, "memory_entries").await;
    move_away(cluster, client, &source.group).await;
    let path = "/v1/collections/memory_entries";
    client.delete(path).await;
    poll::until("the collection to be made anew", PATIENCE, async || {
        let answer = client.put(path, &json!({"dimensions": DIMENSIONS})).await;
        if answer.status == 201 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
    let told = export.end().await.map(|entries| entries.len()).unwrap_err();
    assert!(told.contains("collection-not-found"), "{told}");
}

/// Moves a group's shards to the other one; gives the moves, which have switched.
async fn move_away(cluster: &Cluster, client: &Client, group: &str) -> Vec<u64> {
    let workers = cluster.layout().workers;
    let target = workers.iter().find(|worker| worker.group != group).unwrap();
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    let mut moves = Vec::new();
    for shard in shards["shards"].as_array().unwrap().iter().filter(|shard| shard["group"] == group) {
        let id = begin(client, shard["shard"].as_u64().unwrap(), &target.group).await;
        wait_for_phase(client, id, &["cleaning", "done"]).await;
        moves.push(id);
    }
    moves
}
