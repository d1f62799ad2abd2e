//! A copy falls further behind than its source keeps its log. The move fails and says why, nothing is lost or left, and the next one gets through.

#![allow(clippy::unwrap_used)]

use cluster_tests::moves::{begin, shard_of, wait_for_phase, wait_nothing_left, wait_over};
use cluster_tests::standbys::{holds, write};
use cluster_tests::{Cluster, ClusterOptions, poll, sql};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_lose_their_slot() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("moves_lose_their_slot").short_intervals() };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let (client, mut written) = (cluster.client(), BTreeSet::new());
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write(&client, "c", &mut written).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let workers = cluster.layout().workers;
    let [source, target] = [true, false].map(|gives| workers.iter().find(|one| (one.group == from) == gives).unwrap());
    let warm = cluster.pauses().join("warm");
    std::fs::write(&warm, "").unwrap();
    let id = begin(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["indexing"]).await;

    let subscription = format!("alter subscription atoll_move_{id}");
    sql::rows(&target.owner_dsn(), &format!("{subscription} disable")).await;
    write(&client, "c", &mut written).await;
    outrun_the_slot(&source.owner_dsn()).await;
    sql::rows(&target.owner_dsn(), &format!("{subscription} enable")).await;
    std::fs::remove_file(warm).unwrap();

    let over = wait_over(&client, id).await;
    assert_eq!(over["phase"], "failed", "{over}");
    assert!(over["error"].as_str().unwrap().contains("slot of the move is lost"), "{over}");
    assert_eq!(shard_of(&client, "c", "n").await, (shard, from));
    wait_nothing_left(&cluster, &client).await;

    let again = begin(&client, shard, &target.group).await;
    assert_eq!(wait_over(&client, again).await["phase"], "done");
    holds(&client, "c", &written).await;
    cluster.finish(&[]).await;
}

async fn outrun_the_slot(dsn: &str) {
    let run = async |statement| sql::rows(dsn, statement).await;
    assert_eq!(run("show max_slot_wal_keep_size").await, ["4GB"]);
    run("alter system set max_slot_wal_keep_size = '16MB'").await;
    run("select pg_reload_conf()").await;
    poll::until("the slot to be lost", Duration::from_secs(60), async || {
        run("select pg_logical_emit_message(false, '', 'x'); select pg_switch_wal(); checkpoint").await;
        let slots = run("select wal_status from pg_replication_slots").await;
        if slots == ["lost"] { Ok(()) } else { Err(format!("{slots:?}")) }
    })
    .await;
    run("alter system reset max_slot_wal_keep_size").await;
    run("select pg_reload_conf()").await;
}
