//! Verifies that the main responses have exactly the fields shown in `docs/reference/http-api.md`.
//! An absent value is `null` instead of omitted, and no field is undocumented.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_have_exactly_the_documented_fields() {
    let cluster = Cluster::start(ClusterOptions::new("response_fields").workers(2)).await;
    let client = cluster.client();
    let documented = DocumentedResponses::read();
    check_collections(&client, &documented).await;
    check_writes(&client, &documented).await;
    check_reads(&client, &documented).await;
    check_imports(&client, &documented).await;
    check_searches(&client, &documented, &cluster.failpoint_dir()).await;
    check_recall(&client, &documented).await;
    check_namespaces_and_deletes(&client, &documented).await;
    check_admin_endpoints(&client, &documented).await;
    cluster.finish(&[]).await;
}

/// The JSON examples in `docs/reference/http-api.md`, each reduced to its set of field paths.
struct DocumentedResponses(Vec<BTreeSet<String>>);

impl DocumentedResponses {
    fn read() -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/http-api.md");
        let text = std::fs::read_to_string(path).unwrap();
        let blocks = text.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("json"));
        let examples = blocks.flat_map(|block| serde_json::Deserializer::from_str(block).into_iter::<Value>());
        Self(examples.map(|example| field_paths(&example.unwrap())).collect())
    }

    #[track_caller]
    fn assert_contains(&self, description: &str, response: &Value) {
        assert!(
            self.0.contains(&field_paths(response)),
            "docs/reference/http-api.md has no example with the fields of this {description}: {response}"
        );
    }
}

/// Returns the path of every field in `value`, such as `.hits[].key`.
fn field_paths(value: &Value) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    collect_field_paths("", value, &mut paths);
    paths
}

