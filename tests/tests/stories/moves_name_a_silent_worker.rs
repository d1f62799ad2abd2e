//! A move stands still because the agent of its target is dead. It says so, and goes on when that is back.

#![allow(clippy::unwrap_used)]

use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::moves::{begin, shard_of, wait_for_phase, wait_over};
use cluster_tests::standbys::write;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, poll};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_name_a_silent_worker() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("moves_name_a_silent_worker") };
    let mut cluster = Cluster::start(options.workers(2)).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base()));
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write(&client, "c", &mut BTreeSet::new()).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();
    std::fs::write(cluster.pauses().join("warm"), "").unwrap();
    let id = begin(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["indexing"]).await;

    cluster.kill(target.agent_pid).await;
    poll::until("the move to name the worker", Duration::from_secs(60), async || {
        let shown = atoll.run(&["move", "show", &id.to_string()]).await.out;
        if shown.contains(&format!("worker {} does not answer", target.name)) { Ok(()) } else { Err(shown) }
    })
    .await;
    std::fs::remove_file(cluster.pauses().join("warm")).unwrap();
    cluster.start_member(&target.name);
    assert_eq!(wait_over(&client, id).await["phase"], "done");
    cluster.finish(&WORKER_LOSS).await;
}
