//! Verifies that a collection's embedder computes the vectors of writes and searches, and that a
//! write stores nothing if the embedder fails. `tests/embedder.sh` tests a real model server.

#![allow(clippy::unwrap_used)]

mod real_models;
mod reembed;

use cluster_tests::api::entries::{entry_path, statuses};
use cluster_tests::api::keys;
use cluster_tests::fixtures::embedding_server::{EmbeddingServer, Reply, vector_of};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::io::Write;

const API_KEY: &str = "sk-embedder-test-secret";
const ENTRIES_PATH: &str = "/v1/collections/c/entries";
const SEARCH_PATH: &str = "/v1/collections/c/search";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_is_embedded_on_every_path_and_failures_store_nothing() {
    let server = EmbeddingServer::start().await;
    let mut key_file = tempfile::NamedTempFile::new().unwrap();
    writeln!(key_file, "{API_KEY}").unwrap();
    let options = ClusterOptions::new("embedders")
        .workers(2)
        .long_deadline()
        .env("ATOLL__EMBEDDERS__PETS__URL", server.url())
        .env("ATOLL__EMBEDDERS__PETS__MODEL", "pet-model")
        .env("ATOLL__EMBEDDERS__PETS__API_KEY_FILE", key_file.path().to_str().unwrap())
        .env("ATOLL__EMBEDDERS__PETS__QUERY_PREFIX", "q: ")
        .env("ATOLL__EMBEDDERS__PETS__DOCUMENT_PREFIX", "d: ")
        .env("ATOLL__EMBEDDERS__PETS__DIMENSIONS", "3")
        .env("ATOLL__EMBEDDERS__PETS__BATCH_SIZE", "2")
        // With one call at a time, the order of the calls is deterministic.
        .env("ATOLL__EMBEDDERS__PETS__CONCURRENCY", "1");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();

    check_collection_settings(&client).await;
    check_put_and_patch(&client, &server).await;
    check_batch(&client, &server).await;
    check_import_and_restore(&client, &server).await;
    check_search(&client, &server).await;
    check_retries(&client, &server).await;
    check_failures(&client, &server).await;
    let admin = client.with_key(&keys::create(&client, "admin", &[]).await);
    check_scoped_keys(&admin, &server).await;
    // This check is last, because the abandoned call may reach the server at any later time.
    check_client_deadline(&admin, &server).await;

    let leaks = keys::files_containing(&cluster.dev_dir().join("logs"), &[API_KEY]);
    assert!(leaks.is_empty(), "the API key was logged in {leaks:?}");
    cluster.finish(&["failed to embed text"]).await;
}

/// The server acts as the proxy of a host that does not exist. It cannot answer the requests of
/// `atoll dev`, so the cluster starts only if requests to loopback addresses bypass the proxy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn embedder_is_called_through_the_proxy() {
    let proxy = EmbeddingServer::start().await;
    let options = ClusterOptions::new("embedder_proxy")
        .env("HTTP_PROXY", proxy.url().trim_end_matches("/v1/embeddings"))
        .env("NO_PROXY", "")
        .env("ATOLL__EMBEDDERS__PETS__URL", "http://embedder.invalid/v1/embeddings")
        .env("ATOLL__EMBEDDERS__PETS__MODEL", "pet-model");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();

    client.put("/v1/collections/c", &json!({"dimensions": 3, "embedder": "pets"})).await.expect(201);
    client.wait_until_active("c").await;
    client.put(&path("a"), &json!({"value": "cat"})).await.expect(201);

    assert_eq!(proxy.take_inputs(), json!([["hello"], ["cat"]]), "the first call checks the dimensions");
    cluster.finish(&[]).await;
}

fn path(key: &str) -> String {
    entry_path("c", "n", key)
}

async fn stored_vector(client: &TestClient, collection: &str, namespace: &str, key: &str) -> Value {
    client.get(&entry_path(collection, namespace, key)).await.expect(200).json()["vector"].clone()
}

async fn entry_count(client: &TestClient) -> u64 {
    client.post("/v1/collections/c/entries/count", &json!({})).await.expect(200).json()["count"].as_u64().unwrap()
}

