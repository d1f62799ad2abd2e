//! Verifies that recall is measured on request, using recent real queries if there are any, and is
//! estimated from live searches.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandLine;
use cluster_tests::api::findings;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::data::wordnet;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const RECALL: &str = "/v1/collections/memory_entries/recall";
const SEARCH: &str = "/v1/collections/memory_entries/search";
const LARGE: &str = "large";
const TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_is_measured_on_request_and_estimated_live() {
    // `RECHECK_SHARE` is the share of live searches that are sampled for the recall estimate.
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("recall_measurement").workers(1).without_cache() }
        .env("ATOLL__SEARCH__RECHECK_SHARE", "1");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let entries = import_entries(&client).await;

    exact_scans_have_full_recall(&client).await;
    invalid_requests_are_rejected(&client).await;
    empty_namespace_is_not_an_error(&client).await;
    live_searches_are_estimated(&client, &entries).await;
    cli_shows_recall(&CommandLine::new(client.base_url())).await;
    recent_queries_reveal_low_hnsw_recall(&client).await;
    client.delete("/v1/collections/memory_entries").await.expect(200);
    let metrics = client.get("/metrics").await.expect(200).text();
    assert!(!metrics.contains("memory_entries"), "metric series must be removed with their collection: {metrics}");
    cluster.finish(&[]).await;
}

/// Imports one namespace that is large enough to use the index, and small ones.
async fn import_entries(client: &TestClient) -> Vec<SampleEntry> {
    let namespace_of = |i: usize| if i < 2_400 { LARGE.to_owned() } else { format!("small-{}", i % 3) };
    let entries: Vec<SampleEntry> = wordnet::sample()
        .into_iter()
        .take(2_700)
        .enumerate()
        .map(|(i, entry)| SampleEntry { namespace: namespace_of(i), ..entry })
        .collect();
    let summary = client.import("memory_entries", wordnet::ndjson(&entries)).await;
    assert_eq!(summary["written"], 2_700, "{summary}");
    entries
}

async fn exact_scans_have_full_recall(client: &TestClient) {
    let body = json!({"sample": 20, "namespaces": ["small-0", "small-2"], "profiles": ["speed", "accuracy"]});
    let response = client.post(RECALL, &body).await.expect(200).json();
    assert_eq!((&response["sampled"], &response["k"]), (&json!(20), &json!(10)), "{response}");
    for (result, profile) in response["profiles"].as_array().unwrap().iter().zip(["speed", "accuracy"]) {
        assert_eq!(
            (&result["profile"], &result["recall"], &result["worst"], &result["ef"]),
            (&json!(profile), &json!(1.0), &json!(1.0), &Value::Null),
            "{response}"
        );
        let ms = |field: &str| result[field].as_f64().unwrap();
        assert!(0.0 < ms("p50_ms") && ms("p50_ms") <= ms("p95_ms") && ms("exact_p50_ms") > 0.0, "{response}");
    }
    // If the sample size exceeds the number of entries, each entry is used once.
    let body = json!({"sample": 1_000, "namespaces": ["small-1"], "profiles": ["auto"], "k": 3, "scope": "all"});
    let response = client.post(RECALL, &body).await.expect(200).json();
    assert_eq!(response["sampled"], 100, "{response}");
    assert!(response["profiles"][0]["recall"].as_f64() > Some(0.9), "{response}");
}

async fn invalid_requests_are_rejected(client: &TestClient) {
    for (body, pointers) in [
        (
            json!({"sample": 0, "k": 1_001, "namespaces": [], "profiles": []}),
            &["/sample", "/k", "/namespaces", "/profiles"][..],
        ),
        (json!({"sample": 1_001}), &["/sample"]),
        (json!({"profiles": ["speed", "speed"]}), &["/profiles"]),
        (json!({"profiles": ["fast"]}), &["/profiles/0"]),
        (json!({"scope": "five"}), &["/scope"]),
        (json!({"colour": 1}), &["/colour"]),
    ] {
        let problem = client.post(RECALL, &body).await.expect_problem(422, "validation-failed");
        let actual: Vec<&Value> = problem["errors"].as_array().unwrap().iter().map(|error| &error["pointer"]).collect();
        assert_eq!(actual, pointers, "{body}: {problem}");
    }
    client.post("/v1/collections/none/recall", &json!({})).await.expect_problem(404, "collection-not-found");
    client.get("/v1/collections/none/recall").await.expect_problem(404, "collection-not-found");
    client.put("/v1/collections/words", &json!({})).await.expect(201);
    client.post("/v1/collections/words/recall", &json!({})).await.expect_problem(422, "validation-failed");
}

