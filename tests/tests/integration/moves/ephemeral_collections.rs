//! Verifies that a move and a drain keep the entries of an ephemeral collection, and that its
//! tables stay unlogged.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_until_finished};
use cluster_tests::cluster::sql;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::{Value, json};

const NAMESPACES: u32 = 20;
/// Returns the number of indexes and the `relpersistence` of each shard's table.
const TABLE_PROPERTIES: &str = "select (select count(*) from pg_index where indrelid = c.oid) || c.relpersistence::text
                        from pg_class c join pg_namespace n on n.oid = c.relnamespace
                       where c.relname = 'scratch' and n.nspname ~ '^s[0-9]{4}_g'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_and_drain_keep_ephemeral_entries_in_unlogged_tables() {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new("moves_ephemeral") };
    let cluster = Cluster::start(options.workers(2).without_cache()).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    client.put("/v1/collections/notes", &json!({"dimensions": null})).await.expect(201);
    client.put("/v1/collections/scratch", &json!({"dimensions": 2, "durability": "ephemeral"})).await.expect(201);
    for number in 0..NAMESPACES {
        client.put(&entry_path("notes", number), &json!({"value": "kept"})).await.expect(201);
        client.put(&entry_path("scratch", number), &json!({"vector": [1, number]})).await.expect(201);
    }
    let expected = ephemeral_entries(&client).await;
    assert_eq!(expected.len(), NAMESPACES as usize);

    let (shard, from) = shard_of(&client, "notes", "n0").await;
    let layout = cluster.layout();
    let target = layout.workers.iter().find(|worker| worker.group != from).unwrap();
    let tables = sql::rows(&target.dsn, TABLE_PROPERTIES).await;
    assert!(tables.len() == 2 && tables[0] == tables[1] && tables[0].ends_with('u'), "{tables:?}");

    let id = start(&client, shard, &target.group).await;
    let moved = wait_until_finished(&client, id).await;
    assert_eq!(moved["phase"], "done", "{moved}");
    wait_for_cleanup(&cluster, &client).await;
    assert_eq!(sql::rows(&target.dsn, TABLE_PROPERTIES).await, vec![tables[0].clone(); 3]);
    assert_eq!(ephemeral_entries(&client).await, expected);

    let mut owners = Vec::new();
    for number in 0..NAMESPACES {
        owners.push(shard_of(&client, "scratch", &format!("n{number}")).await.1);
    }
    assert!(owners.contains(&from), "the drain must have entries to copy");

    atoll.run(&["group", "drain", &from]).await.expect(0).expect_stdout(&["is empty"]);
    wait_for_cleanup(&cluster, &client).await;
    assert_eq!(sql::rows(&target.dsn, TABLE_PROPERTIES).await, vec![tables[0].clone(); 4]);
    assert_eq!(ephemeral_entries(&client).await, expected);

    for number in 0..NAMESPACES {
        client.get(&entry_path("notes", number)).await.expect(200);
        client.put(&entry_path("scratch", number), &json!({"vector": [1, number]})).await.expect(200);
    }
    assert_eq!(count_hits(&client).await, NAMESPACES as usize);
    cluster.finish(&[]).await;
}

fn entry_path(collection: &str, namespace: u32) -> String {
    format!("/v1/collections/{collection}/namespaces/n{namespace}/entries/k")
}

async fn ephemeral_entries(client: &TestClient) -> Vec<Value> {
    let mut entries = client.export("scratch", None).await;
    entries.sort_by_cached_key(Value::to_string);
    entries
}

/// Returns the number of hits of an all-namespace search.
async fn count_hits(client: &TestClient) -> usize {
    let body = json!({"vector": [1, 1], "all": true, "k": 100});
    let response = client.post("/v1/collections/scratch/search", &body).await.expect(200).json();
    response["hits"].as_array().unwrap().len()
}
