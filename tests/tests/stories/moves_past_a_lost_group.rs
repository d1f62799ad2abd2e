//! A reference collection that can't be settled, for a group is lost, holds no move between other groups up: one of these may have to be drained
//! before the lost one can be removed.

#![allow(clippy::unwrap_used)]

use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::moves::{begin, shard_of, wait_over};
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_past_a_lost_group() {
    let mut cluster = Cluster::start(ClusterOptions::new("moves_past_a_lost_group")).await;
    let client = cluster.client();
    let (shard, from) = shard_of(&client, "memory_entries", "n").await;
    let others: Vec<_> = cluster.layout().workers.into_iter().filter(|worker| worker.group != from).collect();
    let (target, lost) = (&others[0], &others[1]);
    cluster.kill_worker(lost).await;
    let settings = json!({"dimensions": 2, "distribution": "reference"});
    let put = client.request(http::Method::PUT, "/v1/collections/copied").header("x-timeout-ms", "1000");
    put.json(&settings).send().await.expect_problem(503, "shard-unavailable");
    let state = async || client.get("/v1/collections/copied").await.expect(200).json()["state"].clone();
    assert_eq!(state().await, "creating");

    let over = wait_over(&client, begin(&client, shard, &target.group).await).await;
    assert_eq!((&over["phase"], state().await), (&json!("done"), json!("creating")), "{over}");
    cluster.start_member(&lost.name);
    client.wait_until_active("copied").await;
    cluster.finish(&[WORKER_LOSS.as_slice(), &["the change is recorded, and will be carried out"]].concat()).await;
}
