//! Verifies that one API key's searches cannot take all of an embedder's capacity.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::keys::{self, KEYS_PATH};
use cluster_tests::fixtures::embedding_server::{EmbeddingServer, Reply};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const CONCURRENCY: usize = 4;
const SEARCH_PATH: &str = "/v1/collections/c/search";
const BATCH_PATH: &str = "/v1/collections/c/search/batch";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn searches_of_one_key_get_only_a_share_of_the_embedder() {
    let server = EmbeddingServer::start().await;
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("embedder_limits").workers(1) }
        .env("ATOLL__EMBEDDERS__PETS__URL", server.url())
        .env("ATOLL__EMBEDDERS__PETS__MODEL", "pet-model")
        .env("ATOLL__EMBEDDERS__PETS__TIMEOUT_MS", "600000")
        .env("ATOLL__EMBEDDERS__PETS__CONCURRENCY", CONCURRENCY.to_string());
    let cluster = Cluster::start(options).await;
    let admin = cluster.client().with_key(&keys::create(&cluster.client(), "admin", &[]).await);
    let settings = json!({"dimensions": 3, "embedder": "pets", "text_index": {}});
    admin.put("/v1/collections/c", &settings).await.expect(201);
    server.take_calls();

    check_search_of_no_namespaces(&admin, &server).await;
    check_rate_limit_of_a_batch(&admin, &server).await;
    check_share_of_calls(&admin, &server).await;
    check_abandoned_calls_keep_their_permits(&admin, &server).await;

    cluster.finish(&[r#""code":"deadline-exceeded""#]).await;
}

/// Returns a batch of 32 searches with different texts.
fn batch(namespace: &str) -> Value {
    let search = |number| json!({"text": format!("{namespace} {number}"), "namespaces": [namespace]});
    json!({"searches": (0..32).map(search).collect::<Value>()})
}

async fn check_search_of_no_namespaces(client: &TestClient, server: &EmbeddingServer) {
    for mode in ["vector", "hybrid"] {
        let search = json!({"text": "cat", "mode": mode, "namespaces": []});
        assert_eq!(client.post(SEARCH_PATH, &search).await.expect(200).json()["hits"], json!([]));
        client.post("/v1/collections/c/search/explain", &search).await.expect(200);
    }
    assert_eq!(server.take_inputs(), json!([]));
}

async fn check_rate_limit_of_a_batch(admin: &TestClient, server: &EmbeddingServer) {
    let key = json!({"name": "trial", "access": "read", "rate_limit": {"requests_per_second": 1, "burst": 3}});
    let created = admin.post(KEYS_PATH, &key).await.expect(200).json();
    let client = admin.with_key(created["key"].as_str().unwrap());

    let response = client.post(BATCH_PATH, &batch("trial")).await.expect(200).json();
    let items = response["answers"].as_array().unwrap();
    let rejected = items.iter().filter(|item| item["problem"]["code"] == "rate-limited").count();

    assert!(items[..3].iter().all(|item| item["answer"].is_object()), "{response}");
    assert!(rejected > 0, "{response}");
    assert_eq!(server.take_calls().len(), items.len() - rejected);
}

async fn check_share_of_calls(admin: &TestClient, server: &EmbeddingServer) {
    let flooder = admin.with_key(&keys::create(admin, "read", &["a"]).await);
    let other = admin.with_key(&keys::create(admin, "read", &["b"]).await);
    server.script(&[Reply::Hang]);
    let flood = tokio::spawn(async move {
        let request = flooder.request(Method::POST, BATCH_PATH).header("x-timeout-ms", "60000");
        request.json(&batch("a")).send().await.status
    });
    let mut calls = 0;
    poll::until("the flood to reach the embedder", Duration::from_secs(30), async || {
        calls += server.take_calls().len();
        if calls >= CONCURRENCY / 2 { Ok(()) } else { Err(format!("{calls} calls have arrived")) }
    })
    .await;

    server.script(&[]);
    other.post(SEARCH_PATH, &json!({"text": "cat", "namespaces": ["b"]})).await.expect(200);

    assert_eq!(calls, CONCURRENCY / 2);
    assert_eq!(server.take_inputs(), json!([["cat"]]), "the flood's other searches must still wait");
    flood.abort();
}

async fn check_abandoned_calls_keep_their_permits(admin: &TestClient, server: &EmbeddingServer) {
    let impatient = admin.with_key(&keys::create(admin, "write", &["c"]).await);
    server.script(&[Reply::Hang]);

    for number in 0..2 * CONCURRENCY {
        let request = impatient.request(Method::POST, SEARCH_PATH).header("x-timeout-ms", "200");
        let search = json!({"text": format!("cat {number}"), "namespaces": ["c"]});
        request.json(&search).send().await.expect_problem(504, "deadline-exceeded");
    }

    assert!(server.take_calls().len() <= CONCURRENCY / 2);
}
