//! Verifies that the OpenAPI document, `docs/reference/http-api.md` and the served routes agree.

#![allow(clippy::unwrap_used)]

use cluster_tests::{Cluster, ClusterOptions, SharedCluster};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

const METHODS: [&str; 5] = ["GET", "POST", "PUT", "PATCH", "DELETE"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openapi_routes_match_the_documentation() {
    let cluster = SharedCluster::join().await;
    let client = &cluster.client();

    let response = client.get("/openapi.json").await.expect(200);
    assert_eq!(response.header("content-type"), "application/json");
    let api = response.json();
    assert!(api["openapi"].as_str().unwrap().starts_with("3.1"), "{}", api["openapi"]);
    assert_eq!(api["info"]["title"], "Atoll");
    let mut described = BTreeSet::new();
    let mut operation_ids = BTreeSet::new();
    for (path, item) in api["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let route = format!("{} {path}", method.to_uppercase());
            assert!(operation["summary"].as_str().is_some_and(|text| !text.is_empty()), "{route}: {operation}");
            assert!(operation["responses"]["200"].is_object(), "{route}: {operation}");
            let default = &operation["responses"]["default"]["content"]["application/problem+json"];
            assert!(
                default.is_object() || !path.starts_with("/v1/"),
                "{route} documents no error response: {operation}"
            );
            let has_key = operation["security"][0]["api_key"].is_array();
            assert_eq!(has_key, path.starts_with("/v1/"), "{route}: {operation}");
            let name = operation["operationId"].as_str().map(str::to_owned);
            assert!(operation_ids.insert(name.clone()), "duplicate operation ID {name:?}");
            described.insert(route);
        }
    }
    let mut documented = documented_routes();
    // The OpenAPI document omits itself and the metrics endpoint, which does not return JSON.
    for service in ["GET /metrics", "GET /openapi.json"] {
        assert!(documented.remove(service), "{service} is not documented");
    }
    assert_eq!(described, documented);
    let mut references = BTreeSet::new();
    collect_references(&api, &mut references);
    assert!(!references.is_empty());
    references.retain(|reference| reference.strip_prefix('#').and_then(|pointer| api.pointer(pointer)).is_none());
    assert!(references.is_empty(), "unresolved references: {references:?}");
    let operand = &api["components"]["schemas"]["FilterClause"]["properties"]["eq"];
    assert!(
        operand.is_object() && operand.get("type").is_none(),
        "the operand must be untyped, to allow any scalar or null: {operand}"
    );
    cluster.finish();
}

/// Each route returns 200, or reports that the requested object does not exist.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_documented_get_route_exists() {
    let cluster = Cluster::start(ClusterOptions::new("get_routes").shards(1)).await;
    let client = &cluster.client();
    client.put("/v1/collections/points", &json!({"dimensions": 2})).await.expect(201);

    for route in documented_routes().iter().filter_map(|route| route.strip_prefix("GET ")) {
        let path = route.replace("{c}", "points").replace("{ns}", "n").replace("{key}", "k").replace("{id}", "1");
        let response = client.get(&path.replace("{name}", "a")).await;
        let not_found_codes = ["alias-not-found", "entry-not-found", "move-not-found", "operation-not-found"];
        let route_exists = response.status == 200 || not_found_codes.contains(&response.code().as_str());
        assert!(route_exists, "{path}: {}", response.text());
    }
    cluster.finish(&[]).await;
}

/// Returns the routes in the code blocks of `docs/reference/http-api.md`, where one or more methods
/// are followed by their path.
fn documented_routes() -> BTreeSet<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/http-api.md");
    let text = std::fs::read_to_string(path).unwrap();
    let mut routes = BTreeSet::new();
    let blocks = text.split("```").skip(1).step_by(2);
    for line in blocks.flat_map(str::lines).filter(|line| METHODS.iter().any(|method| line.starts_with(method))) {
        let mut methods: Vec<&str> = Vec::new();
        let mut path_seen = false;
        for word in line.split_whitespace().filter(|word| *word != "|") {
            if METHODS.contains(&word) {
                if std::mem::take(&mut path_seen) {
                    methods.clear();
                }
                methods.push(word);
            } else if word.starts_with('/') {
                path_seen = true;
                let path = word.split('?').next().unwrap();
                routes.extend(methods.iter().map(|method| format!("{method} {path}")));
            } else {
                break;
            }
        }
    }
    routes
}

fn collect_references(value: &Value, references: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            references.extend(fields.get("$ref").and_then(Value::as_str).map(str::to_owned));
            fields.values().for_each(|value| collect_references(value, references));
        }
        Value::Array(values) => values.iter().for_each(|value| collect_references(value, references)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
