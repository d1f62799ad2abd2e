//! Stalls the disk flushes of a worker or a coordinator, whose processes keep responding.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_until_healthy, write_entries};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::faults::injectors::{StalledDisk, coordinator_pid};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const STALL_LOGS: [&str; 4] = [
    "cannot flush its WAL",
    "a statement could not be cancelled in time",
    "PostgreSQL has not stopped yet",
    r#""code":"shard-unavailable""#,
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace"]
async fn primary_with_a_stalled_disk_is_replaced() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("stalled_primary") }.workers(3).replicas(3);
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;
    let name = standbys::primary(&client, "g1").await;
    let primary = cluster.layout().workers.into_iter().find(|worker| worker.name == name).unwrap();

    let stall = StalledDisk::inject(cluster.postmaster(&primary).unwrap()).await;
    poll::until("a write to succeed", TIMEOUT, async || try_write(&client).await).await;
    assert_ne!(standbys::primary(&client, "g1").await, name);
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    drop(stall);
    wait_until_healthy(&client).await;
    write_entries(&client, "c", &mut acknowledged).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster.finish(&[&STALL_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace"]
async fn stalled_disk_without_standbys_is_a_finding() {
    let cluster =
        Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("stalled_worker") }.workers(1)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let worker = cluster.layout().workers.remove(0);
    let dsn = worker.owner_dsn();

    // An idle server commits only the indexes' marker, once a minute.
    let next_xid = async || sql::rows(&dsn, "select pg_snapshot_xmax(pg_current_snapshot())").await;
    poll::until("the server to stay idle", TIMEOUT, async || {
        let before = next_xid().await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        if next_xid().await == before { Ok(()) } else { Err("a transaction has committed".to_owned()) }
    })
    .await;

    let stall = StalledDisk::inject(cluster.postmaster(&worker).unwrap()).await;
    assert!(try_write(&client).await.is_err());
    findings::wait_for(&client, "disk-stalled", &["worker w1"]).await;

    drop(stall);
    findings::wait_for_none(&client).await;
    poll::until("a write to succeed", TIMEOUT, async || try_write(&client).await).await;
    cluster.finish(&[&STALL_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace"]
async fn leader_with_a_stalled_disk_is_named_and_replaced() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("stalled_leader") }.workers(1).coordinators(3);
    let cluster = Cluster::start(options).await;
    let leader = cluster.leader().await;
    let subject = format!("coordinator {} ", cluster.layout().coordinators[usize::from(leader) - 1].id);
    let stalled = cluster.client_for(leader);
    let healthy = cluster.client_for(leader % 3 + 1);

    let stall = StalledDisk::inject(coordinator_pid(&cluster, leader)).await;
    findings::wait_for(&healthy, "disk-stalled", &[&subject]).await;
    findings::wait_for(&stalled, "disk-stalled", &[&subject]).await;
    assert!(stalled.get("/readyz").await.expect(503).text().contains("disk is stalled"));

    poll::until("the catalog to change", TIMEOUT, async || {
        let response = healthy.put("/v1/collections/c", &json!({"dimensions": 3})).await;
        if response.status < 300 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    poll::until("a write to succeed", TIMEOUT, async || try_write(&healthy).await).await;

    drop(stall);
    findings::wait_for_none(&stalled).await;
    poll::until("the old leader to catch up", TIMEOUT, async || try_write(&stalled).await).await;
    let election_logs = ["\"target\":\"openraft::", r#""code":"no-leader""#];
    cluster.finish(&[&election_logs[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

async fn try_write(client: &TestClient) -> Result<(), String> {
    let request = client.request(Method::PUT, "/v1/collections/c/namespaces/other/entries/k");
    let response = request.header("X-Timeout-Ms", "2000").json(&json!({"vector": [1, 2, 3]})).try_send().await?;
    if response.status < 300 { Ok(()) } else { Err(response.text()) }
}
