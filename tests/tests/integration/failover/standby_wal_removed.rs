//! Verifies that a standby takes a new base backup automatically if the primary removed the WAL
//! that it needs while it was down.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_for_in_sync_count, wait_until_healthy, write_entries,
};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::collections::BTreeSet;

/// The number of 16 MB WAL segments to generate, which exceeds `wal_keep_size` (1 GB).
const WAL_SEGMENTS: usize = 80;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_takes_base_backup_when_needed_wal_is_removed() {
    let mut cluster = Cluster::start(ClusterOptions::new("standby_wal_removed").workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    let primary = standbys::primary(&client, "g1").await;
    let (primaries, standbys): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.name == primary);
    cluster.kill_worker(&standbys[0]).await;
    wait_for_in_sync_count(&client, "g1", 2).await;
    write_entries(&client, "c", &mut acknowledged).await;
    let owner_dsn = primaries[0].owner_dsn();
    for _ in 0..WAL_SEGMENTS {
        sql::rows(&owner_dsn, "select pg_logical_emit_message(false, '', 'x')").await;
        sql::rows(&owner_dsn, "select pg_switch_wal()").await;
    }
    sql::rows(&owner_dsn, "checkpoint").await;

    cluster.start_member(&standbys[0].name);
    wait_until_healthy(&client).await;
    assert_eq!(base_backup_count(&cluster, &standbys[0].name), 2, "expected one base backup at joining and one now");
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

fn base_backup_count(cluster: &Cluster, worker: &str) -> usize {
    let log = std::fs::read_to_string(cluster.dev_dir().join("logs").join(format!("{worker}.log"))).unwrap();
    log.matches("\"action\":\"BaseBackup").count()
}
