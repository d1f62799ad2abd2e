//! Verifies a move whose target lags by more WAL than the source retains. The move fails and
//! reports the lost replication slot, no data is lost, nothing is left behind, and a second move
//! succeeds.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_for_phase, wait_until_finished};
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{assert_no_lost_writes, write_entries};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_fails_cleanly_when_its_slot_is_lost() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("move_lost_slot").short_intervals() };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let (client, mut written) = (cluster.client(), BTreeSet::new());
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write_entries(&client, "c", &mut written).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let workers = cluster.layout().workers;
    let [source, target] =
        [true, false].map(|is_source| workers.iter().find(|worker| (worker.group == from) == is_source).unwrap());
    // While this file exists, the move pauses after its index builds.
    let failpoint = cluster.failpoint_dir().join("warm");
    std::fs::write(&failpoint, "").unwrap();
    let id = start(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["indexing"]).await;

    let subscription = format!("alter subscription atoll_move_{id}");
    sql::rows(&target.owner_dsn(), &format!("{subscription} disable")).await;
    write_entries(&client, "c", &mut written).await;
    invalidate_slot(&source.owner_dsn()).await;
    sql::rows(&target.owner_dsn(), &format!("{subscription} enable")).await;
    std::fs::remove_file(failpoint).unwrap();

    let finished = wait_until_finished(&client, id).await;
    assert_eq!(finished["phase"], "failed", "{finished}");
    assert!(finished["error"].as_str().unwrap().contains("replication slot was lost"), "{finished}");
    assert_eq!(shard_of(&client, "c", "n").await, (shard, from));
    wait_for_cleanup(&cluster, &client).await;

    let retry_id = start(&client, shard, &target.group).await;
    assert_eq!(wait_until_finished(&client, retry_id).await["phase"], "done");
    assert_no_lost_writes(&client, "c", &written).await;
    cluster.finish(&[]).await;
}

/// Generates WAL under a low `max_slot_wal_keep_size` until PostgreSQL invalidates the slot.
async fn invalidate_slot(dsn: &str) {
    let run = async |statement| sql::rows(dsn, statement).await;
    assert_ne!(run("show max_slot_wal_keep_size").await, ["-1"]);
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
