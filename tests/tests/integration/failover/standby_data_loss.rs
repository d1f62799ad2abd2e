//! Verifies that a standby whose data directory is lost or corrupt is rebuilt from a base backup,
//! rejoins the in-sync set, and has every acknowledged write.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_for_in_sync_count, wait_for_primary, wait_until_healthy,
    wait_until_healthy_with, write_entries,
};
use cluster_tests::faults::injectors::kill_workers;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

/// Allows for the 10 failed starts after which the agent treats the data as corrupt, and for the
/// base backup.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_standby_is_rebuilt_and_can_become_primary() {
    let mut cluster = Cluster::start(ClusterOptions::new("wiped_standby").workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    let primary_name = standbys::primary(&client, "g1").await;
    let (primaries, standbys): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.name == primary_name);
    let (primary, wiped, other) = (&primaries[0], &standbys[0], &standbys[1]);
    kill_workers(&mut cluster, &[wiped]).await;
    std::fs::remove_dir_all(cluster.dev_dir().join(&wiped.name)).unwrap();
    // The wiped agent registers as a new worker. It may reuse the old worker's name only after that
    // worker has left the in-sync set.
    wait_for_in_sync_count(&client, "g1", 2).await;
    write_entries(&client, "c", &mut acknowledged).await;
    cluster.start_member(&wiped.name);
    wait_until_healthy(&client).await;
    write_entries(&client, "c", &mut acknowledged).await;

    kill_workers(&mut cluster, &[other]).await;
    wait_for_in_sync_count(&client, "g1", 2).await;
    write_entries(&client, "c", &mut acknowledged).await;
    kill_workers(&mut cluster, &[primary]).await;
    wait_for_primary(&client, "g1", &wiped.name).await;
    // The returning workers discard any WAL that the new primary lacks.
    cluster.start_member(&other.name);
    cluster.start_member(&primary.name);
    wait_until_healthy(&client).await;
    assert_eq!(standbys::primary(&client, "g1").await, wiped.name);
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// The in-sync set of a two-worker group cannot shrink, so the standby is rebuilt while it remains
/// in that set.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_standby_is_rebuilt_when_its_data_is_corrupt() {
    let mut cluster =
        Cluster::start(ClusterOptions::new("corrupt_only_standby").short_intervals().workers(2).replicas(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy_with(&client, 2).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    let primary = standbys::primary(&client, "g1").await;
    let standby = cluster.layout().workers.into_iter().find(|worker| worker.name != primary).unwrap();
    kill_workers(&mut cluster, &[&standby]).await;
    let control_file = standby.data_dir.join("global/pg_control");
    let mut corrupted = std::fs::read(&control_file).unwrap();
    corrupted[64] ^= 0xff;
    std::fs::write(&control_file, &corrupted).unwrap();
    cluster.start_member(&standby.name);
    poll::until("pg_control to be replaced", REBUILD_TIMEOUT, async || match std::fs::read(&control_file) {
        Ok(contents) if contents != corrupted => Ok(()),
        Ok(_) | Err(_) => Err("pg_control is unchanged or unreadable".to_owned()),
    })
    .await;
    wait_until_healthy_with(&client, 2).await;
    write_entries(&client, "c", &mut acknowledged).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster
        .finish(&[&["the data directory appears to be corrupt"][..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat())
        .await;
}
