//! A cut-over hangs while the shard has no table. A write is held for some seconds, however much time it has, and then told that it did not happen.

#![allow(clippy::unwrap_used)]

use cluster_tests::entries::entry_path;
use cluster_tests::moves::{shard_of, wait_held, wait_over};
use cluster_tests::{Cluster, ClusterOptions, moves};
use http::Method;
use serde_json::json;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_hold_writes() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("moves_hold_writes") };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 1})).await.expect(201);
    let (shard, from) = shard_of(&client, "c", "n").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;
    let switch = cluster.pauses().join("record-switching");
    std::fs::write(&switch, "").unwrap();
    let id = moves::begin(&client, shard, &to).await;
    wait_held(&cluster, "record-switching", Duration::from_secs(60)).await;

    let path = entry_path("c", "n", "k");
    let write = || client.request(Method::PUT, &path).header("x-timeout-ms", "60000").json(&json!({"vector": [1]}));
    let refused = tokio::time::timeout(Duration::from_secs(45), write().send()).await;
    let refused = refused.expect("it is not held until its deadline");
    assert!(!refused.header("retry-after").is_empty());
    refused.expect_problem(503, "write-fenced");

    std::fs::remove_file(switch).unwrap();
    write().send().await.expect(201);
    assert_eq!(wait_over(&client, id).await["phase"], "done");
    cluster.finish(&[r#""code":"write-fenced""#]).await;
}
