//! Verifies that a coordinator is locked out if it misses a move and keeps using its prepared
//! statements. After the target has taken over the shard (the cutover), the coordinator can neither
//! read nor write the old copy: not while that copy is retained, and not after the shard has moved
//! back. Every write that it acknowledged before the cutover is on the target.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_for_phase, wait_until_finished};
use cluster_tests::cluster::standbys::assert_no_lost_writes;
use cluster_tests::support::poll;
use cluster_tests::workload::traffic::TrafficGenerator;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const POLL_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_with_stale_routing_is_fenced_after_a_move() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("stale_routing").short_deadline() };
    let cluster = Cluster::start(options.coordinators(3).workers(2).without_cache()).await;
    let leader = cluster.leader().await;
    let follower = leader % 3 + 1;
    let (client, stale_client) = (cluster.client_for(leader), cluster.client_for(follower));
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    stale_client.wait_until_active("c").await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;

    let writer = TrafficGenerator::start(stale_client.clone(), |client, number| {
        client.request(Method::PUT, &entry_path("c", "n", &number.to_string())).json(&json!({"vector": [1, 2, 3]}))
    });
    // Run concurrently with the writer, so that every pooled connection prepares every statement.
    for _ in 0..10 {
        try_all_requests(&stale_client).await.unwrap();
    }
    let pid = cluster.layout().coordinators[usize::from(follower) - 1].pid;
    // The failpoints stop the follower from applying catalog changes, and stop the move before it
    // drops the old copy.
    let [apply_failpoint, cleanup_failpoint] =
        [&format!("apply-{pid}"), "record-cleaning"].map(|name| cluster.failpoint_dir().join(name));
    for failpoint in [&apply_failpoint, &cleanup_failpoint] {
        std::fs::write(failpoint, "").unwrap();
    }

    let id = start(&client, shard, &to).await;
    wait_for_phase(&client, id, &["switching"]).await;
    assert_rejected_as_stale(&stale_client).await;
    writer.wait_for_failure_since(Instant::now(), POLL_TIMEOUT).await;
    let acknowledged = writer.stop().await.into_iter().filter(|request| request.succeeded());
    let acknowledged: BTreeSet<String> = acknowledged.map(|request| request.number.to_string()).collect();
    assert!(!acknowledged.is_empty());
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    std::fs::remove_file(cleanup_failpoint).unwrap();
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    let move_back = start(&client, shard, &from).await;
    assert_eq!(wait_until_finished(&client, move_back).await["phase"], "done");
    assert_rejected_as_stale(&stale_client).await;

    std::fs::remove_file(apply_failpoint).unwrap();
    wait_until_finished(&stale_client, move_back).await;
    poll::until("the follower to serve with the new routing", POLL_TIMEOUT, async || {
        try_all_requests(&stale_client).await
    })
    .await;
    assert_no_lost_writes(&stale_client, "c", &acknowledged).await;
    wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[r#""target":"openraft::"#, r#""code":"shard-unavailable""#]).await;
}

async fn send_each_request_kind(client: &TestClient) -> [TestResponse; 5] {
    let path = entry_path("c", "n", "k");
    [
        client.put(&path, &json!({"vector": [1, 2, 3]})).await,
        client.get(&path).await,
        client.post("/v1/collections/c/search", &json!({"vector": [1, 2, 3], "namespaces": ["n"]})).await,
        client.patch(&path, &json!({"value": "v"})).await,
        client.delete(&path).await,
    ]
}

async fn try_all_requests(client: &TestClient) -> Result<(), String> {
    send_each_request_kind(client)
        .await
        .iter()
        .find(|response| response.status >= 300)
        .map_or(Ok(()), |response| Err(response.text()))
}

async fn assert_rejected_as_stale(client: &TestClient) {
    for response in send_each_request_kind(client).await {
        let problem = response.expect_problem(503, "shard-unavailable");
        assert_eq!(problem["failures"][0]["reason"], "stale", "{problem}");
    }
}
