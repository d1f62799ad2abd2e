//! Verifies that `atoll doctor` reports a shard that had to be recreated empty, as happens when a
//! server is restored from a backup taken before the shard moved to it. Also verifies that no
//! backup or removal of a group makes such a loss permanent.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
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

    // A backup without the shard's entries could expire the last one that has them. The backup must
    // fail even before the agent has reported the loss.
    let backup = client.get("/v1/admin/backup").await.expect_problem(503, "shard-unavailable");
    assert!(backup["detail"].as_str().unwrap().contains(&format!("s{shard:04}_g2")), "{backup}");
    wait_for_finding(true).await;

    sql::rows(&target.owner_dsn(), &clear_sql).await;
    wait_for_finding(false).await;
    client.get("/v1/admin/backup").await.expect(200);
    cluster.finish(&["recreated empty", "does not exist"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_with_orphaned_rows_is_not_removed() {
    let cluster = Cluster::start(ClusterOptions::new("orphaned_group").workers(2).shards(2)).await;
    let client = cluster.client();
    let (shard, drained) = shard_of(&client, "memory_entries", "n").await;
    let (mut own, others): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.group == drained);
    let spare = own.remove(0);
    let id = start(&client, shard, &others[0].group).await;
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    wait_for_cleanup(&cluster, &client).await;
    let path = format!("/v1/admin/groups/{}", spare.group);
    client.post(&format!("{path}/drain"), &json!({})).await.expect(200);

    sql::rows(&spare.owner_dsn(), "create schema s0000_g9; create table s0000_g9.notes as select 'last' as key").await;
    findings::wait_for(&client, "orphaned-rows", &["s0000_g9"]).await;
    let problem = client.delete(&path).await.expect_problem(409, "group-in-use");
    assert!(problem["detail"].as_str().unwrap().contains("s0000_g9"), "{problem}");

    sql::rows(&spare.owner_dsn(), "drop schema s0000_g9 cascade").await;
    client.delete(&path).await.expect(200);
    cluster.finish(&["registration rejected"]).await;
}
