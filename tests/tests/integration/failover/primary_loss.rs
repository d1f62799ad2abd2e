//! Verifies automatic failover in a three-worker group, twice in a row, under concurrent writes.
//!
//! Each round kills the primary's server and agent. A standby must take over with every
//! acknowledged write, and the old primary must return as a standby. Only in-flight writes without
//! an `Idempotency-Key` may fail.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::TestRequest;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_until_healthy};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const WRITERS: u64 = 3;
/// The writer that sends an `Idempotency-Key`.
const IDEMPOTENT_WRITER: u64 = 0;
/// The number of acknowledged writes that each writer needs before and after the kill.
const WRITES_PER_PHASE: usize = 60;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The failover target is 5 s. The test allows twice that for busy machines.
const MAX_GAP_MS: u128 = 10_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_loss_fails_over_without_losing_writes() {
    let options = ClusterOptions::new("primary_loss").workers(3).replicas(3);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;

    let mut acknowledged = BTreeSet::new();
    let mut primaries = Vec::new();
    for round in 0..2 {
        let start_writer = |writer| {
            (
                writer,
                TrafficGenerator::start(cluster.client(), move |client, number| write(client, round, writer, number)),
            )
        };
        let writers: Vec<(u64, TrafficGenerator)> = (0..WRITERS).map(start_writer).collect();
        for (_, traffic) in &writers {
            traffic.wait_for_successes(WRITES_PER_PHASE, WAIT_TIMEOUT).await;
        }
        let primary = standbys::primary(&client, "g1").await;
        let old_primary = cluster.layout().workers.into_iter().find(|worker| worker.name == primary).unwrap();
        if round == 1 {
            // Pause replay, as a DBA might have. The standbys still receive WAL, but cannot finish
            // recovery unless replay is resumed.
            for standby in cluster.layout().workers.iter().filter(|worker| worker.name != primary) {
                // The owner has the same password as on the primary.
                let owner = WorkerLayout { dsn: standby.dsn.clone(), ..old_primary.clone() }.owner_dsn();
                sql::rows(&owner, "select pg_wal_replay_pause()::text").await;
            }
            writers[0].1.wait_for_successes(WRITES_PER_PHASE, WAIT_TIMEOUT).await;
        }
        let killed_at = Instant::now();
        cluster.kill_worker(&old_primary).await;
        for (writer, traffic) in writers {
            traffic.wait_for_successes(WRITES_PER_PHASE, WAIT_TIMEOUT).await;
            let requests = traffic.stop().await;
            assert_only_allowed_failures(writer, &requests);
            let gap_ms = longest_gap_ms(&requests, killed_at);
            println!("round {round}, writer {writer}: {gap_ms} ms without an acknowledged write");
            assert!(gap_ms < MAX_GAP_MS, "round {round}, writer {writer}: {gap_ms} ms");
            let succeeded = requests.iter().filter(|request| request.succeeded());
            acknowledged.extend(succeeded.map(|request| key(round, writer, request.number)));
        }
        assert_ne!(standbys::primary(&client, "g1").await, primary);
        assert_no_lost_writes(&client, "c", &acknowledged).await;
        assert_failover_is_reported(&client, &primary).await;
        cluster.start_member(&old_primary.name);
        wait_until_healthy(&client).await;
        assert_ne!(standbys::primary(&client, "g1").await, old_primary.name);
        assert_no_lost_writes(&client, "c", &acknowledged).await;
        primaries.push(primary);
    }
    assert_ne!(primaries[0], primaries[1]);
    println!("{} acknowledged writes survived two failovers", acknowledged.len());
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// Asserts that the events and the findings name the lost primary, whose size is unknown.
async fn assert_failover_is_reported(client: &TestClient, lost: &str) {
    let new = standbys::primary(client, "g1").await;
    let events = client.get("/v1/admin/events?kind=failover&limit=2").await.expect(200).json();
    assert_eq!(events["events"][0]["detail"], format!("{new} replaced {lost} as the primary of group g1"));
    assert_eq!(events["events"][1]["detail"], format!("group g1 lost its primary {lost}, and a failover started"));

    let findings = client.get("/v1/admin/findings").await.expect(200).text();
    assert!(findings.contains(&format!("worker {lost} of group g1 is down: it was the primary")), "{findings}");

    let workers = client.get("/v1/admin/workers").await.expect(200).json();
    for worker in workers["workers"].as_array().unwrap().iter().filter(|worker| worker["role"] == "standby") {
        assert!(worker["bytes"].is_null() && worker["index_bytes"].is_null(), "{worker}");
        assert_eq!(worker["disk_free_bytes"].is_null(), worker["worker"] == lost, "{worker}");
    }
}

fn key(round: u64, writer: u64, number: u64) -> String {
    format!("{round}-{writer}-{number}")
}

fn write<'a>(client: &'a TestClient, round: u64, writer: u64, number: u64) -> TestRequest<'a> {
    let path = format!("/v1/collections/c/namespaces/n{writer}/entries/{}", key(round, writer, number));
    // The timeout is longer than a failover, even on a busy machine.
    let request = client
        .request(Method::PUT, &path)
        .header("X-Timeout-Ms", "15000")
        .json(&json!({"vector": [writer + 1, number, 1]}));
    match writer {
        IDEMPOTENT_WRITER => request.header("Idempotency-Key", key(round, writer, number)),
        _ => request,
    }
}

/// Asserts that every failure is `write-outcome-unknown`, and that the idempotent writer had none.
fn assert_only_allowed_failures(writer: u64, requests: &[RequestRecord]) {
    let mut failed = requests.iter().filter(|request| !request.succeeded());
    let is_unknown =
        |request: &RequestRecord| request.outcome == Ok(504) && request.body.contains("write-outcome-unknown");
    let may_fail = |request: &RequestRecord| writer != IDEMPOTENT_WRITER && is_unknown(request);
    let unexpected = failed.find(|request| !may_fail(request));
    assert!(unexpected.is_none(), "writer {writer}: {unexpected:?}");
}

/// Returns the longest gap between two acknowledged writes that ends after the kill.
fn longest_gap_ms(requests: &[RequestRecord], killed_at: Instant) -> u128 {
    let ack_times: Vec<Instant> =
        requests.iter().filter(|request| request.succeeded()).map(|request| request.ended_at).collect();
    let gaps = ack_times.windows(2).filter(|pair| pair[1] > killed_at).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default().as_millis()
}
