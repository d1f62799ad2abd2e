//! Verifies an external group under Patroni, set up as in `docs/how-to/patroni.md`. Clients write
//! throughout, and no acknowledged write may be lost.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::patroni::{MEMBERS, PatroniCluster, PatroniPrograms};
use cluster_tests::cluster::standbys::{self, PRIMARY_LOSS_LOGS};
use cluster_tests::cluster::{moves, sql};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::workload::traffic::{TrafficGenerator, longest_gap};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
/// Pauses a move after its initial copy and its index builds.
const FAILPOINT: &str = "record-catching-up";
const OUTAGE_LOGS: [&str; 2] =
    [r#""code":"shard-unavailable""#, "failed to commit a move step to the catalog; will retry"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Patroni and etcd"]
async fn group_under_patroni_loses_no_write_in_moves_and_failovers() {
    let programs = PatroniPrograms::require();
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("patroni").workers(1).without_cache() };
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    let mut patroni = PatroniCluster::start(&cluster, programs).await;
    let config = patroni.write_agent_config(&cluster);
    let agent_pid = cluster.start_with_config("w2", &config);
    poll::until("the external worker to be up", TIMEOUT, async || {
        let groups = standbys::groups(&client).await;
        let is_up = |group: &Value| group["group"] == "g2" && group["members"][0]["up"] == true;
        if groups.iter().any(is_up) { Ok(()) } else { Err(format!("{groups:?}")) }
    })
    .await;
    let writers = [0, 1].map(|writer| start_writer(&client, writer));
    move_shard(&client, "g2").await;
    wait_for_writes(&writers).await;

    switchover_aborts_a_move(&cluster, &patroni).await;
    wait_for_writes(&writers).await;

    let leader = patroni.wait_until_healthy().await;
    patroni.kill(leader).await;
    assert_ne!(patroni.wait_until_healthy().await, leader);
    wait_for_writes(&writers).await;
    patroni.start_member(leader);
    patroni.wait_until_healthy().await;

    move_shard(&client, "g1").await;
    wait_for_writes(&writers).await;
    let mut acknowledged = BTreeSet::new();
    for (writer, traffic) in (0..).zip(writers) {
        let requests = traffic.stop().await;
        println!("writer {writer}: longest gap between writes {:?}", longest_gap(&requests));
        let (succeeded, failed): (Vec<_>, Vec<_>) = requests.iter().partition(|request| request.succeeded());
        let unexpected = failed.iter().find(|request| !matches!(request.outcome, Ok(503 | 504)));
        assert!(unexpected.is_none(), "{unexpected:?}");
        acknowledged.extend(succeeded.iter().map(|request| key(writer, request.number)));
    }
    standbys::assert_no_lost_writes(&client, "c", &acknowledged).await;

    signal(agent_pid, Signal::TERM);
    cluster.wait_for_clean_exit("w2").await;
    drop(patroni);
    cluster.finish(&[&OUTAGE_LOGS[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

/// The move must fail, and must not leave its marker table on any member.
async fn switchover_aborts_a_move(cluster: &Cluster, patroni: &PatroniCluster) {
    let (client, failpoint) = (cluster.client(), cluster.failpoint_dir().join(FAILPOINT));
    std::fs::write(&failpoint, "").unwrap();
    let id = start_move(&client, "g1").await;
    moves::wait_for_failpoint(cluster, FAILPOINT, TIMEOUT).await;
    patroni.switch_over().await;
    moves::wait_for_phase(&client, id, &["cancelling", "failed"]).await;
    std::fs::remove_file(failpoint).unwrap();
    let aborted = moves::wait_until_finished(&client, id).await;
    assert!(aborted["error"].as_str().unwrap().contains("changed during the move"), "{aborted}");

    let move_tables = "select relname from pg_class where relname ~ '^move_[0-9]'";
    for member in MEMBERS {
        let dsn = patroni.dsn(member, "atoll");
        poll::until("the move's tables to be dropped", TIMEOUT, async || {
            let tables = sql::try_rows(&dsn, move_tables).await?;
            if tables.is_empty() { Ok(()) } else { Err(format!("member {member}: {tables:?}")) }
        })
        .await;
    }
}

/// Starts moving the only shard. Retries while the previous move is being cleaned up.
async fn start_move(client: &TestClient, to: &str) -> u64 {
    poll::until("the move to start", TIMEOUT, async || {
        let response = client.post("/v1/admin/moves", &json!({"shard": 0, "to": to})).await;
        if response.status == 200 { Ok(response.json()["id"].as_u64().unwrap()) } else { Err(response.text()) }
    })
    .await
}

async fn move_shard(client: &TestClient, to: &str) {
    let moved = moves::wait_until_finished(client, start_move(client, to).await).await;
    assert_eq!(moved["phase"], "done", "{moved}");
}

fn key(writer: u64, number: u64) -> String {
    format!("{writer}-{number}")
}

fn start_writer(client: &TestClient, writer: u64) -> TrafficGenerator {
    let client = client.clone();
    TrafficGenerator::start_with(move |number| {
        let client = client.clone();
        async move {
            let path = format!("/v1/collections/c/namespaces/n/entries/{}", key(writer, number));
            let response = client.request(Method::PUT, &path).json(&json!({"vector": [1, number]})).try_send().await?;
            if response.status == 503 {
                // Without a pause, rejected writes would take the CPU that the failover needs.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Ok::<_, String>(response)
        }
    })
}

async fn wait_for_writes(writers: &[TrafficGenerator]) {
    for writer in writers {
        writer.wait_for_successes(30, TIMEOUT).await;
    }
}
