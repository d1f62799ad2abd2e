//! Ctrl-C ends the command that shows a move or a drain. It says how to watch again, and the cluster does the rest by itself.

#![allow(clippy::unwrap_used)]

use cluster_tests::moves::{shard_of, wait_held, wait_nothing_left};
use cluster_tests::standbys::{holds, write};
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_outlive_ctrl_c() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("moves_outlive_ctrl_c") };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let (client, mut written) = (cluster.client(), BTreeSet::new());
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write(&client, "c", &mut written).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;

    interrupt_and_watch_again(&cluster, &["shard", "move", &shard.to_string(), "--to", &to]).await;
    assert_eq!(shard_of(&client, "c", "n").await.1, to);
    // Of two shards, so that a move begins after the command has ended.
    interrupt_and_watch_again(&cluster, &["group", "drain", &to]).await;
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    assert!(shards["shards"].as_array().unwrap().iter().all(|shard| shard["group"] == from), "{shards}");

    holds(&client, "c", &written).await;
    wait_nothing_left(&cluster, &client).await;
    cluster.finish(&[]).await;
}

async fn interrupt_and_watch_again(cluster: &Cluster, command: &[&str]) {
    let atoll = CommandLine::new(cluster.client().base());
    let [hold, reached] = ["warm", "warm.reached"].map(|name| cluster.pauses().join(name));
    std::fs::write(&hold, "").unwrap();
    let under_way = wait_held(cluster, "warm", Duration::from_secs(60));
    let stopped = atoll.run_until(command, under_way).await.expect(1);
    stopped.complains(&["stopped watching", "goes on"]);

    std::fs::remove_file(hold).unwrap();
    let again: Vec<&str> = stopped.err.split('`').nth(1).unwrap().split(' ').skip(1).collect();
    atoll.run(&again).await.expect(0).prints(&["done"]);
    std::fs::remove_file(reached).unwrap();
}
