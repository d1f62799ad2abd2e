//! Verifies namespace quotas on every write path, and across spreads, moves and backups.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::entries::{entry_path, statuses};
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient, TestResponse};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const QUOTA_ENTRIES: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_namespace_rejects_only_writes_that_add_to_it() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("namespace_quota") };
    let cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();

    // The namespace is full before the collection has a quota.
    client.put("/v1/collections/c", &json!({"dimensions": 1})).await.expect(201);
    fill(&client, "c", "full").await;
    let quota = json!({"entries": QUOTA_ENTRIES});
    client.patch("/v1/collections/c", &json!({"namespace_quota": quota})).await.expect(200);
    wait_for_room(&client, "c", "full", false).await;

    entry_limit_rejects_new_entries(&client).await;
    deletes_make_room_for_a_retry(&client).await;
    expiry_makes_room(&client).await;
    byte_limit_rejects_all_but_deletes(&client).await;
    spread_namespace_has_one_quota(&cluster, &client).await;
    backup_keeps_the_quota_and_all_entries(&cluster, &client).await;
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn truncated_namespace_has_room_again() {
    let cluster = Cluster::start(ClusterOptions::new("quota_truncated").shards(1)).await;
    let client = cluster.client();
    let settings = json!({"dimensions": 1, "namespace_quota": {"entries": QUOTA_ENTRIES}});
    client.put("/v1/collections/c", &settings).await.expect(201);
    fill(&client, "c", "full").await;
    wait_for_room(&client, "c", "full", false).await;

    let dsn = cluster.layout().workers[0].owner_dsn();
    sql::rows(&dsn, "set session_replication_role = replica; truncate s0000_g1.c").await;

    wait_for_room(&client, "c", "full", true).await;
    cluster.finish(&[]).await;
}

fn entry(namespace: &str, key: &str) -> Value {
    json!({"namespace": namespace, "key": key, "vector": [1]})
}

/// Writes the keys from 0 up to the quota, in one batch.
async fn fill(client: &TestClient, collection: &str, namespace: &str) {
    let entries: Vec<Value> = (0..QUOTA_ENTRIES).map(|key| entry(namespace, &key.to_string())).collect();
    client.post(&format!("/v1/collections/{collection}/entries"), &json!({"entries": entries})).await.expect(200);
}

/// Waits until the coordinator accepts or rejects an import. The probe rewrites the key 0.
async fn wait_for_room(client: &TestClient, collection: &str, namespace: &str, has_room: bool) {
    poll::until(&format!("{namespace} to have room: {has_room}"), TIMEOUT, async || {
        let summary = client.import(collection, entry(namespace, "0").to_string()).await;
        let is_full = summary["first_failures"][0]["problem"]["code"] == "quota-exceeded";
        if is_full == has_room { Err(summary.to_string()) } else { Ok(()) }
    })
    .await;
}

async fn keyed_put(client: &TestClient, namespace: &str, key: &str) -> TestResponse {
    let request = client.request(Method::PUT, &entry_path("c", namespace, key));
    request.header("idempotency-key", key).json(&json!({"vector": [1]})).send().await
}

fn update_of(namespace: &str) -> Value {
    json!({"namespace": namespace, "filter": {"must": [{"field": "key", "eq": "0"}]}, "patch": {"tags": ["t"]}})
}

async fn entry_limit_rejects_new_entries(client: &TestClient) {
    let body = json!({"value": "v", "vector": [1]});
    client.put(&entry_path("c", "full", "new"), &body).await.expect_problem(403, "quota-exceeded");
    client.put(&entry_path("c", "other", "new"), &body).await.expect(201);
    client.put(&entry_path("c", "full", "1"), &body).await.expect(200);
    client.patch(&entry_path("c", "full", "1"), &json!({"value": "w"})).await.expect(200);
    client.post("/v1/collections/c/entries/update", &update_of("full")).await.expect(200);

    let batch = json!({"entries": [entry("full", "new"), entry("full", "1"), entry("other", "2")]});
    for _ in 0..2 {
        let request = client.request(Method::POST, "/v1/collections/c/entries").header("idempotency-key", "batch");
        let response = request.json(&batch).send().await.expect(207).json();
        assert_eq!(statuses(&response), ["failed", "updated", "created"]);
        assert_eq!(response["results"][0]["problem"]["code"], "quota-exceeded");
    }
    let inserts = json!({"entries": [entry("full", "new")], "mode": "insert_only"});
    client.post("/v1/collections/c/entries", &inserts).await.expect_problem(403, "quota-exceeded");

    let summary = client.import("c", format!("{}\n{}\n", entry("full", "new"), entry("other", "3"))).await;
    assert_eq!((&summary["written"], &summary["failed"]), (&json!(1), &json!(1)), "{summary}");
    assert_eq!(client.export("c", Some("full")).await.len(), QUOTA_ENTRIES);
}

