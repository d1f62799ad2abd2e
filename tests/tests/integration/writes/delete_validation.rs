//! Verifies that a delete whose condition is missing, vacuous or in the wrong part of the request
//! is rejected and deletes nothing.
//!
//! A filter is vacuous if it is always true, or if its only condition is an empty prefix or lower
//! bound, which suggests an unset variable in the client.

#![allow(clippy::unwrap_used)]

use cluster_tests::{SharedCluster, TestClient};
use http::Method;
use serde_json::{Value, json};

/// Creates a collection with the entry `a` in the namespace `n`, and returns the collection's path.
async fn create_collection(cluster: &SharedCluster) -> String {
    let name = cluster.create_collection("deletes", &json!({"dimensions": 1})).await;
    let path = format!("/v1/collections/{name}");
    cluster.client().put(&format!("{path}/namespaces/n/entries/a"), &json!({"vector": [1]})).await.expect(201);
    path
}

async fn assert_entry_exists(client: &TestClient, collection: &str) {
    assert_eq!(client.delete(&format!("{collection}/namespaces/n")).await.expect(200).json()["deleted"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misplaced_condition_is_rejected() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &create_collection(&cluster).await;

    let namespace_path = &format!("{collection}/namespaces/n");
    let filter = json!({"filter": {"must": [{"field": "key", "eq": "other"}]}});
    // Ignoring the unexpected body or query string would delete more than the client intended.
    for rejected in [
        client.request(Method::DELETE, namespace_path).json(&filter).send().await,
        client.delete(&format!("{namespace_path}?dry_run=true")).await,
        client.delete(&format!("{namespace_path}/entries/a?b")).await,
        client.delete(&format!("{collection}?if_empty=true")).await,
        client.post(&format!("{collection}/entries/delete?limit=0"), &json!({"namespace": "n"})).await,
    ] {
        rejected.expect_problem(422, "validation-failed");
    }
    assert_entry_exists(client, collection).await;
    cluster.finish();
}

fn must(clause: Value) -> Value {
    json!({"must": [clause]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vacuous_filters_are_rejected() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &create_collection(&cluster).await;

    let filters = [
        Value::Null,
        json!({}),
        json!({"must": [], "must_not": []}),
        must(json!({"filter": {}})),
        json!({"should": [{"field": "key", "eq": "other"}, {"filter": {"must": []}}]}),
        json!({"must_not": [{"field": "metadata.doc", "in": []}]}),
        must(json!({"field": "metadata.doc", "not_in": []})),
        must(json!({"field": "tags", "all": []})),
        must(json!({"field": "key", "prefix": ""})),
        must(json!({"field": "key", "exists": true})),
        must(json!({"field": "key", "range": {"gte": ""}})),
        must(json!({"field": "metadata.doc", "range": {"gt": ""}})),
    ];
    let bodies = filters.into_iter().map(|filter| json!({"namespace": "n", "filter": filter}));
    for body in bodies.chain([json!({"namespace": "n"}), json!({"namespace": "n", "ids": null, "limit": 1})]) {
        let response = client.post(&format!("{collection}/entries/delete"), &body).await;
        assert!(response.text().contains(&format!("DELETE {collection}/namespaces/n")), "{body}: {}", response.text());
        response.expect_problem(422, "validation-failed");
    }
    for filter in [json!({"must": null}), json!({"should": null}), must(json!({"field": "key", "in": null}))] {
        client
            .post(&format!("{collection}/entries/delete"), &json!({"namespace": "n", "filter": filter}))
            .await
            .expect_problem(422, "validation-failed");
    }
    assert_entry_exists(client, collection).await;
    cluster.finish();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_alternatives_match_nothing() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();
    let collection = &create_collection(&cluster).await;

    for filter in [
        json!({"should": []}),
        must(json!({"field": "key", "in": []})),
        must(json!({"field": "metadata.doc", "in": []})),
        must(json!({"field": "tags", "any": []})),
    ] {
        let body = json!({"namespace": "n", "filter": filter});
        assert_eq!(
            client.post(&format!("{collection}/entries/delete"), &body).await.expect(200).json()["deleted"],
            0,
            "{filter}"
        );
        assert_eq!(client.post(&format!("{collection}/entries/count"), &body).await.expect(200).json()["count"], 0);
        let search = json!({"namespaces": ["n"], "vector": [1], "filter": filter});
        assert_eq!(client.post(&format!("{collection}/search"), &search).await.expect(200).json()["hits"], json!([]));
    }
    assert_entry_exists(client, collection).await;
    cluster.finish();
}
