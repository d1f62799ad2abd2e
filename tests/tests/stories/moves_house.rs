//! All workers of a group are lost, and come back at other addresses, as when their disks are attached to other machines. They say where they
//! are, and the group goes on with all that it had.

#![allow(clippy::unwrap_used)]

use cluster_tests::layout::WorkerPlace;
use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::standbys::{PRIMARY_LOSS, group, holds, is_whole, whole, write};
use cluster_tests::{Cluster, ClusterOptions, poll};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

/// How far each port is from the one before: farther than there are workers.
const AWAY: u16 = 10;
const PATIENCE: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_house() {
    let mut cluster = Cluster::start(ClusterOptions::new("moves_house").workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    whole(&client).await;
    let mut acknowledged = BTreeSet::new();
    write(&client, "c", &mut acknowledged).await;

    let workers = cluster.layout().workers;
    let agents: Vec<u32> = workers.iter().map(|worker| worker.agent_pid).collect();
    let servers: Vec<u32> = workers.iter().filter_map(|worker| cluster.postmaster(worker)).collect();
    assert_eq!(servers.len(), 3);
    cluster.kill_together(&agents, &servers).await;
    poll::until("them to be missed", PATIENCE, async || {
        let group = group(&client, "g1").await;
        if is_whole(&group, 3) { Err(group.to_string()) } else { Ok(()) }
    })
    .await;
    for (number, worker) in (0..).zip(&workers) {
        change_ports(&cluster, worker, number);
        cluster.start_member(&worker.name);
    }
    whole(&client).await;
    holds(&client, "c", &acknowledged).await;
    write(&client, "c", &mut acknowledged).await;
    holds(&client, "c", &acknowledged).await;
    cluster.finish(&[&PRIMARY_LOSS[..], &WORKER_LOSS].concat()).await;
}

/// From its next start on a worker, counted from 0, and its server listen elsewhere.
fn change_ports(cluster: &Cluster, worker: &WorkerPlace, number: u16) {
    let path = cluster.folder().join("config").join(format!("{}.toml", worker.name));
    let mut text = std::fs::read_to_string(&path).unwrap();
    let (agent, server) = (cluster.first_port() + 100 + number, cluster.first_port() + 200 + number);
    for (from, to) in [
        (format!("127.0.0.1:{agent}\""), format!("127.0.0.1:{}\"", agent + AWAY)),
        (format!("port = {server}"), format!("port = {}", server + AWAY)),
    ] {
        assert!(text.contains(&from), "no {from} in {text}");
        text = text.replace(&from, &to);
    }
    std::fs::write(&path, text).unwrap();
}