async fn deletes_make_room_for_a_retry(client: &TestClient) {
    keyed_put(client, "full", "last").await.expect_problem(403, "quota-exceeded");
    client.delete(&entry_path("c", "full", "1")).await.expect(200);
    wait_for_room(client, "c", "full", true).await;
    keyed_put(client, "full", "last").await.expect(201);

    // The write that filled the namespace is still replayed.
    wait_for_room(client, "c", "full", false).await;
    keyed_put(client, "full", "last").await.expect(201);
}

async fn expiry_makes_room(client: &TestClient) {
    client.patch(&entry_path("c", "full", "last"), &json!({"ttl_seconds": 2})).await.expect(200);
    wait_for_room(client, "c", "full", true).await;
}

async fn byte_limit_rejects_all_but_deletes(client: &TestClient) {
    let settings = json!({"dimensions": 1, "distribution": "reference", "namespace_quota": {"bytes": 10_000}});
    client.put("/v1/collections/r", &settings).await.expect(201);
    let large = json!({"value": "x".repeat(10_000), "vector": [1]});
    let path = entry_path("r", "n", "large");
    client.put(&path, &json!({"vector": [1]})).await.expect(201);
    let keyed_patch =
        async |key: &str| client.request(Method::PATCH, &path).header("idempotency-key", key).json(&large).send().await;
    keyed_patch("grow").await.expect(200);
    wait_for_room(client, "r", "n", false).await;

    // Only the patch that filled the namespace is replayed.
    keyed_patch("grow").await.expect(200);
    keyed_patch("other").await.expect_problem(403, "quota-exceeded");
    client.put(&path, &large).await.expect_problem(403, "quota-exceeded");
    client.patch(&path, &json!({"tags": ["t"]})).await.expect_problem(403, "quota-exceeded");
    client.patch(&path, &json!({"metadata": {}, "ttl_seconds": 3_600})).await.expect(200);
    client.post("/v1/collections/r/entries/update", &update_of("n")).await.expect_problem(403, "quota-exceeded");

    let arguments = json!({"collection": "r", "namespace": "n", "key": "m", "value": "tea", "vector": [1]});
    let call = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/call",
                      "params": {"name": "store_memory", "arguments": arguments}});
    let request = client.request(Method::POST, "/mcp").header("accept", "application/json, text/event-stream");
    let response = request.json(&call).send().await.expect(200).text();
    assert!(response.contains("quota-exceeded") && response.contains("Delete memories"), "{response}");

    client.delete(&path).await.expect(200);
    wait_for_room(client, "r", "n", true).await;
}

async fn spread_namespace_has_one_quota(cluster: &Cluster, client: &TestClient) {
    ReshardRequest::spread("wide", 2).run(client).await;
    reshard::wait_for_cleanup(cluster, client).await;
    fill(client, "c", "wide").await;
    wait_for_room(client, "c", "wide", false).await;

    client.delete(&entry_path("c", "wide", "1")).await.expect(200);
    wait_for_room(client, "c", "wide", true).await;
}

async fn backup_keeps_the_quota_and_all_entries(cluster: &Cluster, client: &TestClient) {
    let atoll = CommandLine::new(client.base_url());
    let file = cluster.scratch_dir().join("backup.gz");
    atoll.run(&["collection", "create", "c", "--namespace-quota-entries", "5"]).await.expect(0);
    atoll.run(&["backup", "--output", path_arg(&file)]).await.expect(0);
    let entries = client.export("c", None).await.len();

    client.delete("/v1/collections/c").await.expect(200);
    client.delete("/v1/collections/r").await.expect(200);
    atoll.run(&["restore", path_arg(&file)]).await.expect(0);

    assert_eq!(client.get("/v1/collections/c").await.expect(200).json()["namespace_quota"], json!({"entries": 5}));
    assert_eq!(client.export("c", None).await.len(), entries);
    wait_for_room(client, "c", "full", false).await;
}
