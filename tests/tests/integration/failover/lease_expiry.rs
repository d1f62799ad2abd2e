//! Verifies that an agent stops its primary when all coordinators are down and its lease expires.
//! The lease is the primary's time-limited permission to run, which the Raft leader renews.
//!
//! One coordinator out of three has no quorum and cannot renew the lease. When the others return,
//! the group resumes with every acknowledged write.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_until_healthy, write_entries};
use cluster_tests::faults::injectors::{coordinator_name, coordinator_pid};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const COORDINATORS: u16 = 3;
/// Allows for the lease to expire and for PostgreSQL to stop.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which the primary must stay stopped. It is longer than an agent needs to reconnect
/// to a restarted coordinator.
const NO_QUORUM_WINDOW: Duration = Duration::from_secs(8);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_stops_until_coordinator_quorum_returns() {
    let options =
        ClusterOptions::new("primary_lease_expiry").short_deadline().workers(3).replicas(3).coordinators(COORDINATORS);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    let name = standbys::primary(&client, "g1").await;
    let primary = cluster.layout().workers.into_iter().find(|worker| worker.name == name).unwrap();
    let pids: Vec<u32> = (1..=COORDINATORS).map(|number| coordinator_pid(&cluster, number)).collect();
    cluster.kill_together(&pids, &[]).await;
    poll::until("the primary to stop", WAIT_TIMEOUT, async || match cluster.postmaster(&primary) {
        None => Ok(()),
        Some(pid) => Err(format!("process {pid} is still running")),
    })
    .await;

    cluster.start_member(&coordinator_name(1));
    poll::until("the coordinator to respond", WAIT_TIMEOUT, async || {
        client.request(Method::GET, "/healthz").try_send().await
    })
    .await;
    let started = poll::try_until("the primary to start", NO_QUORUM_WINDOW, async || {
        cluster.postmaster(&primary).ok_or_else(|| "PostgreSQL is not running".to_owned())
    });
    assert!(started.await.is_err(), "{name} started without a coordinator quorum");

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
    let coordinator_logs = [
        "\"target\":\"openraft::",
        "the coordinator is unreachable",
        "failed to commit a replication state change; will retry",
        r#""code":"no-leader""#,
    ];
    cluster.finish(&[&coordinator_logs[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}
