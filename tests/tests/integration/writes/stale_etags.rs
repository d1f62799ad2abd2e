//! Verifies that an ETag matches only the revision that it was issued for, even when the entry's
//! version repeats.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, wait_until_healthy_with};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use serde_json::json;

const NAMESPACE: &str = "/v1/collections/c/namespaces/mira";
const ENTRY: &str = "/v1/collections/c/namespaces/mira/entries/plan";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_etag_never_matches_after_recreate_move_failover_or_restore() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("stale_etags").workers(4).replicas(2) };
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    wait_until_healthy_with(&client, 2).await;
    client.put("/v1/collections/c", &json!({"dimensions": null})).await.expect(201);

    let deleted = put(&client, "old plan").await;
    client.delete(ENTRY).await.expect(200);
    let current = put(&client, "new plan").await;
    assert_only_current_matches(&client, &current, &deleted).await;

    let location = client.get(NAMESPACE).await.expect(200).json();
    let target = if location["group"] == "g1" { "g2" } else { "g1" };
    atoll.run(&["shard", "move", &location["shard"].to_string(), "--to", target]).await.expect(0);
    assert_only_current_matches(&client, &current, &deleted).await;

    atoll.run(&["group", "failover", target]).await.expect(0);
    wait_until_healthy_with(&client, 2).await;
    assert_only_current_matches(&client, &current, &deleted).await;

    // The restore returns the entry to version 1, so the next write creates a second version 2.
    let backup = cluster.scratch_dir().join("backup.jsonl").display().to_string();
    atoll.run(&["backup", "--output", &backup]).await.expect(0);
    let before_restore = put(&client, "written after the backup").await;
    client.delete(ENTRY).await.expect(200);
    atoll.run(&["restore", &backup]).await.expect(0);
    assert_only_current_matches(&client, &current, &deleted).await;
    let after_restore = put(&client, "written after the restore").await;
    assert_only_current_matches(&client, &after_restore, &before_restore).await;
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

/// Writes the entry and returns its ETag.
async fn put(client: &TestClient, value: &str) -> String {
    let response = client.put(ENTRY, &json!({"value": value})).await;
    assert!(response.status < 300, "{}", response.text());
    response.header("etag").to_owned()
}

async fn assert_only_current_matches(client: &TestClient, current: &str, stale: &str) {
    let conditional = |method, header, etag: &str| client.request(method, ENTRY).header(header, etag);
    for method in [Method::PUT, Method::PATCH] {
        let write = conditional(method, "if-match", stale).json(&json!({"value": "stale edit"}));
        write.send().await.expect_problem(412, "version-mismatch");
    }
    conditional(Method::DELETE, "if-match", stale).send().await.expect_problem(412, "version-mismatch");
    conditional(Method::GET, "if-none-match", stale).send().await.expect(200);
    conditional(Method::GET, "if-none-match", current).send().await.expect(304);
    conditional(Method::PATCH, "if-match", current).json(&json!({})).send().await.expect(200);
}
