//! Verifies that a write with an idempotency key depends only on the group that holds its entries.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::shard_of;
use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyed_writes_succeed_while_another_group_is_down() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("group_independence") };
    let mut cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({})).await.expect(201);

    let (_, group) = shard_of(&client, "c", "n").await;
    let other = cluster.layout().workers.into_iter().find(|worker| worker.group != group).unwrap();
    cluster.kill_worker(&other).await;

    let entry = entry_path("c", "n", "k");
    let ids = json!([{"namespace": "n", "key": "b"}]);
    let filter = json!({"must": [{"field": "key", "eq": "b"}]});
    let update = json!({"namespace": "n", "filter": filter, "patch": {"tags": ["t"]}});
    let writes = [
        (Method::PUT, entry.as_str(), json!({"value": "1"}), 201),
        (Method::PATCH, entry.as_str(), json!({"value": "2"}), 200),
        (Method::DELETE, entry.as_str(), Value::Null, 200),
        (Method::POST, "/v1/collections/c/entries", json!({"entries": ids}), 200),
        (Method::POST, "/v1/collections/c/entries/update", update, 200),
        (Method::POST, "/v1/collections/c/entries/delete", json!({"ids": ids}), 200),
        (Method::POST, "/v1/collections/c/entries/delete", json!({"namespace": "n", "filter": filter}), 200),
        (Method::DELETE, "/v1/collections/c/namespaces/n", Value::Null, 200),
    ];
    // Each key is sent twice, and the replay has the same status.
    for round in 0..4 {
        for (number, (method, path, body, status)) in writes.iter().enumerate().flat_map(|write| [write; 2]) {
            let request = client.request(method.clone(), path).header("idempotency-key", format!("{round}-{number}"));
            let request = if body.is_null() { request } else { request.json(body) };
            request.send().await.expect(*status);
        }
    }
    cluster.finish(&WORKER_LOSS_LOGS).await;
}
