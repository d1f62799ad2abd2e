//! Verifies that appends get ascending keys, and that a retry returns the same keys and stores nothing.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::reshard::ReshardRequest;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use serde_json::{Value, json};
use std::ops::Range;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_append_keeps_its_keys_across_coordinators_and_resharding() {
    let cluster = Cluster::start(ClusterOptions::new("appends").workers(2).coordinators(2)).await;
    let (client, other_client) = (cluster.client_for(1), cluster.client_for(2));
    client.put("/v1/collections/log", &json!({})).await.expect(201);
    other_client.wait_until_active("log").await;

    let first = keys(append(&client, None, 0..1_000).await);
    let second = keys(append(&client, Some("second"), 1_000..1_100).await);
    assert_eq!(keys(append(&other_client, Some("second"), 1_000..1_100).await), second);

    // The keys now select the shards, so a retry with other keys would miss the stored outcomes.
    ReshardRequest::spread("stream", 4).run(&client).await;
    assert_eq!(keys(append(&other_client, Some("second"), 1_000..1_100).await), second);

    let attempt = |client| append(client, Some("third"), 1_100..1_200);
    let (third, duplicate) = tokio::join!(attempt(&client), attempt(&other_client));
    let third = keys(third);
    assert_eq!(keys(duplicate), third);

    append(&client, Some("third"), 0..1).await.expect_problem(422, "idempotency-key-reused");

    let generated = [first, second, third].concat();
    let expected: Vec<_> = generated.into_iter().zip(0..).map(|(key, number)| (key, number.to_string())).collect();
    assert_eq!(list_in_key_order(&client).await, expected);

    invalid_appends_store_nothing(&client).await;
    cluster.finish(&[r#""target":"openraft::"#]).await;
}

async fn invalid_appends_store_nothing(client: &TestClient) {
    append(client, Some("corrected"), 0..1_001).await.expect_problem(422, "validation-failed");
    assert_eq!(keys(append(client, Some("corrected"), 0..1).await).len(), 1);
    assert_eq!(keys(append(client, Some("empty"), 0..0).await).len(), 0);

    let with_key = json!({"namespace": "stream", "entries": [{"key": "mine"}]});
    client.post("/v1/collections/log/entries/append", &with_key).await.expect_problem(422, "validation-failed");

    client.put("/v1/collections/small", &json!({"distribution": "reference"})).await.expect(201);
    let body = json!({"namespace": "stream", "entries": [{}]});
    client.post("/v1/collections/small/entries/append", &body).await.expect_problem(422, "validation-failed");
}

async fn append(client: &TestClient, idempotency_key: Option<&str>, numbers: Range<u32>) -> TestResponse {
    let entries: Vec<Value> = numbers.map(|number| json!({"value": number.to_string()})).collect();
    let request = client.request(Method::POST, "/v1/collections/log/entries/append");
    let request = request.json(&json!({"namespace": "stream", "entries": entries}));

    match idempotency_key {
        Some(key) => request.header("Idempotency-Key", key).send().await,
        None => request.send().await,
    }
}

fn keys(response: TestResponse) -> Vec<String> {
    let body = response.expect(200).json();
    let results = body["results"].as_array().unwrap();
    assert!(results.iter().all(|result| result["status"] == "created"), "{body}");

    results.iter().map(|result| result["key"].as_str().unwrap().to_owned()).collect()
}

/// Returns each entry's key and value.
async fn list_in_key_order(client: &TestClient) -> Vec<(String, String)> {
    let mut entries = Vec::new();
    let mut request = json!({"namespace": "stream", "limit": 1_000});

    loop {
        let page = client.post("/v1/collections/log/entries/list", &request).await.expect(200).json();
        for entry in page["entries"].as_array().unwrap() {
            entries.push((entry["key"].as_str().unwrap().to_owned(), entry["value"].as_str().unwrap().to_owned()));
        }

        if page["next_cursor"].is_null() {
            return entries;
        }
        request["cursor"] = page["next_cursor"].clone();
    }
}