fn to_ndjson(lines: &[Value]) -> String {
    lines.iter().map(|line| format!("{line}\n")).collect()
}

async fn check_collection_settings(client: &TestClient) {
    for (settings, pointer, expected) in [
        (json!({"dimensions": 3, "embedder": "other"}), "/embedder", "pets"),
        (json!({"dimensions": 4, "embedder": "pets"}), "/dimensions", "returns 3 dimensions, not 4"),
    ] {
        let problem = client.put("/v1/collections/c", &settings).await.expect_problem(422, "validation-failed");
        assert_eq!(problem["errors"][0]["pointer"], pointer);
        assert!(problem["detail"].as_str().unwrap().contains(expected), "{problem}");
    }
    let settings = json!({"dimensions": 3, "embedder": "pets", "text_index": {"language": "english"}});
    client.put("/v1/collections/c", &settings).await.expect(201);
    let settings = json!({"dimensions": 3, "embedder": "pets", "distribution": "reference"});
    client.put("/v1/collections/copied", &settings).await.expect(201);
}

async fn check_put_and_patch(client: &TestClient, server: &EmbeddingServer) {
    client.put(&path("a"), &json!({"value": "cat"})).await.expect(201);
    let calls = server.take_calls();
    assert_eq!(calls.len(), 1);
    assert_eq!(calls[0].body, json!({"model": "pet-model", "input": ["d: cat"], "dimensions": 3}));
    assert_eq!(calls[0].authorization, format!("Bearer {API_KEY}"));
    assert_eq!(client.get(&path("a")).await.expect(200).json()["value"], "cat", "the prefix is not stored");

    let (given, no_calls) = (json!([7.0, 8.0, 9.0]), json!([]));
    for (method, body, vector, inputs) in [
        (Method::PATCH, json!({"tags": ["t"]}), vector_of("cat"), no_calls.clone()),
        (Method::PATCH, json!({"value": "dog"}), vector_of("dog"), json!([["d: dog"]])),
        (Method::PATCH, json!({"value": null}), Value::Null, no_calls.clone()),
        (Method::PATCH, json!({"value": "cat", "vector": given}), given.clone(), no_calls.clone()),
        (Method::PUT, json!({"value": "cat", "vector": null}), Value::Null, no_calls.clone()),
        (Method::PUT, json!({"value": "dog dog"}), vector_of("dog dog"), json!([["d: dog dog"]])),
        (Method::PUT, json!({"value": " "}), Value::Null, no_calls.clone()),
        (Method::PUT, json!({"value": "cat", "vector": given}), given.clone(), no_calls.clone()),
        (Method::PUT, json!({}), Value::Null, no_calls.clone()),
    ] {
        client.request(method.clone(), &path("a")).json(&body).send().await.expect(200);
        assert_eq!(stored_vector(client, "c", "n", "a").await, vector, "{method} {body}");
        assert_eq!(server.take_inputs(), inputs, "{method} {body}");
    }

    client.put(&path("a"), &json!({"value": "cat", "tags": [""]})).await.expect(422);
    assert_eq!(server.take_inputs(), no_calls, "an invalid write must not be embedded");

    // A retry is recognized even if the embedder returns a different vector.
    for reply in [Reply::Vectors, Reply::Constant(&[4, 5, 6])] {
        server.script(&[reply]);
        let request = client.request(Method::PUT, &path("once")).header("idempotency-key", "k");
        request.json(&json!({"value": "cat"})).send().await.expect(201);
        assert_eq!(stored_vector(client, "c", "n", "once").await, vector_of("cat"));
    }
    server.script(&[]);
    server.take_calls();
}

