//! Verifies the removal of a lost group that has the authoritative copy of a reference collection.
//!
//! Every group has a full copy of a reference collection, and the authoritative copy serves reads.
//! The first group is lost after it was drained of its shards, and the next group's copy is stale.
//! The next group must therefore be drained before the first can be removed. A drop of the
//! collection, which waits for the lost group, must not block that drain.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{start, wait_until_finished};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::time::Duration;

const REFERENCE_COLLECTION: &str = "/v1/collections/copied";
/// Logged for the pending drop, for a move that is requested before its source has restarted, and
/// by that source's agent after its group is removed.
const ALLOWED_LOG_LINES: [&str; 3] = ["the change is recorded", "a move needs both", "was removed from the cluster"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pending_drop_does_not_block_removal_of_a_lost_group() {
    let mut cluster = Cluster::start(ClusterOptions {
        shards: 3,
        ..ClusterOptions::new("move_lost_group").workers(3).short_deadline()
    })
    .await;
    let client = cluster.client();
    // The first shards are placed on the groups in registration order.
    let (shards, workers) = (client.get("/v1/admin/shards").await.expect(200).json(), cluster.layout().workers);
    let [first, next, in_sync] =
        [0, 1, 2].map(|shard| workers.iter().find(|worker| shards["shards"][shard]["group"] == worker.group).unwrap());
    client.put(REFERENCE_COLLECTION, &json!({"dimensions": 2, "distribution": "reference"})).await.expect(201);
    client.wait_until_active("copied").await;
    drain(&client, &first.group, 0, &in_sync.group).await;

    cluster.kill_worker(next).await;
    client.put(&entry_path("copied", "n", "k"), &json!({"vector": [1, 2]})).await.expect(201);
    cluster.kill_worker(first).await;
    cluster.start_member(&next.name);
    let remove_first = async || client.delete(&format!("/v1/admin/groups/{}?lost=true", first.group)).await;
    let problem = remove_first().await.expect_problem(409, "group-in-use");
    assert!(problem["detail"].as_str().unwrap().contains(&next.group), "{problem}");
    let drop_request = client.request(Method::DELETE, REFERENCE_COLLECTION).header("x-timeout-ms", "1000");
    drop_request.send().await.expect_problem(503, "shard-unavailable");

    drain(&client, &next.group, 1, &in_sync.group).await;
    client.delete(&format!("/v1/admin/groups/{}", next.group)).await.expect(200);
    remove_first().await.expect(200);
    poll::until("the collection to be dropped", Duration::from_secs(60), async || {
        match client.get(REFERENCE_COLLECTION).await {
            response if response.status == 404 => Ok(()),
            response => Err(response.text()),
        }
    })
    .await;
    cluster.finish(&[WORKER_LOSS_LOGS.as_slice(), &ALLOWED_LOG_LINES].concat()).await;
}

/// Marks `group` as draining, and moves its only shard to the group `to`.
async fn drain(client: &TestClient, group: &str, shard: u64, to: &str) {
    client.post(&format!("/v1/admin/groups/{group}/drain"), &json!({})).await.expect(200);
    let finished = wait_until_finished(client, start(client, shard, to).await).await;
    assert_eq!(finished["phase"], "done", "{finished}");
}
