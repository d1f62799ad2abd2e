//! A worker is the primary, a standby for a while, and the primary again. What came meanwhile is in none of its server's statistics, and is
//! counted all the same: a namespace keeps the graph that it got.

#![allow(clippy::unwrap_used)]

use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::seeded::Seeded;
use cluster_tests::standbys::{PRIMARY_LOSS, primary, whole_of};
use cluster_tests::{Client, Cluster, ClusterOptions, CommandLine, poll, sql};
use serde_json::json;
use std::time::Duration;

const ROWS: usize = 2_000;
const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switches_back() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("switches_back") };
    let options = options.short_intervals();
    let cluster = Cluster::start(options.workers(2).replicas(2)).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base()));
    client.put("/v1/collections/c", &json!({"dimensions": 8})).await.expect(201);
    whole_of(&client, 2).await;
    let first = primary(&client, "g1").await;
    fill(&client, "early").await;
    // What is counted before the server's statistics know of it is counted again anyway.
    let server = cluster.layout().workers.into_iter().find(|worker| worker.name == first).unwrap();
    poll::until("its statistics to know all", PATIENCE, async || {
        let known = sql::rows(&server.dsn, "select n_tup_ins::text from pg_stat_user_tables where relname = 'c'").await;
        if known == [ROWS.to_string()] { Ok(()) } else { Err(format!("{known:?}")) }
    })
    .await;
    until_counted(&client, "a", ROWS + 1).await;

    atoll.run(&["group", "failover", "g1"]).await.expect(0);
    whole_of(&client, 2).await;
    fill(&client, "meanwhile").await;
    atoll.run(&["group", "failover", "g1", "--to", &first]).await.expect(0);
    whole_of(&client, 2).await;
    until_counted(&client, "b", 2 * ROWS + 2).await;
    until_it_has_a_graph(&client, "meanwhile").await;
    cluster.finish(&[&PRIMARY_LOSS[..], &WORKER_LOSS].concat()).await;
}

async fn fill(client: &Client, namespace: &str) {
    let mut seeded = Seeded::new(7);
    let row = |i| format!("{}\n", json!({"namespace": namespace, "key": format!("k{i}"), "vector": seeded.vector(8)}));
    assert_eq!(client.import("c", (0..ROWS).map(row).collect::<String>()).await["written"], ROWS);
    until_it_has_a_graph(client, namespace).await;
}

/// Writes a row to another collection, and waits for a count that has it and so many in all.
async fn until_counted(client: &Client, other: &str, rows: usize) {
    client.put(&format!("/v1/collections/{other}"), &json!({})).await.expect(201);
    client.put(&format!("/v1/collections/{other}/namespaces/n/entries/k"), &json!({"value": "v"})).await.expect(201);
    poll::until("a new count", PATIENCE, async || {
        let shown = client.get("/v1/admin/shards").await.expect(200).json();
        if shown["shards"][0]["rows"] == rows { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
}

async fn until_it_has_a_graph(client: &Client, namespace: &str) {
    poll::until("a graph", PATIENCE, async || {
        let shown = client.get(&format!("/v1/collections/c/namespaces/{namespace}")).await.expect(200).json();
        if shown["tier"] == "graph" { Ok(()) } else { Err(shown.to_string()) }
    })
    .await;
}
