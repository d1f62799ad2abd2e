//! Verifies that `explain` with `pg_plan` treats keys, tags and metadata as data, never as SQL.

#![allow(clippy::unwrap_used)]

use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};

const SEARCH_PATH: &str = "/v1/collections/c/search";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_does_not_interpret_values_as_sql() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("explain_quoting").workers(1).without_cache() };
    let cluster = Cluster::start(options).await;
    let (client, vector) = (cluster.client(), [1, 2, 3]);
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let key = r"'; \'); drop schema atoll cascade; -- $1 \";
    let entry = json!({"namespace": "n", "key": key, "vector": vector, "tags": [key], "metadata": {key: key}});
    let path = "/v1/collections/c/entries";
    client.post(path, &json!({"entries": [entry]})).await.expect(200);
    let filters = json!([
        {"field": "key", "eq": key}, {"field": "key", "prefix": key}, {"field": "tags", "any": [key, "\"{},'"]},
        {"field": format!("metadata.{key}"), "eq": key}, {"field": format!("metadata.{key}"), "in": [key, 7, null]},
        {"field": format!("metadata.{key}"), "range": {"gte": key}},
        {"field": "created_at", "range": {"gt": "2020-01-01T00:00:00Z"}},
    ]);
    let search = json!({"like": {"namespace": "n", "key": key}, "all": true, "k": 3, "group_by": "namespace"});
    let by_metadata = json!({"vector": vector, "all": true, "group_by": "metadata.'; -- $1", "group_size": 2});
    let mut bodies = vec![search, by_metadata];
    for filter in filters.as_array().unwrap() {
        let mut body = json!({"vector": vector, "namespaces": ["n", "other"], "k": 3});
        body["filter"] = json!({"must": [filter]});
        bodies.push(body);
    }
    for body in bodies {
        let explanation = explain(&client, &body, true).await;
        let response = client.post(SEARCH_PATH, &body).await.expect(200).json();
        assert_eq!(explanation["answer"]["hits"], response["hits"], "{body}");
        assert!(body["filter"].is_null() || response["hits"][0]["key"] == key, "{body}: {response}");
        for shard in explanation["shards"].as_array().unwrap() {
            assert!(shard["pg_plan"]["Plan"].is_object(), "{body}: {explanation}");
        }
    }
    cluster.finish(&[]).await;
}

/// Explains a search, including PostgreSQL's query plans.
async fn explain(client: &TestClient, search: &Value, analyze: bool) -> Value {
    let mut body = search.clone();
    body["analyze"] = json!(analyze);
    body["pg_plan"] = json!(true);
    client.post(&format!("{SEARCH_PATH}/explain"), &body).await.expect(200).json()
}
