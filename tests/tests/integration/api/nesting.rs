//! Verifies that every write rejects metadata that is nested too deeply or has the reserved key,
//! and that every interface can read the metadata that is accepted.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::mcp;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use serde_json::{Value, json};

const MAX_DEPTH: usize = 32;
/// `serde_json` parses the string under this key as JSON, with a new recursion limit.
const EMBEDDED_JSON_KEY: &str = "$serde_json::private::RawValue";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accepted_metadata_is_readable_and_deeper_nesting_is_rejected() {
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("nesting").workers(1) }).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);

    check_reads(&client, "deepest", &nested_objects(MAX_DEPTH)).await;
    // The JSON parser has its own limit of 128 levels.
    for depth in [MAX_DEPTH + 1, 126, 1_000] {
        check_writes_are_rejected(&client, &nested_objects(depth), "nested").await;
        check_writes_are_rejected(&client, &nested_arrays(depth), "nested").await;
    }
    for metadata in
        [format!(r#"{{"{EMBEDDED_JSON_KEY}":"1"}}"#), format!(r#"{{"a":[{{"b":1,"{EMBEDDED_JSON_KEY}":1}}]}}"#)]
    {
        check_writes_are_rejected(&client, &metadata, "reserved").await;
    }
    check_filters_with_the_reserved_key_are_rejected(&client).await;
    check_deep_filter_is_rejected(&client).await;
    check_mcp_arguments_are_rejected(&client).await;

    cluster.finish(&[]).await;
}

fn nested_objects(depth: usize) -> String {
    format!("{}1{}", r#"{"a":"#.repeat(depth), "}".repeat(depth))
}

/// Returns an object whose other levels are arrays.
fn nested_arrays(depth: usize) -> String {
    format!(r#"{{"a":{}{}}}"#, "[".repeat(depth - 1), "]".repeat(depth - 1))
}

async fn send_json(client: &TestClient, method: Method, path: &str, body: String) -> TestResponse {
    client.request(method, path).body("application/json", body).send().await
}

async fn check_reads(client: &TestClient, namespace: &str, metadata: &str) {
    let path = entry_path("c", namespace, "k");
    send_json(client, Method::PUT, &path, format!(r#"{{"vector":[1,0],"metadata":{metadata}}}"#)).await.expect(201);
    client.patch(&path, &json!({"tags": ["t"]})).await.expect(200);

    let search = json!({"searches": [{"vector": [1, 0], "namespaces": [namespace]}]});
    let mut texts = vec![
        client.get(&path).await.text(),
        client.get("/v1/collections/c/export").await.text(),
        client.post("/v1/collections/c/entries/list", &json!({"namespace": namespace})).await.text(),
        client.post("/v1/collections/c/search/batch", &search).await.text(),
    ];
    for (tool, arguments) in [
        ("list_memories", json!({"collection": "c"})),
        ("get_memories", json!({"collection": "c", "namespace": namespace, "keys": ["k"]})),
        ("search_memories", json!({"collection": "c", "vector": [1, 0]})),
    ] {
        texts.push(mcp::call(client, tool, &arguments).await.unwrap());
    }

    for text in texts {
        assert!(text.replace(' ', "").contains(&metadata.replace(' ', "")), "{text}");
    }
}

async fn check_writes_are_rejected(client: &TestClient, metadata: &str, reason: &str) {
    let path = entry_path("c", "deepest", "k");
    let entry = format!(r#"{{"namespace":"n","key":"k","vector":[1,0],"metadata":{metadata}}}"#);
    let change = format!(r#"{{"metadata":{metadata}}}"#);
    let filter = json!({"must": [{"field": "key", "eq": "k"}]});
    let update = format!(r#"{{"namespace":"deepest","filter":{filter},"patch":{change}}}"#);
    for (method, path, body, pointer) in [
        (Method::PUT, path.as_str(), change.clone(), "/metadata"),
        (Method::PATCH, path.as_str(), change, "/metadata"),
        (Method::POST, "/v1/collections/c/entries", format!(r#"{{"entries":[{entry}]}}"#), "/entries/0/metadata"),
        (Method::POST, "/v1/collections/c/entries/update", update, "/patch/metadata"),
    ] {
        let problem = send_json(client, method, path, body).await.expect_problem(422, "validation-failed");
        assert_reports(&problem, reason, pointer);
    }

    let written = json!({"version": 1, "created_at": "2026-01-02T03:04:05Z", "updated_at": "2026-01-02T03:04:05Z"});
    let backup_line = format!(r#"{{"entry":{entry},"written":{written}}}"#);
    for (route, line) in [("import", entry), ("restore", backup_line)] {
        let request = client.request(Method::POST, &format!("/v1/collections/c/{route}"));
        let report = request.body("application/x-ndjson", line).send().await.expect(200).lines().pop().unwrap();
        assert_eq!(report["written"], 0, "{report}");
        assert_reports(&report["first_failures"][0]["problem"], reason, "/metadata");
    }
}

fn assert_reports(problem: &Value, reason: &str, pointer: &str) {
    assert!(problem["detail"].as_str().unwrap().contains(reason), "{problem}");
    assert!(problem["errors"][0]["pointer"].as_str().unwrap().contains(pointer), "{problem}");
}

async fn check_filters_with_the_reserved_key_are_rejected(client: &TestClient) {
    for clause in [
        json!({"field": format!("metadata.{EMBEDDED_JSON_KEY}"), "eq": 1}),
        json!({"field": "metadata.a", "eq": {EMBEDDED_JSON_KEY: "1"}}),
    ] {
        let search = json!({"vector": [1, 0], "all": true, "filter": {"must": [clause]}});
        let response = client.post("/v1/collections/c/search", &search).await;
        assert_reports(&response.expect_problem(422, "validation-failed"), "reserved", "/filter");
    }
}

async fn check_deep_filter_is_rejected(client: &TestClient) {
    let filter = format!("{}{{}}{}", r#"{"must":[{"filter":"#.repeat(100), "}]}".repeat(100));
    let search = format!(r#"{{"vector":[1,0],"all":true,"filter":{filter}}}"#);
    let response = send_json(client, Method::POST, "/v1/collections/c/search", search).await;
    assert_reports(&response.expect_problem(422, "validation-failed"), "nested", "/filter");
}

async fn check_mcp_arguments_are_rejected(client: &TestClient) {
    let arguments = |metadata: &str| {
        format!(r#"{{"collection":"c","namespace":"n","value":"v","vector":[1,0],"metadata":{metadata}}}"#)
    };
    let response = mcp::send(client, "store_memory", &arguments(&nested_objects(MAX_DEPTH + 1))).await.expect(200);
    assert!(response.text().contains("nested 33 levels deep"), "{}", response.text());

    // Each round of embedding adds 100 levels for a parser that gives the key its special meaning.
    let mut embedded = "1".to_owned();
    for _ in 0..200 {
        let escaped = embedded.replace('\\', r"\u005c").replace('"', r"\u0022");
        embedded = format!(r#"{}{{"{EMBEDDED_JSON_KEY}":"{escaped}"}}{}"#, "[".repeat(100), "]".repeat(100));
    }
    for metadata in [nested_objects(1_000), format!(r#"{{"a":{embedded}}}"#)] {
        mcp::send(client, "store_memory", &arguments(&metadata)).await.expect_problem(422, "validation-failed");
    }
}
