//! Verifies searches that run concurrently with writes. An entry that changes is returned in a
//! consistent state or not at all, and never hides another entry.

#![allow(clippy::unwrap_used)]

use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::task::JoinSet;

const NAMESPACES: usize = 8;
/// Number of entries per namespace that are never modified.
const STABLE_ENTRIES: usize = 6;
const K: usize = 14;
/// Total number of searches.
const SEARCHES: usize = 400;
/// Minimum number of responses that must differ from the previous one, to prove that writes
/// overlapped with the searches.
const MIN_CHANGED_RESPONSES: usize = 50;

/// Returns an entry's angle to the query vector. All entries of one kind are nearer than those of
/// the next kind.
///
/// In each round a `rewritten` entry gets new metadata, a `transient` one is inserted or deleted, a
/// `toggled` one enters or leaves the filter, and a `moving` one moves away or back.
fn angle(kind: &str, number: usize) -> f64 {
    let base = match kind {
        "rewritten" => 0.1,
        "transient" => 0.2,
        "toggled" => 0.3,
        "moving" => 0.4,
        "stable" => 0.5,
        other => panic!("unknown entry kind {other}"),
    };
    base + number as f64 * 0.001
}

fn entry(namespace: usize, key: &str, angle: f64, metadata: Value) -> Value {
    json!({
        "namespace": format!("n{namespace}"), "key": key, "value": key, "vector": [angle.cos(), angle.sin()],
        "metadata": metadata
    })
}

/// Returns the batch that updates a namespace's changing entries in the given round.
fn batch_for_round(namespace: usize, round: usize) -> Value {
    let odd = round % 2 == 1;
    let moving_angle = if odd { 2.0 } else { angle("moving", namespace) };
    json!({"entries": [
        entry(namespace, "rewritten", angle("rewritten", namespace), json!({"on": true, "round": round})),
        entry(namespace, "toggled", angle("toggled", namespace), json!({"on": odd, "round": round})),
        entry(namespace, "moving", moving_angle, json!({"on": true, "round": round, "away": odd})),
    ]})
}

async fn write_until_done(client: TestClient, done: Arc<AtomicBool>, namespace: usize) {
    let transient = entry(namespace, "transient", angle("transient", namespace), json!({"on": true}));
    let ids = json!({"ids": [{"namespace": format!("n{namespace}"), "key": "transient"}]});
    let mut round = 0;
    while !done.load(Ordering::Relaxed) {
        round += 1;
        client.post("/v1/collections/c/entries", &batch_for_round(namespace, round)).await.expect(200);
        match round % 2 {
            0 => client.post("/v1/collections/c/entries", &json!({"entries": [transient]})).await.expect(200),
            _ => client.post("/v1/collections/c/entries/delete", &ids).await.expect(200),
        };
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_is_consistent_during_concurrent_writes() {
    let cluster = Cluster::start(ClusterOptions::new("search_concurrent_writes").workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.wait_until_active("c").await;
    for namespace in 0..NAMESPACES {
        let stable = (0..STABLE_ENTRIES).map(|i| {
            let angle = angle("stable", namespace * STABLE_ENTRIES + i);
            entry(namespace, &format!("stable{i}"), angle, json!({"on": true}))
        });
        client.post("/v1/collections/c/entries", &json!({"entries": stable.collect::<Vec<_>>()})).await.expect(200);
        client.post("/v1/collections/c/entries", &batch_for_round(namespace, 0)).await.expect(200);
    }

    let done = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for namespace in 0..NAMESPACES {
        writers.spawn(write_until_done(client.clone(), done.clone(), namespace));
    }
    let changes = Arc::new(AtomicUsize::new(0));
    let mut searchers = JoinSet::new();
    for _ in 0..2 {
        searchers.spawn(search_repeatedly(client.clone(), changes.clone()));
    }
    while let Some(searcher) = searchers.join_next().await {
        searcher.unwrap();
    }
    done.store(true, Ordering::Relaxed);
    while let Some(writer) = writers.join_next().await {
        writer.unwrap();
    }
    let changes = changes.load(Ordering::Relaxed);
    assert!(
        changes >= MIN_CHANGED_RESPONSES,
        "only {changes} responses changed: too few writes overlapped with the searches"
    );
    cluster.finish(&[]).await;
}

async fn search_repeatedly(client: TestClient, changes: Arc<AtomicUsize>) {
    let filter = json!({"must": [{"field": "metadata.on", "eq": true}]});
    let body = json!({"vector": [1, 0], "all": true, "k": K, "filter": filter, "cache": "bypass"});
    let mut previous_hits = Value::Null;
    for _ in 0..SEARCHES / 2 {
        let response = client.post("/v1/collections/c/search", &body).await.expect(200).json();
        check_response(&response);
        let hits = response["hits"].clone();
        if hits != previous_hits {
            changes.fetch_add(1, Ordering::Relaxed);
        }
        previous_hits = hits;
    }
}

/// Asserts that every rewritten entry is present, that the stable entries follow in order up to
/// `K`, and that each hit's distance and metadata come from the same version of the entry.
fn check_response(response: &Value) {
    let hits = response["hits"].as_array().unwrap();
    assert_eq!(
        (hits.len(), &response["short_reason"], &response["complete"]),
        (K, &Value::Null, &json!(true)),
        "{response}"
    );
    let distances: Vec<f64> = hits.iter().map(|hit| hit["distance"].as_f64().unwrap()).collect();
    assert!(distances.is_sorted(), "{response}");
    let (mut rewritten, mut stable) = (0, 0);
    for (hit, distance) in hits.iter().zip(distances) {
        let (key, metadata) = (hit["key"].as_str().unwrap(), &hit["metadata"]);
        let kind = key.trim_end_matches(|c: char| c.is_ascii_digit());
        let namespace: usize = hit["namespace"].as_str().unwrap()[1..].parse().unwrap();
        assert_eq!(metadata["on"], true, "hit does not match the filter: {hit} in {response}");
        let number = match kind {
            "stable" => {
                stable += 1;
                stable - 1
            }
            _ => namespace,
        };
        rewritten += usize::from(kind == "rewritten");
        let expected_angle = if metadata["away"] == true { 2.0 } else { angle(kind, number) };
        assert!((distance - (1.0 - expected_angle.cos())).abs() < 1e-6, "{hit} in {response}");
    }
    assert_eq!(rewritten, NAMESPACES, "{response}");
}
