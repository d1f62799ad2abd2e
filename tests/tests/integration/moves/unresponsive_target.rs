//! Verifies that a move names the unresponsive worker while its target's agent is down, and resumes
//! when the agent restarts.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_phase, wait_until_finished};
use cluster_tests::cluster::standbys::write_entries;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_move_names_the_unresponsive_worker() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("move_unresponsive_target") };
    let mut cluster = Cluster::start(options.workers(2)).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    write_entries(&client, "c", &mut BTreeSet::new()).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();
    // While this file exists, the move pauses after its index builds.
    std::fs::write(cluster.failpoint_dir().join("warm"), "").unwrap();
    let id = start(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["indexing"]).await;

    cluster.kill(target.agent_pid).await;
    poll::until("the move to name the worker", Duration::from_secs(60), async || {
        let output = atoll.run(&["move", "show", &id.to_string()]).await.stdout;
        if output.contains(&format!("worker {} is not responding", target.name)) { Ok(()) } else { Err(output) }
    })
    .await;
    std::fs::remove_file(cluster.failpoint_dir().join("warm")).unwrap();
    cluster.start_member(&target.name);
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    cluster.finish(&WORKER_LOSS_LOGS).await;
}
