//! Verifies moves between groups of three replicas while clients write. A move is aborted if the
//! source's primary dies, the target's primary dies, or the source switches over. No acknowledged
//! write is lost, nothing is left behind, and a new move succeeds.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{
    shard_of, start, wait_for_cleanup, wait_for_failpoint, wait_for_phase, wait_until_finished,
};
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, assert_no_lost_writes, primary, wait_until_healthy};
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const WRITERS: u64 = 2;
const WRITES_PER_STEP: usize = 30;
const TIMEOUT: Duration = Duration::from_secs(90);
/// Pauses a move after its index builds, when nothing has been verified yet.
const FAILPOINT: &str = "record-catching-up";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_is_aborted_when_either_primary_changes() {
    let options = ClusterOptions::new("failover_during_move").workers(6).replicas(3);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let writers: Vec<TrafficGenerator> = (0..WRITERS).map(|writer| start_writer(&client, writer)).collect();
    wait_for_writes(&writers).await;

    let (shard, from) = shard_of(&client, "c", "moving").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;
    let moved = wait_until_finished(&client, start(&client, shard, &to).await).await;
    assert_eq!(moved["phase"], "done", "{moved}");
    wait_for_writes(&writers).await;

    for (scenario, failing_group) in [("source", &to), ("target", &from)] {
        let id = start_paused_move(&cluster, shard, &from).await;
        let primary = primary(&client, failing_group).await;
        let lost = cluster.layout().workers.into_iter().find(|worker| worker.name == primary).unwrap();
        cluster.kill_worker(&lost).await;
        wait_for_phase(&client, id, &["cancelling"]).await;
        resume_move(&cluster);
        assert_move_aborted(&cluster, id, scenario).await;
        wait_for_writes(&writers).await;
        cluster.start_member(&lost.name);
        wait_until_healthy(&client).await;
        wait_for_cleanup(&cluster, &client).await;
    }
    blocked_catch_up_does_not_delay_a_switchover(&cluster, shard, [&to, &from], &writers).await;
    let moved = wait_until_finished(&client, start(&client, shard, &from).await).await;
    assert_eq!(moved["phase"], "done", "{moved}");
    wait_for_writes(&writers).await;

    let mut acknowledged = BTreeSet::new();
    for (writer, traffic) in writers.into_iter().enumerate() {
        let requests = traffic.stop().await;
        let failed: Vec<&RequestRecord> = requests.iter().filter(|request| !request.succeeded()).collect();
        let is_unknown_outcome =
            |request: &&RequestRecord| request.outcome == Ok(504) && request.body.contains("write-outcome-unknown");
        assert!(failed.iter().all(is_unknown_outcome), "writer {writer}: {failed:?}");
        acknowledged.extend(
            requests.iter().filter(|request| request.succeeded()).map(|request| key(writer as u64, request.number)),
        );
    }
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    wait_for_cleanup(&cluster, &client).await;
    let move_log_lines = ["failed to commit a move step to the catalog; will retry"];
    cluster.finish(&[&move_log_lines[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

/// Blocks the target's catch-up with a table lock, while it holds a snapshot on the source. The source
/// must still be able to switch over.
async fn blocked_catch_up_does_not_delay_a_switchover(
    cluster: &Cluster,
    shard: u64,
    [source, target]: [&str; 2],
    writers: &[TrafficGenerator],
) {
    let (client, workers) = (cluster.client(), cluster.layout().workers);
    let id = start_paused_move(cluster, shard, target).await;
    let (source_primary, target_primary) = (primary(&client, source).await, primary(&client, target).await);
    let target_primary = workers.iter().find(|worker| worker.name == target_primary).unwrap();
    let (locker, connection) = tokio_postgres::connect(&target_primary.dsn, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let lock = format!("set idle_in_transaction_session_timeout = 0; begin; lock table s{shard:04}_g2.c in share mode");
    locker.batch_execute(&lock).await.unwrap();
    wait_for_writes(writers).await;

    resume_move(cluster);
    let waiters = format!("select from pg_locks where not granted and relation = 's{shard:04}_g2.c'::regclass");
    poll::until("the catch-up to wait for the lock", TIMEOUT, async || {
        locker.query(&waiters, &[]).await.unwrap().pop().ok_or_else(|| "no session waits".to_owned())
    })
    .await;

    // Choose the highest ID. Without a preferred standby, a failover breaks ties by the lowest ID.
    let standbys = workers.iter().filter(|worker| worker.group == source && worker.name != source_primary);
    let preferred = standbys.max_by_key(|worker| worker.id).unwrap();
    CommandLine::new(client.base_url()).run(&["group", "failover", source, "--to", &preferred.name]).await.expect(0);
    drop(locker);
    assert_move_aborted(cluster, id, "switchover").await;
    wait_until_healthy(&client).await;
    wait_for_cleanup(cluster, &client).await;
}

async fn start_paused_move(cluster: &Cluster, shard: u64, to: &str) -> u64 {
    std::fs::write(cluster.failpoint_dir().join(FAILPOINT), "").unwrap();
    let id = start(&cluster.client(), shard, to).await;
    wait_for_failpoint(cluster, FAILPOINT, TIMEOUT).await;
    id
}

fn resume_move(cluster: &Cluster) {
    std::fs::remove_file(cluster.failpoint_dir().join(FAILPOINT)).unwrap();
}

async fn assert_move_aborted(cluster: &Cluster, id: u64, scenario: &str) {
    let finished = wait_until_finished(&cluster.client(), id).await;
    assert_eq!(finished["phase"], "failed", "{scenario}: {finished}");
    assert!(finished["error"].as_str().unwrap().contains("changed during the move"), "{scenario}: {finished}");
    std::fs::remove_file(cluster.failpoint_dir().join(format!("{FAILPOINT}.reached"))).unwrap();
}

fn key(writer: u64, number: u64) -> String {
    format!("{writer}-{number}")
}

fn start_writer(client: &TestClient, writer: u64) -> TrafficGenerator {
    TrafficGenerator::start(client.clone(), move |client, number| {
        let path = format!("/v1/collections/c/namespaces/moving/entries/{}", key(writer, number));
        client
            .request(Method::PUT, &path)
            .header("X-Timeout-Ms", "15000")
            .json(&json!({"vector": [writer + 1, number, 1]}))
    })
}

async fn wait_for_writes(writers: &[TrafficGenerator]) {
    for traffic in writers {
        traffic.wait_for_successes(WRITES_PER_STEP, TIMEOUT).await;
    }
}
