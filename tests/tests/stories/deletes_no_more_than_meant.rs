//! A delete that brings along what it would pass over is refused, and everything stays.

#![allow(clippy::unwrap_used)]

use cluster_tests::{Cluster, ClusterOptions};
use http::Method;
use serde_json::json;

const NAMESPACE: &str = "/v1/collections/c/namespaces/n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletes_no_more_than_meant() {
    let cluster = Cluster::start(ClusterOptions::new("deletes_no_more_than_meant").workers(1)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 1})).await.expect(201);
    let entry = format!("{NAMESPACE}/entries/a");
    client.put(&entry, &json!({"vector": [1]})).await.expect(201);

    let filter = json!({"filter": {"must": [{"field": "key", "eq": "other"}]}});
    for refused in [
        client.request(Method::DELETE, NAMESPACE).json(&filter).send().await,
        client.delete(&format!("{NAMESPACE}?dry_run=true")).await,
        client.delete(&format!("{entry}?b")).await,
        client.delete("/v1/collections/c?if_empty=true").await,
        client.post("/v1/collections/c/entries/delete?limit=0", &json!({"namespace": "n"})).await,
    ] {
        refused.expect_problem(422, "validation-failed");
    }
    client.get(&entry).await.expect(200);
    assert_eq!(client.delete(NAMESPACE).await.expect(200).json()["deleted"], 1);
    cluster.finish(&[]).await;
}
