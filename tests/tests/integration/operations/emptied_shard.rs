//! Verifies that `atoll doctor` reports a shard that had to be recreated empty, as happens when a
//! server is restored from a backup taken before the shard moved to it.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_until_finished};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::json;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_shard_is_reported_until_operator_clears_it() {
    let cluster = Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new("emptied_shard") }.workers(2)).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    let (shard, from) = shard_of(&client, "memory_entries", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();
    let id = start(&client, shard, &target.group).await;
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    wait_for_cleanup(&cluster, &client).await;
    // The move raised the shard's generation to 2. The agent marks a schema that it recreated empty
    // with a comment, and `atoll doctor` prints this statement for removing the mark.
    let clear_sql = format!("comment on schema s{shard:04}_g2 is null");
    let wait_for_finding = async |is_present: bool| {
        poll::until("the emptied shard finding to appear or clear", Duration::from_secs(60), async || {
            let output = atoll.run(&["doctor"]).await.stdout;
            if output.contains(&clear_sql) == is_present { Ok(()) } else { Err(output) }
        })
        .await;
    };

    sql::rows(&target.owner_dsn(), &format!("drop schema s{shard:04}_g2 cascade")).await;
    // Any catalog change makes the agent reconcile its schemas.
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_for_finding(true).await;
    sql::rows(&target.owner_dsn(), &clear_sql).await;
    wait_for_finding(false).await;
    cluster.finish(&["recreated empty", "does not exist"]).await;
}
