//! Verifies that a delete whose condition is missing, vacuous or in the wrong part of the request
//! is rejected and deletes nothing.
//!
//! A filter is vacuous if it is always true, or if its only condition is an empty prefix or lower
//! bound, which suggests an unset variable in the client.

#![allow(clippy::unwrap_used)]

use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};

const NAMESPACE_PATH: &str = "/v1/collections/c/namespaces/n";
const DELETE_PATH: &str = "/v1/collections/c/entries/delete";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_without_an_effective_condition_is_rejected() {
    let cluster = Cluster::start(ClusterOptions::new("delete_validation").workers(1)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 1})).await.expect(201);
    let entry = format!("{NAMESPACE_PATH}/entries/a");
    client.put(&entry, &json!({"vector": [1]})).await.expect(201);

    let filter = json!({"filter": {"must": [{"field": "key", "eq": "other"}]}});
    // Ignoring the unexpected body or query string would delete more than the client intended.
    for rejected in [
        client.request(Method::DELETE, NAMESPACE_PATH).json(&filter).send().await,
        client.delete(&format!("{NAMESPACE_PATH}?dry_run=true")).await,
        client.delete(&format!("{entry}?b")).await,
        client.delete("/v1/collections/c?if_empty=true").await,
        client.post("/v1/collections/c/entries/delete?limit=0", &json!({"namespace": "n"})).await,
    ] {
        rejected.expect_problem(422, "validation-failed");
    }
    vacuous_filters_are_rejected(&client).await;
    empty_alternatives_match_nothing(&client).await;
    client.get(&entry).await.expect(200);
    assert_eq!(client.delete(NAMESPACE_PATH).await.expect(200).json()["deleted"], 1);
    cluster.finish(&[]).await;
}

fn must(clause: Value) -> Value {
    json!({"must": [clause]})
}

async fn vacuous_filters_are_rejected(client: &TestClient) {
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
        let response = client.post(DELETE_PATH, &body).await;
        assert!(response.text().contains(&format!("DELETE {NAMESPACE_PATH}")), "{body}: {}", response.text());
        response.expect_problem(422, "validation-failed");
    }
    for filter in [json!({"must": null}), json!({"should": null}), must(json!({"field": "key", "in": null}))] {
        client
            .post(DELETE_PATH, &json!({"namespace": "n", "filter": filter}))
            .await
            .expect_problem(422, "validation-failed");
    }
}

async fn empty_alternatives_match_nothing(client: &TestClient) {
    for filter in [
        json!({"should": []}),
        must(json!({"field": "key", "in": []})),
        must(json!({"field": "metadata.doc", "in": []})),
        must(json!({"field": "tags", "any": []})),
    ] {
        let body = json!({"namespace": "n", "filter": filter});
        assert_eq!(client.post(DELETE_PATH, &body).await.expect(200).json()["deleted"], 0, "{filter}");
        assert_eq!(client.post("/v1/collections/c/entries/count", &body).await.expect(200).json()["count"], 0);
        let search = json!({"namespaces": ["n"], "vector": [1], "filter": filter});
        assert_eq!(client.post("/v1/collections/c/search", &search).await.expect(200).json()["hits"], json!([]));
    }
}