async fn check_batch(client: &TestClient, server: &EmbeddingServer) {
    let entries = json!([
        {"namespace": "pets", "key": "cat", "value": "cat"},
        {"namespace": "pets", "key": "none", "value": "fish", "vector": null},
        {"namespace": "farm", "key": "dog", "value": "dog"},
        {"namespace": "pets", "key": "dogs", "value": "dog dog"},
    ]);
    for collection in ["c", "copied"] {
        let path = format!("/v1/collections/{collection}/entries");
        let response = client.post(&path, &json!({"entries": entries})).await.expect(200).json();
        assert_eq!(statuses(&response), ["created"; 4]);
        assert_eq!(server.take_inputs(), json!([["d: cat", "d: dog"], ["d: dog dog"]]));
        for entry in entries.as_array().unwrap() {
            let field = |name: &str| entry[name].as_str().unwrap();
            let expected = entry.get("vector").cloned().unwrap_or_else(|| vector_of(field("value")));
            assert_eq!(stored_vector(client, collection, field("namespace"), field("key")).await, expected);
        }
    }
}

async fn check_import_and_restore(client: &TestClient, server: &EmbeddingServer) {
    let lines = to_ndjson(&[
        json!({"namespace": "file", "key": "value", "value": "cat cat"}),
        json!({"namespace": "file", "key": "text", "text": "dog"}),
        json!({"namespace": "file", "key": "null", "value": "cat", "vector": null}),
        json!({"namespace": "file", "key": "empty"}),
    ]);
    for collection in ["c", "copied"] {
        let report = client.import(collection, lines.clone()).await;
        assert_eq!((&report["written"], &report["problem"]), (&json!(4), &Value::Null), "{report}");
        assert_eq!(server.take_inputs(), json!([["d: cat cat", "d: dog"]]));
        for (key, vector) in
            [("value", vector_of("cat cat")), ("text", vector_of("dog")), ("null", Value::Null), ("empty", Value::Null)]
        {
            assert_eq!(stored_vector(client, collection, "file", key).await, vector, "{key}");
        }
    }

    let written = json!({"version": 1, "created_at": "2026-01-02T03:04:05Z", "updated_at": "2026-01-02T03:04:05Z"});
    let model = client.get("/v1/collections/c").await.expect(200).json()["model"].clone();
    let entries = [
        json!({"namespace": "backup", "key": "null", "value": "cat", "vector": null, "vector_model": model}),
        json!({"namespace": "backup", "key": "omitted", "value": "cat", "vector_model": model}),
    ];
    let lines = to_ndjson(&entries.map(|entry| json!({"entry": entry, "written": written})));
    let restore = client.request(Method::POST, "/v1/collections/c/restore").body("application/x-ndjson", lines);
    let report = restore.send().await.expect(200).lines().pop().unwrap();
    assert_eq!((&report["written"], &report["failed"]), (&json!(1), &json!(1)), "{report}");
    assert_eq!(server.take_inputs(), json!([]), "a restore with the same model must not embed");
}

/// Searches the namespace `pets`, and returns the first hit's key.
async fn best_key(client: &TestClient, mode: &str, text: &str) -> Value {
    let search = json!({"text": text, "mode": mode, "namespaces": ["pets"]});
    client.post(SEARCH_PATH, &search).await.expect(200).json()["hits"][0]["key"].clone()
}

async fn check_search(client: &TestClient, server: &EmbeddingServer) {
    assert_eq!(best_key(client, "vector", "cat").await, "cat");
    assert_eq!(best_key(client, "hybrid", "dog").await, "dogs");
    assert_eq!(server.take_inputs(), json!([["q: cat"], ["q: dog"]]));

    let without_mode = client.post(SEARCH_PATH, &json!({"text": "dog", "namespaces": ["pets"]})).await;
    assert_eq!(without_mode.expect(200).json()["mode"], "hybrid");

    assert_eq!(best_key(client, "hybrid", "cat").await, "cat");
    assert_eq!(best_key(client, "vector", "dog").await, "dogs");
    assert_eq!(best_key(client, "keyword", "fish").await, "none");
    assert_eq!(server.take_inputs(), json!([]), "repeated texts are cached, and keywords need no vector");
}

async fn check_retries(client: &TestClient, server: &EmbeddingServer) {
    server.script(&[Reply::RateLimited(0), Reply::Status(500), Reply::Disconnect, Reply::Vectors]);
    client.put(&path("retried"), &json!({"value": "cat"})).await.expect(201);
    assert_eq!(server.take_calls().len(), 4);
    assert_eq!(stored_vector(client, "c", "n", "retried").await, vector_of("cat"));
}

