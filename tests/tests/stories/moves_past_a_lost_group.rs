//! The first group is lost after its drain, and the next one's copy of a reference collection lacks something: that group has to be drained before the
//! first can be removed. A drop of the collection, which waits for the lost group, does not hold that up.

#![allow(clippy::unwrap_used)]

use cluster_tests::entries::entry_path;
use cluster_tests::logs::WORKER_LOSS;
use cluster_tests::moves::{begin, wait_over};
use cluster_tests::{Client, Cluster, ClusterOptions, poll};
use http::Method;
use serde_json::json;
use std::time::Duration;

const COPIED: &str = "/v1/collections/copied";
/// Of the drop, of a move that is asked for before its source is back, and of that source's agent in the end.
const EXPECTED: [&str; 3] = ["the change is recorded", "a move needs both", "was removed from the cluster"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_past_a_lost_group() {
    let mut cluster =
        Cluster::start(ClusterOptions { shards: 3, ..ClusterOptions::new("moves_past_a_lost_group") }).await;
    let client = cluster.client();
    // The first shards lie on the groups in the order in which these registered.
    let (shards, workers) = (client.get("/v1/admin/shards").await.expect(200).json(), cluster.layout().workers);
    let [first, next, whole] =
        [0, 1, 2].map(|shard| workers.iter().find(|worker| shards["shards"][shard]["group"] == worker.group).unwrap());
    client.put(COPIED, &json!({"dimensions": 2, "distribution": "reference"})).await.expect(201);
    client.wait_until_active("copied").await;
    drain(&client, &first.group, 0, &whole.group).await;

    cluster.kill_worker(next).await;
    client.put(&entry_path("copied", "n", "k"), &json!({"vector": [1, 2]})).await.expect(201);
    cluster.kill_worker(first).await;
    cluster.start_member(&next.name);
    let remove_first = async || client.delete(&format!("/v1/admin/groups/{}?lost=true", first.group)).await;
    let refused = remove_first().await.expect_problem(409, "group-in-use");
    assert!(refused["detail"].as_str().unwrap().contains(&next.group), "{refused}");
    let dropping = client.request(Method::DELETE, COPIED).header("x-timeout-ms", "1000");
    dropping.send().await.expect_problem(503, "shard-unavailable");

    drain(&client, &next.group, 1, &whole.group).await;
    client.delete(&format!("/v1/admin/groups/{}", next.group)).await.expect(200);
    remove_first().await.expect(200);
    poll::until("the collection to be gone", Duration::from_secs(60), async || match client.get(COPIED).await {
        answer if answer.status == 404 => Ok(()),
        answer => Err(answer.text()),
    })
    .await;
    cluster.finish(&[WORKER_LOSS.as_slice(), &EXPECTED].concat()).await;
}

async fn drain(client: &Client, group: &str, its_shard: u64, to: &str) {
    client.post(&format!("/v1/admin/groups/{group}/drain"), &json!({})).await.expect(200);
    let over = wait_over(client, begin(client, its_shard, to).await).await;
    assert_eq!(over["phase"], "done", "{over}");
}
