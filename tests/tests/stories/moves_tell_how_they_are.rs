//! What is told of a move that does not go smoothly: its lag while indexes are built, the pause of a cut-over that was given up, and why
//! the old copy stays when the move is over.

#![allow(clippy::unwrap_used)]

use cluster_tests::moves::{begin, shard_of, wait_for_phase, wait_held, wait_nothing_left, wait_over};
use cluster_tests::standbys::{holds, write};
use cluster_tests::{Client, Cluster, ClusterOptions, poll, sql};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_tell_how_they_are() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("moves_tell_how_they_are").short_intervals() };
    let cluster = Cluster::start(options.coordinators(1).workers(2)).await;
    let (client, mut written) = (cluster.client(), BTreeSet::new());
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write(&client, "c", &mut written).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();
    let pause = |step: &str| cluster.pauses().join(step);
    for step in ["warm", "after-retire", "record-cleaning"] {
        std::fs::write(pause(step), "").unwrap();
    }

    let id = begin(&client, shard, &target.group).await;
    told(&client, id, "its lag", |told| told["phase"] == "indexing" && told["lag_bytes"].is_u64()).await;
    std::fs::remove_file(pause("warm")).unwrap();

    // The shard has no table from before this moment until after the next.
    wait_held(&cluster, "after-retire", PATIENCE).await;
    let retired = Instant::now();
    wait_for_phase(&client, id, &["catching-up"]).await;
    let at_least = retired.elapsed();
    std::fs::remove_file(pause("after-retire")).unwrap();

    // As a target that has come back from an earlier state.
    wait_for_phase(&client, id, &["switching"]).await;
    sql::rows(&target.owner_dsn(), "update atoll.moves set marker = null").await;
    std::fs::remove_file(pause("record-cleaning")).unwrap();
    let over = wait_over(&client, id).await;
    assert_eq!(over["phase"], "done", "{over}");
    assert!(u128::from(over["write_pause_ms"].as_u64().unwrap()) >= at_least.as_millis(), "{at_least:?}: {over}");

    let kept =
        told(&client, id, "why the old copy stays", |told| told["waits"].to_string().contains("may lack its rows"))
            .await;
    let way_out = kept["waits"].as_str().unwrap().split('`').nth(1).unwrap();
    sql::rows(&target.owner_dsn(), way_out).await;
    wait_nothing_left(&cluster, &client).await;
    told(&client, id, "of nothing more", |told| told["waits"].is_null() && told["lag_bytes"].is_null()).await;
    holds(&client, "c", &written).await;
    cluster.finish(&[]).await;
}

async fn told(client: &Client, id: u64, what: &str, is_it: impl Fn(&Value) -> bool) -> Value {
    poll::until(&format!("the move to tell {what}"), PATIENCE, async || {
        let told = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
        if is_it(&told) { Ok(told) } else { Err(told.to_string()) }
    })
    .await
}
