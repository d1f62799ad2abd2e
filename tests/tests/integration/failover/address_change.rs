//! Verifies that a group recovers with all its data when every worker is killed and restarts at a
//! new address, as when their disks are attached to other machines.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, group, is_healthy, wait_until_healthy, write_entries,
};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

/// Added to every port. Exceeds the number of workers, so that no old port is reused.
const PORT_OFFSET: u16 = 10;
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_recovers_after_all_addresses_change() {
    let mut cluster = Cluster::start(ClusterOptions::new("address_change").workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    let workers = cluster.layout().workers;
    let agents: Vec<u32> = workers.iter().map(|worker| worker.agent_pid).collect();
    let servers: Vec<u32> = workers.iter().filter_map(|worker| cluster.postmaster(worker)).collect();
    assert_eq!(servers.len(), 3);
    cluster.kill_together(&agents, &servers).await;
    poll::until("the workers to be detected as down", TIMEOUT, async || {
        let group = group(&client, "g1").await;
        if is_healthy(&group, 3) { Err(group.to_string()) } else { Ok(()) }
    })
    .await;
    for (number, worker) in (0..).zip(&workers) {
        change_ports(&cluster, worker, number);
        cluster.start_member(&worker.name);
    }
    wait_until_healthy(&client).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    write_entries(&client, "c", &mut acknowledged).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// Rewrites a worker's configuration, so that its agent and PostgreSQL use new ports from the next
/// start. `number` is the worker's zero-based index.
fn change_ports(cluster: &Cluster, worker: &WorkerLayout, number: u16) {
    let path = cluster.dev_dir().join("config").join(format!("{}.toml", worker.name));
    let mut text = std::fs::read_to_string(&path).unwrap();
    let (agent, server) = (cluster.first_port() + 100 + number, cluster.first_port() + 200 + number);
    for (from, to) in [
        (format!("127.0.0.1:{agent}\""), format!("127.0.0.1:{}\"", agent + PORT_OFFSET)),
        (format!("port = {server}"), format!("port = {}", server + PORT_OFFSET)),
    ] {
        assert!(text.contains(&from), "no {from} in {text}");
        text = text.replace(&from, &to);
    }
    std::fs::write(&path, text).unwrap();
}
