//! Verifies manual switchovers in a three-worker group under concurrent writes: first to a named
//! standby, then to the only remaining one.
//!
//! No write may fail or be lost, the old primary must become a standby, and invalid requests must
//! be rejected with a reason.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::TestRequest;
use cluster_tests::api::command_line::CommandLine;
use cluster_tests::api::findings;
use cluster_tests::cluster::standbys::{
    assert_no_lost_writes, group, primary, wait_for_in_sync_count, wait_until_healthy,
};
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const WRITERS: u64 = 3;
/// The number of acknowledged writes that each writer needs before and after a switchover.
const WRITES_PER_PHASE: usize = 40;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The warnings that stopped servers, a killed worker and role changes cause.
const EXPECTED_LOGS: [&str; 13] = [
    r#""code":"shard-unavailable""#,
    r#""code":"write-outcome-unknown""#,
    r#""code":"deadline-exceeded""#,
    r#""code":"not-enough-replicas""#,
    "failed to write a batch to a shard",
    "the agent is not responding",
    "PostgreSQL is unavailable",
    "desired state not applied",
    "the agent could not apply the desired state; will retry",
    "failed to count",
    "failed to delete expired rows",
    "failed to maintain the namespace directory",
    "failed to apply the group's replication state",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_fails_no_write_and_loses_none() {
    let options = ClusterOptions::new("manual_switchover").workers(3).replicas(3);
    let mut cluster = Cluster::start(options).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();

    invalid_requests_are_rejected(&client, &atoll).await;

    // Switch over to a named standby.
    let (old, new) = (primary(&client, "g1").await, standby_names(&client).await.remove(1));
    let writers = ConcurrentWriters::start(&cluster, 0).await;
    let started = Instant::now();
    let output = atoll.json(&["group", "failover", "g1", "--to", &new]).await;
    assert_eq!((&output["primary"], &output["phase"]), (&json!(new), &json!("steady")), "{output}");
    writers.finish("to a named standby", started, &mut acknowledged).await;
    wait_until_healthy(&client).await;
    member_status_is_reported(&client, &atoll, &new).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    // Kill one standby, and switch over to the other.
    let killed = cluster.layout().workers.into_iter().find(|worker| worker.name == old).unwrap();
    cluster.kill_worker(&killed).await;
    wait_for_in_sync_count(&client, "g1", 2).await;
    let rejected = atoll.run(&["group", "failover", "g1", "--to", &old]).await.expect(1);
    rejected.expect_stderr(&["is not in sync and may lack acknowledged writes", "atoll group list"]);
    for code in ["group-degraded", "worker-down"] {
        findings::wait_for(&client, code, &[]).await;
    }
    assert_eq!(metric(&client, "atoll_group_in_sync{group=\"g1\"}").await, Some(2.0));
    let writers = ConcurrentWriters::start(&cluster, 1).await;
    let started = Instant::now();
    atoll.run(&["group", "failover", "g1"]).await.expect(0).expect_stdout(&["steady"]);
    writers.finish("to the only remaining standby", started, &mut acknowledged).await;
    let current = primary(&client, "g1").await;
    assert!(current != old && current != new, "unexpected primary {current}");
    cluster.start_member(&old);
    wait_until_healthy(&client).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    assert_no_lost_writes(&client, "c", &acknowledged).await;
    let planned = "atoll_failovers_total{group=\"g1\",kind=\"planned\"}";
    let (planned, lost) = (metric(&client, planned).await, metric(&client, &planned.replace("planned", "lost")).await);
    assert!(
        planned.is_some_and(|planned| planned >= 2.0) && lost.is_none(),
        "failovers: {planned:?} planned, {lost:?} unplanned"
    );
    assert_eq!(metric(&client, "atoll_group_has_primary{group=\"g1\"}").await, Some(1.0));
    println!("{} acknowledged writes survived the switchovers", acknowledged.len());
    cluster.finish(&EXPECTED_LOGS).await;
}

async fn invalid_requests_are_rejected(client: &TestClient, atoll: &CommandLine) {
    let primary = primary(client, "g1").await;
    let run = async |arguments: &[&str], code| atoll.run(arguments).await.expect(code);
    run(&["group", "failover", "g9"], 1).await.expect_stderr(&["there is no group g9"]);
    run(&["group", "failover", "g1", "--to", "w9"], 1)
        .await
        .expect_stderr(&["has no worker w9; its workers are w1, w2, w3"]);
    run(&["group", "failover", "g1", "--to", &primary], 1).await.expect_stderr(&["is already the primary of group g1"]);
    let standby = standby_names(client).await.remove(0);
    let accept = ["group", "accept-loss", "g1", "--survivor", &standby];
    run(&accept, 2).await.expect_stderr(&["pass --yes to accept the data loss"]);
    let confirmed: Vec<&str> = accept.iter().copied().chain(["--yes"]).collect();
    run(&confirmed, 1).await.expect_stderr(&["has every acknowledged write, so nothing needs to be lost", "choose"]);
    let unknown_field = json!({"too": "w2"});
    client.post("/v1/admin/groups/g1/failover", &unknown_field).await.expect_problem(422, "validation-failed");
}

/// Checks that the CLI shows each member's role, and that the CLI and the metrics soon report no
/// replication lag.
async fn member_status_is_reported(client: &TestClient, atoll: &CommandLine, primary: &str) {
    let table = poll::until("replication lag to reach zero", WAIT_TIMEOUT, async || {
        let output = atoll.json(&["group", "list"]).await;
        let group = output["groups"][0].clone();
        let members = group["members"].as_array().unwrap();
        for member in members {
            let role = if member["worker"] == primary { "primary" } else { "standby" };
            assert_eq!(member["role"], role, "{output}");
        }
        let no_lag = members.iter().all(|member| member["lag_bytes"] == 0 && member["lag_seconds"] == 0.0);
        let same_generation = members.iter().all(|member| member["position"]["generation"] == group["generation"]);
        let table = atoll.run(&["group", "list"]).await.expect(0);
        let mut lags = Vec::new();
        for standby in standby_names(client).await {
            let lag = format!("replication_lag_seconds{{group=\"g1\",worker=\"{standby}\"}}");
            lags.push(metric(client, &lag).await);
        }
        // These are separate requests, and WAL may be written between them, so retry until all
        // agree.
        let all_report_no_lag = no_lag && table.stdout.contains("0 B  0.0 s") && lags == [Some(0.0); 2];
        if all_report_no_lag && same_generation && members.len() == 3 {
            Ok(table)
        } else {
            Err(format!("{output} {} {lags:?}", table.stdout))
        }
    })
    .await;
    table.expect_stdout(&["PHASE", "steady", "ROLE", "standby  yes  yes"]);
}

/// Three concurrent writers, each with its own namespace.
struct ConcurrentWriters {
    round: u64,
    traffic: Vec<(u64, TrafficGenerator)>,
}

impl ConcurrentWriters {
    /// Starts the writers and waits until each has made progress.
    async fn start(cluster: &Cluster, round: u64) -> Self {
        let start_writer = |writer| {
            (
                writer,
                TrafficGenerator::start(cluster.client(), move |client, number| write(client, round, writer, number)),
            )
        };
        let traffic: Vec<(u64, TrafficGenerator)> = (0..WRITERS).map(start_writer).collect();
        for (_, writer) in &traffic {
            writer.wait_for_successes(WRITES_PER_PHASE, WAIT_TIMEOUT).await;
        }
        Self { round, traffic }
    }

    /// Waits for more writes, stops the writers, asserts that none failed, and adds their keys to
    /// `acknowledged`.
    async fn finish(self, label: &str, started: Instant, acknowledged: &mut BTreeSet<String>) {
        for (writer, traffic) in self.traffic {
            traffic.wait_for_successes(WRITES_PER_PHASE, WAIT_TIMEOUT).await;
            let requests = traffic.stop().await;
            println!(
                "{label}: writer {writer} went {} ms without an acknowledged write",
                longest_gap_ms(&requests, started)
            );
            let failed: Vec<&RequestRecord> = requests.iter().filter(|request| !request.succeeded()).collect();
            assert!(failed.is_empty(), "{label}: writer {writer} failed despite its long timeout: {failed:?}");
            let succeeded = requests.iter().filter(|request| request.succeeded());
            acknowledged.extend(succeeded.map(|request| key(self.round, writer, request.number)));
        }
    }
}

fn key(round: u64, writer: u64, number: u64) -> String {
    format!("{round}-{writer}-{number}")
}

fn write<'a>(client: &'a TestClient, round: u64, writer: u64, number: u64) -> TestRequest<'a> {
    let path = format!("/v1/collections/c/namespaces/n{writer}/entries/{}", key(round, writer, number));
    client.request(Method::PUT, &path).header("x-timeout-ms", "15000").json(&json!({"vector": [writer + 1, number, 1]}))
}

/// Returns the longest gap between two acknowledged writes that ends after `started`.
fn longest_gap_ms(requests: &[RequestRecord], started: Instant) -> u128 {
    let ack_times: Vec<Instant> =
        requests.iter().filter(|request| request.succeeded()).map(|request| request.ended_at).collect();
    let gaps = ack_times.windows(2).filter(|pair| pair[1] > started).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default().as_millis()
}

async fn standby_names(client: &TestClient) -> Vec<String> {
    let group = group(client, "g1").await;
    let members = group["members"].as_array().unwrap();
    let standbys = members.iter().filter(|member| member["role"] == "standby");
    standbys.map(|member| member["worker"].as_str().unwrap().to_owned()).collect()
}

async fn metric(client: &TestClient, series: &str) -> Option<f64> {
    let text = client.get("/metrics").await.expect(200).text();
    text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}
