//! Verifies that a shard moves to another group while clients write and search. No request fails,
//! no entry is lost or duplicated, and the move leaves nothing behind. A cancelled move is equally
//! harmless and leaves the shard on its source.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandLine;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_for_phase, wait_until_finished};
use cluster_tests::cluster::{reshard, sql};
use cluster_tests::data::wordnet;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::workload::traffic::{RequestRecord, TrafficGenerator, longest_gap};
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

/// The number of keys that each writer cycles through.
const KEYS: u64 = 300;
/// Limit on the write pause that the move reports.
const MAX_WRITE_PAUSE_MS: u64 = 1_500;
/// Limit on the latency of any request. Generous, because the machine may be busy.
const MAX_REQUEST_LATENCY: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_moves_under_load_without_failed_requests() {
    let entries: Vec<SampleEntry> = wordnet::sample().into_iter().take(3_000).collect();
    let cluster = Cluster::start(ClusterOptions::new("online_move").workers(2).without_cache()).await;
    let client = cluster.client();
    client.put("/v1/collections/notes", &json!({"dimensions": null})).await.expect(201);
    client.put("/v1/collections/countries", &json!({"dimensions": 2, "distribution": "reference"})).await.expect(201);
    assert_eq!(client.import("memory_entries", wordnet::ndjson(&entries)).await["written"], 3_000);
    let (shard, from) = shard_of(&client, "memory_entries", "moving").await;
    let to = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap().group;
    for i in 0..50 {
        let path = format!("/v1/collections/notes/namespaces/moving/entries/note-{i}");
        client.put(&path, &json!({"value": format!("note {i}")})).await.expect(201);
    }
    let first_results = idempotent_write(&client, "before the move").await;

    let vector = entries[7].vector.clone();
    let writers: Vec<TrafficGenerator> = (0..3).map(|writer| start_writer(&client, writer, vector.clone())).collect();
    let query = entries[11].vector.clone();
    let searcher = TrafficGenerator::start(client.clone(), move |client, _| {
        let body = json!({"vector": query, "all": true, "exact": true, "k": 5, "include": ["value"]});
        client.request(Method::POST, "/v1/collections/memory_entries/search").json(&body)
    });
    for traffic in writers.iter().chain([&searcher]) {
        traffic.wait_for_successes(20, Duration::from_secs(60)).await;
    }

    // The failpoint keeps the move from finishing before it is cancelled.
    let failpoint = cluster.failpoint_dir().join("warm");
    std::fs::write(&failpoint, "").unwrap();
    let cancelled = start(&client, shard, &to).await;
    wait_for_phase(&client, cancelled, &["copying", "indexing", "catching-up"]).await;
    client.post("/v1/admin/moves", &json!({"shard": shard, "to": to})).await.expect_problem(409, "move-in-progress");
    client.put("/v1/collections/late", &json!({"dimensions": 3})).await.expect_problem(409, "move-in-progress");
    client.post(&format!("/v1/admin/moves/{cancelled}/cancel"), &json!({})).await.expect(200);
    std::fs::remove_file(failpoint).unwrap();
    assert_eq!(wait_until_finished(&client, cancelled).await["phase"], "cancelled");
    assert_eq!(shard_of(&client, "memory_entries", "moving").await, (shard, from.clone()));
    wait_for_cleanup(&cluster, &client).await;

    let atoll = CommandLine::new(client.base_url());
    let output = atoll.run(&["shard", "move", &shard.to_string(), "--to", &to, "--json"]).await;
    assert_eq!(output.code, 0, "{} {}", output.stdout, output.stderr);
    let moved: Value = serde_json::from_str(&output.stdout).unwrap();
    let id = moved["id"].as_u64().unwrap();
    println!("move: {}", output.stdout.trim());
    assert_eq!((&moved["phase"], &moved["error"]), (&json!("done"), &Value::Null), "{moved}");
    assert!(moved["write_pause_ms"].as_u64().is_some_and(|pause_ms| pause_ms <= MAX_WRITE_PAUSE_MS), "{moved}");
    assert_eq!(shard_of(&client, "memory_entries", "moving").await, (shard, to.clone()));
    client.post(&format!("/v1/admin/moves/{id}/cancel"), &json!({})).await.expect_problem(422, "validation-failed");
    client.get("/v1/admin/moves/424242").await.expect_problem(404, "move-not-found");
    for traffic in writers.iter().chain([&searcher]) {
        traffic.wait_for_successes(20, Duration::from_secs(60)).await;
    }
    let searches = searcher.stop().await;
    assert_no_disruption("searcher", &searches);
    let mut last_writes: BTreeMap<String, u64> = BTreeMap::new();
    for (number, writer) in writers.into_iter().enumerate() {
        let writes = writer.stop().await;
        assert_no_disruption("writer", &writes);
        for request in &writes {
            last_writes.insert(key(number as u64, request.number), request.number);
        }
    }
    assert_eq!(
        idempotent_write(&client, "before the move").await,
        first_results,
        "idempotency records must move with the shard"
    );
    assert_last_writes_stored(&client, &last_writes).await;
    // 3,000 imported entries, and 1 from `idempotent_write`.
    assert_eq!(client.export("memory_entries", None).await.len(), 3_001 + last_writes.len());
    assert_eq!(client.export("notes", Some("moving")).await.len(), 50);
    wait_for_cleanup(&cluster, &client).await;

    let output = atoll.run(&["move", "list"]).await;
    assert!(output.stdout.contains("cancelled") && output.stdout.contains("done"), "{}", output.stdout);
    let output = atoll.run(&["move", "show", &id.to_string()]).await;
    assert!(output.stdout.contains("write pause"), "{}", output.stdout);
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_keeps_rows_outside_the_shards_range() {
    let cluster = Cluster::start(ClusterOptions::new("move_stray_rows").workers(2).shards(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({})).await.expect(201);

    // The namespace `n` belongs to the shard that stays.
    let shard = 1 - shard_of(&client, "c", "n").await.0;
    let placement = reshard::placements(&client).await.remove(&shard).unwrap();
    let workers = cluster.layout().workers;
    let source = workers.iter().find(|worker| worker.group == placement.group).unwrap();
    let target = workers.iter().find(|worker| worker.group != placement.group).unwrap();
    let insert = async |key: &str| {
        let statement = format!(
            "insert into {}.c (namespace, key, version, created_at, updated_at) values ('n', '{key}', 1, now(), now())",
            placement.schema
        );
        sql::rows(&source.owner_dsn(), &statement).await;
    };

    // The initial copy reads the first row, and a catch-up reads the second.
    insert("early").await;
    let failpoint = Failpoint::arm(&cluster, "warm");
    let id = start(&client, shard, &target.group).await;
    failpoint.wait_until_reached(Duration::from_secs(60)).await.unwrap();
    insert("late").await;
    failpoint.release();
    reshard::wait_until_done(&client, id).await;

    let moved = reshard::placements(&client).await.remove(&shard).unwrap();
    let keys = sql::rows(&target.owner_dsn(), &format!("select key from {}.c order by key", moved.schema)).await;
    assert_eq!(keys, ["early", "late"]);
    cluster.finish(&[]).await;
}

/// Sends a write with the idempotency key `key`, and returns its results.
async fn idempotent_write(client: &TestClient, key: &str) -> Value {
    let path = "/v1/collections/memory_entries/namespaces/moving/entries/once";
    let request = client.request(Method::PUT, path).header("idempotency-key", key);
    let response = request.json(&json!({"value": "once", "vector": vec![1; 384]})).send().await;
    assert!([200, 201].contains(&response.status), "{}", response.text());
    response.json()["results"].clone()
}

fn key(writer: u64, number: u64) -> String {
    format!("w{writer}-{}", number % KEYS)
}

fn start_writer(client: &TestClient, writer: u64, vector: Vec<f32>) -> TrafficGenerator {
    TrafficGenerator::start(client.clone(), move |client, number| {
        let path = format!("/v1/collections/memory_entries/namespaces/moving/entries/{}", key(writer, number));
        client.request(Method::PUT, &path).json(&json!({"value": number.to_string(), "vector": vector}))
    })
}

fn assert_no_disruption(client_name: &str, requests: &[RequestRecord]) {
    let failed: Vec<&RequestRecord> = requests.iter().filter(|request| !request.succeeded()).collect();
    assert!(
        failed.is_empty(),
        "{client_name}: {} of {} requests failed: {:?}",
        failed.len(),
        requests.len(),
        failed[0]
    );
    let slowest = requests.iter().map(|request| request.ended_at - request.sent_at).max().unwrap();
    println!(
        "{client_name}: {} requests, slowest {slowest:?}, longest gap {:?}",
        requests.len(),
        longest_gap(requests)
    );
    assert!(slowest < MAX_REQUEST_LATENCY, "{client_name}: {slowest:?}");
}

async fn assert_last_writes_stored(client: &TestClient, last_writes: &BTreeMap<String, u64>) {
    let exported = client.export("memory_entries", Some("moving")).await;
    let mut values: BTreeMap<&str, &str> = BTreeMap::new();
    for entry in &exported {
        let previous = values.insert(entry["key"].as_str().unwrap(), entry["value"].as_str().unwrap());
        assert!(previous.is_none(), "duplicate entry: {entry}");
    }
    for (key, number) in last_writes {
        assert_eq!(values.get(key.as_str()), Some(&number.to_string().as_str()), "{key}");
    }
}