fn collect_field_paths(prefix: &str, value: &Value, paths: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                let path = format!("{prefix}.{name}");
                // Do not descend into user-defined metadata, PostgreSQL's plans, or nested
                // responses that are documented separately.
                if !["metadata", "pg_plan", "problem", "answer"].contains(&name.as_str()) {
                    collect_field_paths(&path, field, paths);
                }
                paths.insert(path);
            }
        }
        Value::Array(values) => {
            values.iter().for_each(|value| collect_field_paths(&format!("{prefix}[]"), value, paths))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

async fn check_collections(client: &TestClient, documented: &DocumentedResponses) {
    let path = "/v1/collections/full";
    let created = client.put(path, &json!({"dimensions": 2})).await.expect(201).json();
    documented.assert_contains("created collection", &created);
    documented.assert_contains("collection", &client.get(path).await.expect(200).json());
    documented.assert_contains("collection list", &client.get("/v1/collections").await.expect(200).json());
    client.put("/v1/collections/short_lived", &json!({})).await.expect(201);
    let dropped = client.delete("/v1/collections/short_lived").await.expect(200).json();
    documented.assert_contains("drop-collection response", &dropped);
}

async fn check_writes(client: &TestClient, documented: &DocumentedResponses) {
    let bare_path = entry_path("full", "n", "bare");
    let put = client.put(&bare_path, &json!({"vector": [1, 2]})).await.expect(201).json();
    documented.assert_contains("put response", &put);
    documented
        .assert_contains("patch response", &client.patch(&bare_path, &json!({"value": null})).await.expect(200).json());
    let entry = |key: &str| {
        json!({
            "namespace": "n", "key": key, "value": "v", "vector": [2, 1], "metadata": {"a": 1}, "tags": ["t"]
        })
    };
    let batch = json!({"entries": [entry("a"), entry("b")], "mode": "insert_only"});
    let written = client.post("/v1/collections/full/entries", &batch).await.expect(200).json();
    documented.assert_contains("batch response", &written);
    let batch = json!({"entries": [entry("a"), entry("c")], "mode": "insert_only"});
    let failed = client.post("/v1/collections/full/entries", &batch).await.expect(207).json();
    documented.assert_contains("partially failed batch response", &failed);
}

async fn check_reads(client: &TestClient, documented: &DocumentedResponses) {
    for key in ["bare", "a"] {
        let entry = client.get(&entry_path("full", "n", key)).await.expect(200).json();
        documented.assert_contains("entry", &entry);
    }
    let path = |action: &str| format!("/v1/collections/full/entries/{action}");
    let get = json!({"ids": [{"namespace": "n", "key": "a"}], "include": []});
    documented.assert_contains("get response", &client.post(&path("get"), &get).await.expect(200).json());
    let page = client.post(&path("list"), &json!({"namespace": "n", "limit": 1})).await.expect(200).json();
    assert!(page["next_cursor"].is_string(), "{page}");
    documented.assert_contains("list page", &page);
    let last = client.post(&path("list"), &json!({"namespace": "n"})).await.expect(200).json();
    assert!(last["next_cursor"].is_null(), "{last}");
    documented.assert_contains("last list page", &last);
    documented.assert_contains(
        "count response",
        &client.post(&path("count"), &json!({"namespace": "n"})).await.expect(200).json(),
    );
}

async fn check_imports(client: &TestClient, documented: &DocumentedResponses) {
    let valid_line = "{\"namespace\":\"n\",\"key\":\"i\",\"vector\":[1,1]}\n";
    documented.assert_contains("import summary", &client.import("full", valid_line).await);
    let summary = client.import("full", format!("{valid_line}no JSON\n")).await;
    documented.assert_contains("import summary with an invalid line", &summary);
}

async fn check_searches(client: &TestClient, documented: &DocumentedResponses, failpoint_dir: &Path) {
    let search = json!({"vector": [1, 1], "all": true, "explain": true, "include": ["vector"]});
    let mut response = client.post("/v1/collections/full/search", &search).await.expect(200).json();
    assert!(response["explain"].is_object() && !response["hits"].as_array().unwrap().is_empty(), "{response}");
    clear_warnings(&mut response["explain"]);
    documented.assert_contains("search response", &response);
    let mut unexplained = search.clone();
    unexplained["explain"] = json!(false);
    let searches = json!({"searches": [search, unexplained, {"vector": [1], "all": true}]});
    let mut batch = client.post("/v1/collections/full/search/batch", &searches).await.expect(200).json();
    documented.assert_contains("search batch response", &batch);
    clear_warnings(&mut batch["answers"][0]["answer"]["explain"]);
    documented.assert_contains("search response in a batch", &batch["answers"][0]["answer"]);
    // A field that was not requested is present and null.
    assert_eq!(batch["answers"][1]["answer"].get("explain"), Some(&Value::Null), "{batch}");
    let rejected = client.post("/v1/collections/full/search", &json!({"vector": [1], "all": true})).await;
    documented.assert_contains("problem", &rejected.expect_problem(422, "validation-failed"));
    for analyze in [false, true] {
        let explain = json!({"vector": [1, 1], "all": true, "analyze": analyze, "pg_plan": true});
        let mut explained = client.post("/v1/collections/full/search/explain", &explain).await.expect(200).json();
        clear_warnings(&mut explained);
        assert_eq!(
            (explained["answer"].is_object(), explained["phases"] != json!([])),
            (analyze, analyze),
            "{explained}"
        );
        documented.assert_contains(if analyze { "explanation" } else { "plan" }, &explained);
    }
    // With the agents' index maintenance paused, the index of a new collection is never built.
    std::fs::write(failpoint_dir.join("index-poll"), "").unwrap();
    let warning = poll::until("a search to fall back", Duration::from_secs(30), async || {
        client.delete("/v1/collections/unindexed").await;
        client.put("/v1/collections/unindexed", &json!({"dimensions": 2})).await.expect(201);
        let response = client.post("/v1/collections/unindexed/search", &search).await.expect(200).json();
        let mut warnings = response["explain"]["warnings"].as_array().unwrap().iter();
        warnings.find(|warning| warning["code"] == "fell_back").cloned().ok_or(response.to_string())
    })
    .await;
    std::fs::remove_file(failpoint_dir.join("index-poll")).unwrap();
    client.delete("/v1/collections/unindexed").await.expect(200);
    documented.assert_contains("warning", &warning);
    for (invalid_field, pointer) in [("analyse", ""), ("k", "/k")] {
        let mut body = json!({"vector": [1, 1], "all": true});
        body[invalid_field] = json!("x");
        let rejected = client.post("/v1/collections/full/search/explain", &body).await;
        let problem = rejected.expect_problem(422, "validation-failed");
        assert_eq!(problem["errors"][0]["pointer"], pointer, "{problem}");
    }
}

/// Empties the warnings, which vary with the row counts that the agents have reported so far.
fn clear_warnings(explanation: &mut Value) {
    assert!(explanation["warnings"].is_array(), "{explanation}");
    explanation["warnings"] = json!([]);
}

async fn check_recall(client: &TestClient, documented: &DocumentedResponses) {
    let path = "/v1/collections/full/recall";
    documented
        .assert_contains("recall measurement", &client.post(path, &json!({"sample": 2})).await.expect(200).json());
    documented.assert_contains("recall estimate list", &client.get(path).await.expect(200).json());
}

async fn check_namespaces_and_deletes(client: &TestClient, documented: &DocumentedResponses) {
    let path = "/v1/collections/full/namespaces";
    documented.assert_contains("namespace list", &client.get(path).await.expect(200).json());
    documented.assert_contains("namespace", &client.get(&format!("{path}/n")).await.expect(200).json());
    let ids = json!({"ids": [{"namespace": "n", "key": "a"}]});
    for (method, path, body) in [
        (Method::DELETE, entry_path("full", "n", "bare"), Value::Null),
        (Method::POST, "/v1/collections/full/entries/delete".to_owned(), ids),
        (Method::DELETE, format!("{path}/n"), Value::Null),
    ] {
        let deleted = client.request(method, &path).json(&body).send().await.expect(200).json();
        documented.assert_contains("delete response", &deleted);
    }
}

async fn check_admin_endpoints(client: &TestClient, documented: &DocumentedResponses) {
    for resource in ["cluster", "workers", "groups", "shards", "findings", "builds", "events", "traffic"] {
        documented.assert_contains(resource, &client.get(&format!("/v1/admin/{resource}")).await.expect(200).json());
    }
    documented.assert_contains("version", &client.get("/version").await.expect(200).json());
    let readiness = client.get("/readyz").await.expect(200).json();
    documented.assert_contains("readiness", &readiness);
}
