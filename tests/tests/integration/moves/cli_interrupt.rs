//! Verifies that Ctrl-C stops only the command that is watching a move or a drain. The command
//! prints how to resume watching, and the cluster finishes the operation.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{shard_of, wait_for_cleanup, wait_for_failpoint};
use cluster_tests::cluster::standbys::{assert_no_lost_writes, write_entries};
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_and_drain_continue_after_ctrl_c() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("move_cli_interrupt") };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let (client, mut written) = (cluster.client(), BTreeSet::new());
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write_entries(&client, "c", &mut written).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;

    interrupt_and_watch_again(&cluster, &["shard", "move", &shard.to_string(), "--to", &to]).await;
    assert_eq!(shard_of(&client, "c", "n").await.1, to);
    // The group now has two shards, so the second move starts after the command has exited.
    interrupt_and_watch_again(&cluster, &["group", "drain", &to]).await;
    let shards = client.get("/v1/admin/shards").await.expect(200).json();
    assert!(shards["shards"].as_array().unwrap().iter().all(|shard| shard["group"] == from), "{shards}");

    assert_no_lost_writes(&client, "c", &written).await;
    wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[]).await;
}

async fn interrupt_and_watch_again(cluster: &Cluster, command: &[&str]) {
    let atoll = CommandLine::new(cluster.client().base_url());
    // The failpoint `warm` pauses the move after its index builds.
    let [failpoint, reached] = ["warm", "warm.reached"].map(|name| cluster.failpoint_dir().join(name));
    std::fs::write(&failpoint, "").unwrap();
    let paused = wait_for_failpoint(cluster, "warm", Duration::from_secs(60));
    let stopped = atoll.run_and_interrupt(command, paused).await.expect(1);
    stopped.expect_stderr(&["stopped watching", "continues in the cluster"]);

    std::fs::remove_file(failpoint).unwrap();
    let watch_command: Vec<&str> = stopped.stderr.split('`').nth(1).unwrap().split(' ').skip(1).collect();
    atoll.run(&watch_command).await.expect(0).expect_stdout(&["done"]);
    std::fs::remove_file(reached).unwrap();
}
