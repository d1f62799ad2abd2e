//! Verifies the lease, a primary's time-limited permission to run. The Raft leader renews it, and so
//! do the primary's standbys.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_until_healthy, write_entries};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::faults::injectors::{coordinator_name, coordinator_pid, kill_workers};
use cluster_tests::support::poll;
use cluster_tests::support::processes::{signal, signal_tree};
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const COORDINATORS: u16 = 3;
/// Allows for the lease to expire and for PostgreSQL to stop.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which the primary must stay stopped. It is longer than an agent needs to reconnect
/// to a restarted coordinator.
const NO_QUORUM_WINDOW: Duration = Duration::from_secs(8);
/// A `failover.timeout_ms` with a lease of 10 s, at which a busy machine causes no failover.
const LONG_TIMEOUT_MS: &str = "12000";
/// Longer than the lease and the failure thresholds at `LONG_TIMEOUT_MS`.
const COORDINATOR_PAUSE: Duration = Duration::from_secs(14);
/// Longer than the failure thresholds at the default timeout, but tolerated at `LONG_TIMEOUT_MS`.
const PRIMARY_PAUSE: Duration = Duration::from_millis(3_200);
const COORDINATOR_LOSS_LOGS: [&str; 6] = [
    r#""message":"not registered""#,
    "may still write to the missing workers",
    "\"target\":\"openraft::",
    "the coordinator is unreachable",
    "failed to commit a replication state change; will retry",
    r#""code":"no-leader""#,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pauses_of_the_coordinator_and_the_primary_cause_no_failover() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("lease_pauses") }.workers(3).replicas(3);
    let cluster = Cluster::start(options.env("ATOLL__FAILOVER__TIMEOUT_MS", LONG_TIMEOUT_MS)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3, "durability": "ephemeral"})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;
    let (primary, standbys) = members(&cluster).await;
    let postmaster = cluster.postmaster(&primary).unwrap();
    let generation = standbys::group(&client, "g1").await["generation"].as_u64().unwrap();

    let coordinator = coordinator_pid(&cluster, 1);
    signal(coordinator, Signal::STOP);
    tokio::time::sleep(COORDINATOR_PAUSE).await;
    signal(coordinator, Signal::CONT);
    wait_until_healthy(&client).await;
    assert_eq!(cluster.postmaster(&primary), Some(postmaster), "the primary was stopped");

    assert_eq!(sql::rows(&standbys[0].socket_dsn(), "show wal_receiver_timeout").await, ["4s"]);
    signal(primary.agent_pid, Signal::STOP);
    signal_tree(postmaster, Signal::STOP);
    tokio::time::sleep(PRIMARY_PAUSE).await;
    signal_tree(postmaster, Signal::CONT);
    signal(primary.agent_pid, Signal::CONT);
    wait_until_healthy(&client).await;

    write_entries(&client, "c", &mut acknowledged).await;
    assert_eq!(standbys::group(&client, "g1").await["generation"], generation);
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&[&COORDINATOR_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_without_a_leader_runs_until_its_standbys_are_lost_too() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("primary_lease_expiry") };
    let options = options.workers(3).replicas(3).coordinators(COORDINATORS);
    let mut cluster = Cluster::start(options.env("ATOLL__FAILOVER__TIMEOUT_MS", "6000")).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;
    let (primary, standbys) = members(&cluster).await;

    // One coordinator of 3 has no quorum and cannot renew the lease. One standby can.
    let pids: Vec<u32> = (2..=COORDINATORS).map(|number| coordinator_pid(&cluster, number)).collect();
    cluster.kill_together(&pids, &[]).await;
    kill_workers(&mut cluster, &[&standbys[0]]).await;
    findings::wait_for(&client, "no-leader", &[]).await;
    let stopped = poll::try_until("the primary to stop", NO_QUORUM_WINDOW, async || is_stopped(&cluster, &primary));
    assert!(stopped.await.is_err(), "the primary stopped although a standby was streaming");
    write_entries(&client, "c", &mut acknowledged).await;

    // A frozen standby keeps its connection open, but no longer replies.
    let standby_postmaster = cluster.postmaster(&standbys[1]).unwrap();
    signal_tree(standby_postmaster, Signal::STOP);
    poll::until("the primary to stop", 2 * WAIT_TIMEOUT, async || is_stopped(&cluster, &primary)).await;
    signal_tree(standby_postmaster, Signal::CONT);
    cluster.start_member(&standbys[0].name);
    let started = poll::try_until("the primary to start", NO_QUORUM_WINDOW, async || {
        cluster.postmaster(&primary).ok_or_else(|| "PostgreSQL is not running".to_owned())
    });
    assert!(started.await.is_err(), "{} started without a coordinator quorum", primary.name);

    for number in 2..=COORDINATORS {
        cluster.start_member(&coordinator_name(number));
    }
    for number in 1..=COORDINATORS {
        cluster.wait_until_ready(number).await;
    }
    wait_until_healthy(&client).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    write_entries(&client, "c", &mut acknowledged).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    assert_accept_loss_waits_for_coordinators(&mut cluster).await;
    cluster.finish(&[&COORDINATOR_LOSS_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

/// Removes the primary, a standby and a follower from the leader's sight. Behind a partition, those 3
/// would still acknowledge writes.
async fn assert_accept_loss_waits_for_coordinators(cluster: &mut Cluster) {
    let (primary, standbys) = members(cluster).await;
    let leader = cluster.leader().await;
    cluster.kill(coordinator_pid(cluster, leader % COORDINATORS + 1)).await;
    kill_workers(cluster, &[&primary, &standbys[0]]).await;
    let client = cluster.client_for(leader);
    findings::wait_for(&client, "coordinator-down", &[]).await;

    poll::until("accept-loss to name the coordinator", WAIT_TIMEOUT, async || {
        let request = client.request(Method::POST, "/v1/admin/groups/g1/accept-loss");
        let response = request.json(&json!({"survivor": standbys[1].name})).try_send().await?;
        assert_ne!(response.status, 200, "the loss was accepted");
        if response.text().contains("atoll coordinator remove") { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// Returns the group's primary and its standbys.
async fn members(cluster: &Cluster) -> (WorkerLayout, Vec<WorkerLayout>) {
    let name = standbys::primary(&cluster.client(), "g1").await;
    let mut workers = cluster.layout().workers;
    let primary = workers.remove(workers.iter().position(|worker| worker.name == name).unwrap());
    (primary, workers)
}

fn is_stopped(cluster: &Cluster, worker: &WorkerLayout) -> Result<(), String> {
    cluster.postmaster(worker).map_or(Ok(()), |pid| Err(format!("process {pid} is still running")))
}
