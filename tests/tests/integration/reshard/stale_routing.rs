//! Verifies that a coordinator that misses a resharding job can neither read nor write the old
//! layout, although a source's shard ID and server may be unchanged.

#![allow(clippy::unwrap_used)]

use super::data::{self, COLLECTION, DIMENSIONS, LARGE, assert_same, stored_entries};
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::moves::shard_of;
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use futures::future::join_all;
use http::Method;
use serde_json::json;
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_secs(60);
/// Short, because a stale coordinator holds a request until its deadline.
const STALE_TIMEOUT_MS: &str = "3000";
/// Long, because a write that times out could still commit after the test has read the entries.
const CURRENT_TIMEOUT_MS: &str = "30000";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_with_a_stale_layout_is_fenced() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("reshard_stale_routing") };
    let cluster = Cluster::start(options.coordinators(3).workers(2).without_cache()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let (client, stale_client) = (cluster.client_for(leader), cluster.client_for(follower));
    data::load(&client).await;
    let (shard, group) = shard_of(&client, COLLECTION, LARGE).await;
    // This failpoint stops the follower from applying catalog changes.
    let pid = cluster.layout().coordinators[usize::from(follower) - 1].pid;
    let apply_failpoint = cluster.failpoint_dir().join(format!("apply-{pid}"));

    let split = ReshardRequest::split(shard).to(&group);
    for request in [split, ReshardRequest::spread(LARGE, 2), ReshardRequest::spread(LARGE, 1)] {
        wait_until_served(&stale_client).await;
        let entries = stored_entries(&client).await;
        std::fs::write(&apply_failpoint, "").unwrap();
        // The job pauses after the switch, while the retired schemas still have all their rows.
        let cleanup_failpoint = Failpoint::arm(&cluster, "record-cleaning");
        let id = request.start(&client).await;
        cleanup_failpoint.wait_until_reached(POLL_TIMEOUT).await.unwrap();
        for response in send_each_request_kind(&stale_client, "stale", STALE_TIMEOUT_MS).await {
            response.expect_problem(503, "shard-unavailable");
        }
        std::fs::remove_file(&apply_failpoint).unwrap();
        cleanup_failpoint.release();
        reshard::wait_until_done(&stale_client, id).await;
        reshard::wait_until_done(&client, id).await;
        assert_same(&stored_entries(&stale_client).await, &entries, &request.path);
    }
    wait_until_served(&stale_client).await;
    reshard::wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[r#""target":"openraft::"#, r#""code":"shard-unavailable""#]).await;
}

/// Sends the requests concurrently. All of them need a shard of the large namespace.
async fn send_each_request_kind(client: &TestClient, value: &str, timeout_ms: &str) -> Vec<TestResponse> {
    let (path, vector) = (entry_path(COLLECTION, LARGE, "large-000"), [1; DIMENSIONS]);
    let post = |suffix: &str| client.request(Method::POST, &data::path(suffix));
    let filter = json!({"must": [{"field": "key", "prefix": "large-1"}]});
    let requests = [
        client.request(Method::PUT, &path).json(&json!({"value": value, "vector": vector})),
        client.request(Method::PATCH, &path).json(&json!({"value": value})),
        client.request(Method::GET, &path),
        post("/entries/delete").json(&json!({"namespace": LARGE, "filter": filter, "limit": 1})),
        post("/search").json(&json!({"vector": vector, "namespaces": [LARGE]})),
        post("/search").json(&json!({"vector": vector, "all": true, "exact": true})),
        post("/entries/count").json(&json!({"all": true})),
        post("/entries/list").json(&json!({"namespace": LARGE})),
    ];
    join_all(requests.map(|request| request.header("x-timeout-ms", timeout_ms).send())).await
}

/// Waits until all requests succeed, which also prepares their statements for the current layout.
async fn wait_until_served(client: &TestClient) {
    poll::until("the follower to serve all requests", POLL_TIMEOUT, async || {
        let responses = send_each_request_kind(client, "current", CURRENT_TIMEOUT_MS).await;
        responses.iter().find(|response| response.status != 200).map_or(Ok(()), |response| Err(response.text()))
    })
    .await;
}