async fn check_failures(client: &TestClient, server: &EmbeddingServer) {
    let count_before = entry_count(client).await;
    let entry = |i| json!({"namespace": format!("failed{i}"), "key": "k", "value": "cat"});
    let batch = json!({"entries": (0..4).map(entry).collect::<Value>()});
    for (reply, attempts, status, code, detail) in [
        (Reply::Constant(&[1, 2]), 1, 502, "embedder-failed", "expected 3 dimensions, got 2"),
        (Reply::Constant(&[0, 0, 0]), 1, 502, "embedder-failed", "zero vector"),
        (Reply::Status(401), 1, 502, "embedder-failed", "api_key_file"),
        // The second attempt shows that the endpoint rejects any text.
        (Reply::Status(400), 2, 422, "text-rejected", "scripted failure"),
        (Reply::Status(503), 4, 503, "embedder-unavailable", "status 503"),
        (Reply::Disconnect, 4, 503, "embedder-unavailable", "unreachable"),
        // A retry in 1 hour would be too late.
        (Reply::RateLimited(3_600), 1, 503, "embedder-unavailable", "status 429"),
    ] {
        // The batch's first call succeeds, and its second fails.
        server.script(&[Reply::Vectors, reply]);
        let response = client.post(ENTRIES_PATH, &batch).await;
        let text = response.text();
        response.expect_problem(status, code);
        assert!(text.contains(detail) && !text.contains(API_KEY) && !text.contains("127.0.0.1"), "{text}");
        assert_eq!(server.take_calls().len(), 1 + attempts, "{reply:?}");
    }

    server.script(&[Reply::Constant(&[1, 2])]);
    let report = client.import("c", to_ndjson(&[entry(0)])).await;
    assert_eq!((&report["written"], &report["problem"]["code"]), (&json!(0), &json!("embedder-failed")), "{report}");
    client.patch(&path("retried"), &json!({"value": "dog"})).await.expect_problem(502, "embedder-failed");
    assert_eq!(client.get(&path("retried")).await.expect(200).json()["value"], "cat");
    client.post(SEARCH_PATH, &json!({"text": "a cat", "all": true})).await.expect_problem(502, "embedder-failed");
    assert_eq!(entry_count(client).await, count_before);

    server.script(&[]);
    assert_eq!(best_key(client, "vector", "a cat").await, "cat", "a failure must not be cached");
    server.take_calls();
}

async fn check_scoped_keys(admin: &TestClient, server: &EmbeddingServer) {
    let tenant = admin.with_key(&keys::create(admin, "write", &["pets"]).await);
    let forbidden = json!({"namespace": "farm", "key": "k", "value": "cat"});
    tenant.put(&entry_path("c", "farm", "k"), &json!({"value": "cat"})).await.expect(403);
    tenant.patch(&entry_path("c", "farm", "dog"), &json!({"value": "cat"})).await.expect(403);
    let entries = json!([{"namespace": "pets", "key": "k", "value": "cat"}, forbidden]);
    tenant.post(ENTRIES_PATH, &json!({"entries": entries})).await.expect(403);
    assert_eq!(tenant.import("c", to_ndjson(&[forbidden])).await["failed"], 1);
    tenant.post(SEARCH_PATH, &json!({"text": "cow", "namespaces": ["farm"]})).await.expect(403);
    assert_eq!(server.take_inputs(), json!([]), "a forbidden request must not reach the embedder");

    for _ in 0..2 {
        assert_eq!(best_key(&tenant, "vector", "cat").await, "cat");
    }
    assert_eq!(server.take_inputs(), json!([["q: cat"]]), "a key must not use the cached texts of other grants");
}

async fn check_client_deadline(client: &TestClient, server: &EmbeddingServer) {
    server.script(&[Reply::Hang]);
    let request = client.request(Method::PUT, &path("late")).header("x-timeout-ms", "200");
    request.json(&json!({"value": "cat"})).send().await.expect_problem(504, "deadline-exceeded");
    client.get(&path("late")).await.expect(404);
}
