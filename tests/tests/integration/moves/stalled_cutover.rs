//! Verifies writes while a move stalls in its cutover: the source has renamed the shard's schema
//! away, and the catalog has not yet switched to the target. A write is held for a few seconds,
//! however long its deadline, and is then rejected with `write-fenced`.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::moves;
use cluster_tests::cluster::moves::{shard_of, wait_for_failpoint, wait_until_finished};
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::json;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_rejected_when_the_cutover_stalls() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("stalled_cutover") };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 1})).await.expect(201);
    let (shard, from) = shard_of(&client, "c", "n").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;
    let failpoint = cluster.failpoint_dir().join("record-switching");
    std::fs::write(&failpoint, "").unwrap();
    let id = moves::start(&client, shard, &to).await;
    wait_for_failpoint(&cluster, "record-switching", Duration::from_secs(60)).await;

    let path = entry_path("c", "n", "k");
    let write = || client.request(Method::PUT, &path).header("x-timeout-ms", "60000").json(&json!({"vector": [1]}));
    let rejected = tokio::time::timeout(Duration::from_secs(45), write().send()).await;
    let rejected = rejected.expect("the write must not be held until its deadline");
    assert!(!rejected.header("retry-after").is_empty());
    rejected.expect_problem(503, "write-fenced");

    std::fs::remove_file(failpoint).unwrap();
    write().send().await.expect(201);
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    cluster.finish(&[r#""code":"write-fenced""#]).await;
}