async fn empty_namespace_is_not_an_error(client: &TestClient) {
    let response = client.post(RECALL, &json!({"namespaces": ["empty"]})).await.expect(200).json();
    assert_eq!(response["sampled"], 0, "{response}");
    let profiles = response["profiles"].as_array().unwrap();
    assert!(profiles.len() == 3 && profiles.iter().all(|result| result["recall"].is_null()), "{response}");
}

/// With the `dot` metric, HNSW finds the neighbors of stored vectors, but not those of queries that
/// lack the stored vectors' common offset.
async fn recent_queries_reveal_low_hnsw_recall(client: &TestClient) {
    let (path, mut random) = ("/v1/collections/items", SeededRng::new(1));
    let settings = |kind: &str| json!({"dimensions": 32, "metric": "dot", "index": {"kind": kind}});
    client.put(path, &settings("hnsw")).await.expect(201);
    let entry = |key: usize| {
        let vector: Vec<f32> = random.vector(32).into_iter().map(|value| 1.0 + 0.5 * value).collect();
        format!("{}\n", json!({"namespace": "shop", "key": key.to_string(), "vector": vector}))
    };
    client.import("items", (0..4_000).map(entry).collect::<String>()).await;
    let mut search = async |kind: &str| {
        let body = json!({"vector": random.vector(32), "namespaces": ["shop"], "exact": kind == "exact"});
        let plan = client.post(&format!("{path}/search"), &body).await.expect(200).json()["plan"].take();
        if plan["strategies"][kind] == 1 { Ok(()) } else { Err(plan.to_string()) }
    };
    let measure = async || {
        let body = json!({"sample": 40, "namespaces": ["shop"], "profiles": ["balanced"]});
        let response = client.post(&format!("{path}/recall"), &body).await.expect(200).json();
        assert_eq!(response["recent_queries"], 40, "{response}");
        response["profiles"][0]["recall"].as_f64().unwrap()
    };
    poll::until("the HNSW index", TIMEOUT, async || search("hnsw").await).await;
    for _ in 0..40 {
        search("exact").await.unwrap();
    }
    let with_hnsw = measure().await;
    client.put(path, &settings("quantized")).await.expect(200);
    poll::until("the quantized index", TIMEOUT, async || search("quantized").await).await;
    let with_quantized = measure().await;
    assert!(with_hnsw < 0.9 && with_quantized >= 0.99, "hnsw {with_hnsw}, quantized {with_quantized}");
}

async fn live_searches_are_estimated(client: &TestClient, entries: &[SampleEntry]) {
    let body = json!({"vector": entries[5].vector, "namespaces": [LARGE], "include": []});
    poll::until("a live search to be rechecked", TIMEOUT, async || {
        client.post(SEARCH, &body).await.expect(200);
        let metrics = client.get("/metrics").await.expect(200).text();
        let series = ["recall_estimate{collection=\"memory_entries\",profile=\"balanced\"}", "recall_samples_total{"];
        if series.iter().all(|series| metrics.contains(series)) { Ok(()) } else { Err("no metric yet".to_owned()) }
    })
    .await;
    let estimates = client.get(RECALL).await.expect(200).json();
    let estimate = &estimates["estimates"][0];
    assert_eq!((&estimate["profile"], &estimate["target_recall"]), (&json!("balanced"), &json!(0.98)), "{estimates}");
    findings::wait_for_none(client).await;
}

async fn cli_shows_recall(atoll: &CommandLine) {
    let output = atoll.run(&["recall", "--sample", "5", "--namespace", "small-0"]).await.expect(0);
    output
        .expect_stdout(&["PROFILE", "speed", "balanced", "accuracy", "1.0000"])
        .expect_stderr(&["queries: 0 recent, 5 stored; k 10"]);
    let measured = atoll.json(&["recall", "--sample", "5", "--all", "--profile", "speed"]).await;
    assert_eq!((&measured["sampled"], &measured["profiles"][0]["profile"]), (&json!(5), &json!("speed")));
    atoll.run(&["recall", "--table"]).await.expect(0).expect_stdout(&["TARGET", "balanced", "0.98"]);
}
