//! Verifies that an impossible resharding request gets a 4xx that names the cause, and changes
//! nothing.

#![allow(clippy::unwrap_used)]

use super::data::{LARGE, TENANT};
use cluster_tests::api::keys;
use cluster_tests::cluster::moves::shard_of;
use cluster_tests::cluster::reshard::{self, ReshardRequest, placements};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_requests_are_rejected_and_change_nothing() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("reshard_rejections") };
    let cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.wait_until_active("memory_entries").await;
    let (shard, owner) = shard_of(&client, "memory_entries", TENANT).await;
    let empty = cluster.layout().workers.into_iter().find(|worker| worker.group != owner).unwrap().group;
    CommandLine::new(client.base_url()).run(&["group", "drain", &empty]).await.expect(0);

    let failpoint = Failpoint::arm(&cluster, "record-preparing");
    let id = ReshardRequest::isolate(TENANT).start(&client).await;
    for request in [ReshardRequest::split(shard), ReshardRequest::isolate(TENANT), ReshardRequest::spread(TENANT, 2)] {
        assert_rejected(&client, &request, "move-in-progress").await;
    }
    failpoint.release();
    let job = reshard::wait_until_done(&client, id).await;
    assert_eq!(job.to, owner, "a draining group receives no shard");

    let mut no_pause = ReshardRequest::split(0);
    no_pause.body["max_write_pause_ms"] = json!(0);
    for (request, cause) in [
        (ReshardRequest::split(99), "shard 99 does not exist"),
        (ReshardRequest::split(0).to("nowhere"), "group nowhere does not exist"),
        (ReshardRequest::isolate(LARGE).to("nowhere"), "group nowhere does not exist"),
        (ReshardRequest::split(0).to(&empty), "is draining"),
        (ReshardRequest::isolate(LARGE).to(&empty), "is draining"),
        (ReshardRequest::isolate(TENANT), "is already isolated on shard"),
        (ReshardRequest::spread(LARGE, 1), "nothing to undo"),
        (ReshardRequest::spread(LARGE, 0), "1 to 32"),
        (ReshardRequest::spread(LARGE, 33), "1 to 32"),
        (ReshardRequest::isolate("a%01b"), "remove its control characters"),
        (ReshardRequest::spread(&"n".repeat(300), 2), "256"),
        (no_pause, "50 to 4000"),
    ] {
        assert_rejected(&client, &request, cause).await;
    }

    let admin = client.with_key(&keys::create(&client, "admin", &[]).await);
    let writer = client.with_key(&keys::create(&admin, "write", &[]).await);
    for request in [ReshardRequest::split(0), ReshardRequest::isolate(LARGE), ReshardRequest::spread(LARGE, 2)] {
        writer.post(&request.path, &request.body).await.expect(403);
    }
    let jobs = admin.get("/v1/admin/moves").await.expect(200).json();
    assert_eq!(jobs["moves"].as_array().unwrap().len(), 2, "only the drain and the isolation start jobs: {jobs}");
    reshard::wait_for_cleanup(&cluster, &admin).await;
    cluster.finish(&[]).await;
}

async fn assert_rejected(client: &TestClient, request: &ReshardRequest, cause: &str) {
    let layout = placements(client).await;
    let response = client.post(&request.path, &request.body).await;
    let (status, problem) = (response.status, response.text());
    assert!((400..500).contains(&status) && problem.contains(cause), "{request:?}: {status} {problem}");
    assert_eq!(placements(client).await, layout, "{request:?}");
}
