//! Verifies moves in a cluster with an ephemeral collection, whose unlogged tables PostgreSQL
//! cannot replicate. Moves are rejected up front until the policy allows discarding those entries.
//! The moved shards then have empty tables that accept writes again.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{shard_of, wait_for_cleanup};
use cluster_tests::cluster::sql;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;

const NAMESPACES: u32 = 20;
/// The cause and the remedy, which every rejection must state.
const REJECTION_PARTS: [&str; 2] =
    ["collection scratch is ephemeral", "atoll rebalance policy --empties-ephemeral true"];
/// Returns the number of indexes and the `relpersistence` of each shard's table.
const TABLE_PROPERTIES: &str = "select (select count(*) from pg_index where indrelid = c.oid) || c.relpersistence::text
                        from pg_class c join pg_namespace n on n.oid = c.relnamespace
                       where c.relname = 'scratch' and n.nspname ~ '^s[0-9]{4}_g'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ephemeral_collection_blocks_moves_until_policy_allows_data_loss() {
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
    let (shard, from) = shard_of(&client, "notes", "n0").await;
    let mut will_move = Vec::new();
    for number in 0..NAMESPACES {
        will_move.push(shard_of(&client, "notes", &format!("n{number}")).await.1 == from);
    }
    let layout = cluster.layout();
    let target = layout.workers.iter().find(|worker| worker.group != from).unwrap();
    let tables = sql::rows(&target.dsn, TABLE_PROPERTIES).await;
    assert!(tables.len() == 2 && tables[0] == tables[1] && tables[0].ends_with('u'), "{tables:?}");

    let response = client.post("/v1/admin/moves", &json!({"shard": shard, "to": target.group})).await;
    let problem = response.expect_problem(422, "validation-failed").to_string();
    assert!(REJECTION_PARTS.iter().all(|part| problem.contains(part)), "{problem}");
    atoll.run(&["group", "drain", &from]).await.expect(1).expect_stderr(&REJECTION_PARTS);
    atoll
        .run(&["rebalance", "plan"])
        .await
        .expect(0)
        .expect_stdout(&["none can start"])
        .expect_stdout(&REJECTION_PARTS);
    assert_eq!(client.get("/v1/admin/rebalance/status").await.expect(200).json()["state"], "none");
    assert_eq!(client.get("/v1/admin/moves").await.expect(200).json(), json!({"moves": []}));

    atoll
        .run(&["rebalance", "policy", "--empties-ephemeral", "true"])
        .await
        .expect(0)
        .expect_stdout(&["moves discard"]);
    atoll
        .run(&["rebalance", "plan"])
        .await
        .expect(0)
        .expect_stdout(&["the moved shards lose their entries in scratch"]);
    atoll.run(&["group", "drain", &from]).await.expect(0).expect_stdout(&["is empty"]);
    wait_for_cleanup(&cluster, &client).await;
    assert_eq!(
        sql::rows(&target.dsn, TABLE_PROPERTIES).await,
        vec![tables[0].clone(); 4],
        "moved tables must match the existing ones"
    );

    for (number, has_moved) in (0..NAMESPACES).zip(will_move) {
        client.get(&entry_path("notes", number)).await.expect(200);
        client.get(&entry_path("scratch", number)).await.expect(if has_moved { 404 } else { 200 });
        let rewritten = client.put(&entry_path("scratch", number), &json!({"vector": [1, number]})).await;
        rewritten.expect(if has_moved { 201 } else { 200 });
    }
    assert_eq!(count_hits(&client).await, NAMESPACES as usize);
    cluster.finish(&[]).await;
}

fn entry_path(collection: &str, namespace: u32) -> String {
    format!("/v1/collections/{collection}/namespaces/n{namespace}/entries/k")
}

/// Returns the number of hits of an all-namespace search.
async fn count_hits(client: &TestClient) -> usize {
    let body = json!({"vector": [1, 1], "all": true, "k": 100});
    let response = client.post("/v1/collections/scratch/search", &body).await.expect(200).json();
    response["hits"].as_array().unwrap().len()
}
