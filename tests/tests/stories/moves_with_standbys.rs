//! A shard moves from one group of three to another under writers. Another move is under way when its source's primary dies, and one more
//! when its target's does, and one when its source hands over: they are given up, nothing acknowledged is lost, nothing is left behind, and begun again they succeed.

#![allow(clippy::unwrap_used)]

use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::moves::{GRAPH_PUT_OFF, begin, shard_of, wait_for_phase, wait_held, wait_nothing_left, wait_over};
use cluster_tests::standbys::{PRIMARY_LOSS, holds, primary, whole};
use cluster_tests::traffic::{Asked, Traffic};
use cluster_tests::{Client, Cluster, ClusterOptions, CommandLine};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

const WRITERS: u64 = 2;
const ENOUGH: usize = 30;
const PATIENCE: Duration = Duration::from_secs(90);
/// Held back, so that the copy follows its source and nothing has been verified when a primary dies.
const HELD: &str = "record-catching-up";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_with_standbys() {
    let options = ClusterOptions::new("moves_with_standbys").workers(6).replicas(3);
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    whole(&client).await;
    let writers: Vec<Traffic> = (0..WRITERS).map(|writer| write_always(&client, writer)).collect();
    enough(&writers).await;

    let (shard, from) = shard_of(&client, "c", "moving").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;
    let moved = wait_over(&client, begin(&client, shard, &to).await).await;
    assert_eq!(moved["phase"], "done", "{moved}");
    enough(&writers).await;

    for (round, dies) in [("source", &to), ("target", &from)] {
        let id = begin_held(&cluster, shard, &from).await;
        let primary = primary(&client, dies).await;
        let lost = cluster.layout().workers.into_iter().find(|worker| worker.name == primary).unwrap();
        cluster.kill_worker(&lost).await;
        is_given_up(&cluster, id, round).await;
        enough(&writers).await;
        cluster.start_member(&lost.name);
        whole(&client).await;
        wait_nothing_left(&cluster, &client).await;
    }
    a_copy_that_takes_nothing_holds_no_switchover_up(&cluster, shard, [&to, &from], &writers).await;
    let moved = wait_over(&client, begin(&client, shard, &from).await).await;
    assert_eq!(moved["phase"], "done", "{moved}");
    enough(&writers).await;

    let mut acknowledged = BTreeSet::new();
    for (writer, traffic) in writers.into_iter().enumerate() {
        let asked = traffic.end().await;
        let failed: Vec<&Asked> = asked.iter().filter(|one| !one.succeeded()).collect();
        let unknown = |one: &&Asked| one.outcome == Ok(504) && one.body.contains("write-outcome-unknown");
        assert!(failed.iter().all(unknown), "writer {writer}: {failed:?}");
        acknowledged.extend(asked.iter().filter(|one| one.succeeded()).map(|one| key(writer as u64, one.number)));
    }
    holds(&client, "c", &acknowledged).await;
    wait_nothing_left(&cluster, &client).await;
    let of_moves = [GRAPH_PUT_OFF, "a step of a move could not be recorded; will retry"];
    cluster.finish(&[&of_moves[..], &PRIMARY_LOSS, &WORKER_LOSS].concat()).await;
}

/// As while its indexes are built.
async fn a_copy_that_takes_nothing_holds_no_switchover_up(
    cluster: &Cluster,
    shard: u64,
    [source, target]: [&str; 2],
    writers: &[Traffic],
) {
    let (client, workers) = (cluster.client(), cluster.layout().workers);
    let id = begin_held(cluster, shard, target).await;
    let (old, takes) = (primary(&client, source).await, primary(&client, target).await);
    let takes = workers.iter().find(|worker| worker.name == takes).unwrap();
    let (locking, connection) = tokio_postgres::connect(&takes.dsn, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let lock = format!("set idle_in_transaction_session_timeout = 0; begin; lock table s{shard:04}_g2.c in share mode");
    locking.batch_execute(&lock).await.unwrap();
    enough(writers).await;
    // Of equals a fence without a wish takes the one with the lowest id.
    let standbys = workers.iter().filter(|worker| worker.group == source && worker.name != old);
    let wished = standbys.max_by_key(|worker| worker.id).unwrap();
    CommandLine::new(client.base()).run(&["group", "failover", source, "--to", &wished.name]).await.expect(0);
    drop(locking);
    is_given_up(cluster, id, "switchover").await;
    whole(&client).await;
    wait_nothing_left(cluster, &client).await;
}

async fn begin_held(cluster: &Cluster, shard: u64, to: &str) -> u64 {
    std::fs::write(cluster.pauses().join(HELD), "").unwrap();
    let id = begin(&cluster.client(), shard, to).await;
    wait_held(cluster, HELD, PATIENCE).await;
    id
}

async fn is_given_up(cluster: &Cluster, id: u64, round: &str) {
    let client = cluster.client();
    wait_for_phase(&client, id, &["cancelling"]).await;
    std::fs::remove_file(cluster.pauses().join(HELD)).unwrap();
    let over = wait_over(&client, id).await;
    assert_eq!(over["phase"], "failed", "{round}: {over}");
    assert!(over["error"].as_str().unwrap().contains("got another primary meanwhile"), "{round}: {over}");
    std::fs::remove_file(cluster.pauses().join(format!("{HELD}.reached"))).unwrap();
}

fn key(writer: u64, number: u64) -> String {
    format!("{writer}-{number}")
}

fn write_always(client: &Client, writer: u64) -> Traffic {
    Traffic::begin(client.clone(), move |client, number| {
        let path = format!("/v1/collections/c/namespaces/moving/entries/{}", key(writer, number));
        client
            .request(Method::PUT, &path)
            .header("X-Timeout-Ms", "15000")
            .json(&json!({"vector": [writer + 1, number, 1]}))
    })
}

async fn enough(writers: &[Traffic]) {
    for traffic in writers {
        traffic.wait_for_successes(ENOUGH, PATIENCE).await;
    }
}
