//! Verifies a graceful rolling restart of all workers and coordinators, and a rolling upgrade.
//!
//! Clients keep writing, searching and reading through a simulated load balancer. No request with a
//! long enough timeout may fail, and no acknowledged write may be lost.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::{TestClient, TestRequest};
use cluster_tests::api::findings;
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, assert_no_lost_writes, primary, wait_until_healthy};
use cluster_tests::faults::injectors::{agent_pid, coordinator_name, coordinator_pid, restart_member};
use cluster_tests::support::poll;
use cluster_tests::workload::load_balancer::LoadBalancer;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator, longest_gap};
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const COORDINATORS: u16 = 3;
const WRITERS: u64 = 3;
/// The request timeout, which is longer than a switchover.
const REQUEST_TIMEOUT_MS: &str = "15000";
/// Gives the load balancer time to notice that a coordinator is shutting down.
const SHUTDOWN_DELAY_MS: &str = "2000";
/// The number of requests that each client must complete between two restarts.
const REQUESTS_PER_PHASE: usize = 20;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The warnings that restarting processes cause.
const EXPECTED_LOGS: [&str; 6] = [
    "\"target\":\"openraft::",
    "the agent is not responding",
    "PostgreSQL is unavailable",
    "desired state not applied",
    "the agent could not apply the desired state; will retry",
    "the coordinator is unreachable",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_restart_fails_no_request_and_loses_no_write() {
    run_under_load("rolling_restart", async |cluster, clients| {
        restart_workers(cluster, clients).await;
        restart_coordinators(cluster, clients).await;
    })
    .await;
}

/// `tests/build-next-release` creates the other build, which has a migration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "uses a second build; .ci/full runs it"]
async fn rolling_upgrade_and_rollback_fail_no_request_and_lose_no_write() {
    let next_release = std::env::var_os("ATOLL_TEST_NEXT_RELEASE").expect("ATOLL_TEST_NEXT_RELEASE is a directory");

    run_under_load("rolling_upgrade", async |cluster, clients| {
        cluster.use_binaries(Some(next_release.into()));
        restart_workers(cluster, clients).await;
        findings::wait_for(&cluster.client(), "mixed-versions", &["on coordinator 1", "-next on worker"]).await;
        restart_coordinators(cluster, clients).await;
        wait_for_release(cluster, concat!(env!("CARGO_PKG_VERSION"), "-next")).await;

        let primary = primary(&cluster.client(), "g1").await;
        let primary = cluster.layout().workers.into_iter().find(|worker| worker.name == primary).unwrap();
        assert_eq!(sql::rows(&primary.socket_dsn(), "select added from atoll.applied").await, ["1"]);

        cluster.use_binaries(None);
        restart_coordinators(cluster, clients).await;
        restart_workers(cluster, clients).await;
        wait_for_release(cluster, env!("CARGO_PKG_VERSION")).await;
    })
    .await;
}

/// Runs `restart` while clients send requests, and checks that none has failed and no write is lost.
async fn run_under_load(
    test_name: &'static str,
    restart: impl AsyncFnOnce(&mut Cluster, &[(String, TrafficGenerator)]),
) {
    let options = ClusterOptions::new(test_name).coordinators(COORDINATORS).workers(3).replicas(3);
    let mut cluster = Cluster::start(options.env("ATOLL__SERVER__SHUTDOWN_DELAY_MS", SHUTDOWN_DELAY_MS)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    for number in 1..=COORDINATORS {
        cluster.client_for(number).wait_until_active("c").await;
    }
    wait_until_healthy(&client).await;

    let balancer = Arc::new(LoadBalancer::new(&cluster, COORDINATORS));
    let mut clients: Vec<(String, TrafficGenerator)> = Vec::new();
    for writer in 0..WRITERS {
        let traffic = start_traffic(&balancer, move |client, number| write(client, writer, number));
        clients.push((format!("writer {writer}"), traffic));
    }
    clients.push(("primary searcher".to_owned(), start_traffic(&balancer, |client, _| search(client, "primary"))));
    clients.push(("eventual searcher".to_owned(), start_traffic(&balancer, |client, _| search(client, "eventual"))));
    clients.push(("reader".to_owned(), start_traffic(&balancer, |client, _| read(client))));
    wait_for_progress(&clients).await;

    restart(&mut cluster, &clients).await;

    let mut acknowledged = BTreeSet::new();
    for (index, (label, traffic)) in clients.into_iter().enumerate() {
        let requests = traffic.stop().await;
        let failed: Vec<&RequestRecord> = requests.iter().filter(|request| !request.succeeded()).collect();
        assert!(failed.is_empty(), "{label}: {} of {} failed: {failed:?}", failed.len(), requests.len());
        println!(
            "{label}: {} requests, none failed, longest gap {} ms",
            requests.len(),
            longest_gap(&requests).as_millis()
        );
        if (index as u64) < WRITERS {
            acknowledged.extend(requests.iter().map(|request| key(index as u64, request.number)));
        }
    }
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    println!("{} acknowledged writes survived the restarts", acknowledged.len());
    let expected: Vec<&str> = EXPECTED_LOGS.into_iter().chain(PRIMARY_LOSS_LOGS).collect();
    cluster.finish(&expected).await;
}

async fn restart_workers(cluster: &mut Cluster, clients: &[(String, TrafficGenerator)]) {
    let client = cluster.client();
    let mut restarted_primary = false;

    for worker in cluster.layout().workers {
        restarted_primary |= primary(&client, "g1").await == worker.name;
        let pid = agent_pid(cluster, &worker);
        restart_member(cluster, &worker.name, pid).await;
        wait_until_healthy(&client).await;
        wait_for_progress(clients).await;
    }

    assert!(restarted_primary, "no worker was restarted while it was the primary");
}

async fn restart_coordinators(cluster: &mut Cluster, clients: &[(String, TrafficGenerator)]) {
    for number in 1..=COORDINATORS {
        let pid = coordinator_pid(cluster, number);
        restart_member(cluster, &coordinator_name(number), pid).await;
        cluster.wait_until_ready(number).await;
        wait_until_healthy(&cluster.client()).await;
        wait_for_progress(clients).await;
    }
}

/// Waits until every member reports this release.
async fn wait_for_release(cluster: &Cluster, release: &str) {
    let client = cluster.client();

    for (path, list) in [("/v1/admin/cluster", "coordinators"), ("/v1/admin/workers", "workers")] {
        poll::until("all members to report the release", WAIT_TIMEOUT, async || {
            let members = client.get(path).await.expect(200).json()[list].clone();
            let is_done = members.as_array().unwrap().iter().all(|member| member["version"] == release);
            if is_done { Ok(()) } else { Err(members.to_string()) }
        })
        .await;
    }
}

fn start_traffic<F>(balancer: &Arc<LoadBalancer>, build_request: F) -> TrafficGenerator
where
    F: for<'a> Fn(&'a TestClient, u64) -> TestRequest<'a> + Copy + Send + Sync + 'static,
{
    let balancer = Arc::clone(balancer);
    TrafficGenerator::start_with(move |number| {
        let balancer = Arc::clone(&balancer);
        async move { balancer.send(|client| build_request(client, number).header("x-timeout-ms", REQUEST_TIMEOUT_MS)).await }
    })
}

async fn wait_for_progress(clients: &[(String, TrafficGenerator)]) {
    for (_, traffic) in clients {
        traffic.wait_for_successes(REQUESTS_PER_PHASE, WAIT_TIMEOUT).await;
    }
}

fn key(writer: u64, number: u64) -> String {
    format!("{writer}-{number}")
}

fn write(client: &TestClient, writer: u64, number: u64) -> TestRequest<'_> {
    let path = format!("/v1/collections/c/namespaces/n{writer}/entries/{}", key(writer, number));
    // Without an idempotency key, a write that is in flight when the primary stops could have an
    // unknown outcome.
    let request = client.request(Method::PUT, &path).header("idempotency-key", key(writer, number));
    request.json(&json!({"vector": [writer + 1, number, 1]}))
}

fn search<'a>(client: &'a TestClient, consistency: &str) -> TestRequest<'a> {
    let body = json!({"vector": [1, 2, 3], "k": 5, "all": true, "consistency": consistency, "cache": "bypass"});
    client.request(Method::POST, "/v1/collections/c/search").json(&body)
}

fn read(client: &TestClient) -> TestRequest<'_> {
    let body = json!({"ids": [{"namespace": "n0", "key": key(0, 0)}]});
    client.request(Method::POST, "/v1/collections/c/entries/get").json(&body)
}
