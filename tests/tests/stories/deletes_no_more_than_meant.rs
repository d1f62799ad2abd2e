//! A delete whose condition is missing, vacuous or in the wrong place is rejected and deletes nothing.

#![allow(clippy::unwrap_used)]

use cluster_tests::{Client, Cluster, ClusterOptions};
use http::Method;
use serde_json::{Value, json};

const NAMESPACE: &str = "/v1/collections/c/namespaces/n";
const DELETE: &str = "/v1/collections/c/entries/delete";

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
    vacuous_filters_are_rejected(&client).await;
    empty_alternatives_match_nothing(&client).await;
    client.get(&entry).await.expect(200);
    assert_eq!(client.delete(NAMESPACE).await.expect(200).json()["deleted"], 1);
    cluster.finish(&[]).await;
}

fn must(clause: Value) -> Value {
    json!({"must": [clause]})
}

async fn vacuous_filters_are_rejected(client: &Client) {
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
        let answer = client.post(DELETE, &body).await;
        assert!(answer.text().contains(&format!("DELETE {NAMESPACE}")), "{body}: {}", answer.text());
        answer.expect_problem(422, "validation-failed");
    }
    for filter in [json!({"must": null}), json!({"should": null}), must(json!({"field": "key", "in": null}))] {
        client
            .post(DELETE, &json!({"namespace": "n", "filter": filter}))
            .await
            .expect_problem(422, "validation-failed");
    }
}

async fn empty_alternatives_match_nothing(client: &Client) {
    for filter in [
        json!({"should": []}),
        must(json!({"field": "key", "in": []})),
        must(json!({"field": "metadata.doc", "in": []})),
        must(json!({"field": "tags", "any": []})),
    ] {
        let body = json!({"namespace": "n", "filter": filter});
        assert_eq!(client.post(DELETE, &body).await.expect(200).json()["deleted"], 0, "{filter}");
        assert_eq!(client.post("/v1/collections/c/entries/count", &body).await.expect(200).json()["count"], 0);
        let search = json!({"namespaces": ["n"], "vector": [1], "filter": filter});
        assert_eq!(client.post("/v1/collections/c/search", &search).await.expect(200).json()["hits"], json!([]));
    }
}
