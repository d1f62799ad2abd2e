//! Verifies failover when the primary's disk fills up and PostgreSQL crashes because it cannot
//! write WAL. Writes continue on the new primary and no acknowledged write is lost. Once space is
//! freed, the old primary rejoins as a standby automatically.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::TestRequest;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::small_disk::{BALLAST_RELEASED_LOG, INDEX_STORAGE_LOGS, SmallDisk};
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, assert_no_lost_writes, wait_until_healthy};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const WRITERS: u64 = 3;
const WRITES_PER_STEP: usize = 40;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Enough space for a server and for a base backup that replaces it.
const DISK_MB: u32 = 700;
/// Uses more WAL segments than the server has preallocated. The old primary's WAL then ends with a partial
/// record, far beyond the new primary's position.
const WRITE_WAL_SQL: &str = "select pg_logical_emit_message(true, '', repeat('x', 160 * 1024 * 1024))";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root to mount a disk"]
async fn group_fails_over_when_the_primary_disk_is_full() {
    let disk = SmallDisk::mount(DISK_MB);
    let mut cluster =
        Cluster::start(ClusterOptions::new("full_primary_disk").short_deadline().workers(3).replicas(3)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let worker = cluster.layout().workers.into_iter().next().unwrap();
    cluster.kill_worker(&worker).await;
    disk.move_directory(&cluster.dev_dir().join(&worker.name));
    cluster.start_member(&worker.name);
    wait_until_healthy(&client).await;
    switch_over_to(&client, &worker.name).await;

    let start_writer = |writer| {
        (writer, TrafficGenerator::start(cluster.client(), move |client, number| write_request(client, writer, number)))
    };
    let writers: Vec<(u64, TrafficGenerator)> = (0..WRITERS).map(start_writer).collect();
    for (_, traffic) in &writers {
        traffic.wait_for_successes(WRITES_PER_STEP, TIMEOUT).await;
    }
    let filler = disk.fill();
    let written = sql::try_rows(&worker.owner_dsn(), WRITE_WAL_SQL).await;
    assert!(written.is_err(), "the server wrote new WAL segments on a full disk");
    poll::until("a new primary", TIMEOUT, async || {
        let group = standbys::group(&client, "g1").await;
        let has_failed_over = group["primary"] != worker.name.as_str() && group["phase"] == "steady";
        if has_failed_over { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    let mut acknowledged = BTreeSet::new();
    for (writer, traffic) in writers {
        traffic.wait_for_successes(WRITES_PER_STEP, TIMEOUT).await;
        let requests = traffic.stop().await;
        let unexpected = requests.iter().find(|request| !request.succeeded() && !is_expected_failure(request));
        assert!(unexpected.is_none(), "writer {writer}: {unexpected:?}");
        acknowledged
            .extend(requests.iter().filter(|request| request.succeeded()).map(|request| key(writer, request.number)));
    }
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    std::fs::remove_file(filler).unwrap();
    wait_until_healthy(&client).await;
    switch_over_to(&client, &worker.name).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    println!("{} acknowledged writes survived a full disk", acknowledged.len());
    // A switchover may be requested before all standbys are reported as in sync.
    let full_disk_log_lines =
        ["No space left on device", r#""code":"not-enough-replicas""#, r#""code":"disk-full""#, BALLAST_RELEASED_LOG];
    let expected_logs = [&full_disk_log_lines[..], &INDEX_STORAGE_LOGS, &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat();
    cluster.finish(&expected_logs).await;
}

async fn switch_over_to(client: &TestClient, worker: &str) {
    poll::until("the worker to become the primary", TIMEOUT, async || {
        let group = standbys::group(client, "g1").await;
        if group["phase"] != "steady" {
            return Err(group.to_string());
        }
        if group["primary"] == worker {
            return Ok(());
        }
        let response = client.post("/v1/admin/groups/g1/failover", &json!({"to": worker})).await;
        Err(format!("{group}: {}", response.text()))
    })
    .await;
    wait_until_healthy(client).await;
}

fn key(writer: u64, number: u64) -> String {
    format!("{writer}-{number}")
}

fn write_request(client: &TestClient, writer: u64, number: u64) -> TestRequest<'_> {
    let path = format!("/v1/collections/c/namespaces/n{writer}/entries/{}", key(writer, number));
    let request = client.request(Method::PUT, &path).header("x-timeout-ms", "15000");
    request.json(&json!({"vector": [writer + 1, number, 1]}))
}

/// Writes are rejected while the primary is below its disk reserve, and are in doubt when it crashes.
fn is_expected_failure(request: &RequestRecord) -> bool {
    request.outcome == Ok(507) || (request.outcome == Ok(504) && request.body.contains("write-outcome-unknown"))
}
