//! Verifies that a split and a merge of several sources can be cancelled in every phase before the
//! switch, and that a corrupted copy fails verification. Neither changes the layout or an entry, or
//! leaves anything behind.

#![allow(clippy::unwrap_used)]

use super::data::{self, COLLECTION, DIMENSIONS, LARGE, assert_same, stored_entries};
use cluster_tests::cluster::moves::{self, shard_of};
use cluster_tests::cluster::reshard::{self, ReshardRequest, placements};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use serde_json::{Value, json};
use std::time::Duration;

const FAILPOINT_TIMEOUT: Duration = Duration::from_secs(60);
/// A failpoint in each phase before the switch, and after each step of the cutover.
const FAILPOINTS: [&str; 9] = [
    "record-preparing",
    "after-create_copy",
    "after-copy_rows",
    "index",
    "before-catch_up",
    "after-checksum_source",
    "after-fence",
    "after-retire_schema",
    "record-switching",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_and_corrupted_jobs_change_nothing() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("reshard_cancellation") };
    let cluster = Cluster::start(options.workers(2).without_cache()).await;
    let client = cluster.client();
    data::load(&client).await;
    let (shard, from) = shard_of(&client, COLLECTION, LARGE).await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;

    cancel_in_every_phase(&cluster, &client, &ReshardRequest::split(shard).to(&to)).await;
    corrupted_copy_fails_verification(&cluster, &client).await;
    ReshardRequest::spread(LARGE, 3).run(&client).await;
    cancel_in_every_phase(&cluster, &client, &ReshardRequest::spread(LARGE, 1)).await;
    cluster.finish(&[]).await;
}

/// Cancels the job at each failpoint, and finally runs it past the switch.
async fn cancel_in_every_phase(cluster: &Cluster, client: &TestClient, request: &ReshardRequest) {
    let layout = placements(client).await;
    for name in FAILPOINTS {
        let entries = stored_entries(client).await;
        let (id, failpoint) = pause_job(cluster, client, request, name).await;
        cancel(client, id).await.expect(200);
        failpoint.release();
        let status = moves::wait_until_finished(client, id).await;
        assert_eq!((&status["phase"], &status["error"]), (&json!("cancelled"), &Value::Null), "{name}: {status}");
        assert_eq!(placements(client).await, layout, "{name}");
        assert_same(&stored_entries(client).await, &entries, name);
        write_to_every_shard(client, name).await;
        reshard::wait_for_cleanup(cluster, client).await;
    }

    let entries = stored_entries(client).await;
    let (id, failpoint) = pause_job(cluster, client, request, "record-cleaning").await;
    cancel(client, id).await.expect_problem(422, "validation-failed");
    failpoint.release();
    reshard::wait_until_done(client, id).await;
    assert_ne!(placements(client).await.len(), layout.len());
    assert_same(&stored_entries(client).await, &entries, "after the switch");
    reshard::wait_for_cleanup(cluster, client).await;
}

async fn corrupted_copy_fails_verification(cluster: &Cluster, client: &TestClient) {
    let (layout, entries) = (placements(client).await, stored_entries(client).await);
    let (id, failpoint) = pause_job(cluster, client, &ReshardRequest::spread(LARGE, 3), "before-checksum_source").await;
    reshard::corrupt_copy(cluster, client, COLLECTION, "large-005").await;
    failpoint.release();
    let status = moves::wait_until_finished(client, id).await;
    assert!(status["phase"] == "failed" && status["error"].to_string().contains("verification failed"), "{status}");
    assert_eq!(placements(client).await, layout);
    assert_same(&stored_entries(client).await, &entries, "after the failed verification");
    reshard::wait_for_cleanup(cluster, client).await;
}

async fn pause_job(
    cluster: &Cluster,
    client: &TestClient,
    request: &ReshardRequest,
    name: &'static str,
) -> (u64, Failpoint) {
    let failpoint = Failpoint::arm(cluster, name);
    let id = request.start(client).await;
    failpoint.wait_until_reached(FAILPOINT_TIMEOUT).await.unwrap();
    (id, failpoint)
}

async fn cancel(client: &TestClient, id: u64) -> TestResponse {
    client.post(&format!("/v1/admin/moves/{id}/cancel"), &json!({})).await
}

/// Fails if a source is still locked or retired.
async fn write_to_every_shard(client: &TestClient, value: &str) {
    let vector = [1; DIMENSIONS];
    let entry =
        |namespace: &str, key: &str| json!({"namespace": namespace, "key": key, "value": value, "vector": vector});
    let mut entries: Vec<Value> = data::namespaces().iter().map(|namespace| entry(namespace, "written")).collect();
    entries.extend((0..20).map(|number| entry(LARGE, &format!("written-{number}"))));
    data::post(client, "/entries", &json!({"entries": entries})).await;
}
