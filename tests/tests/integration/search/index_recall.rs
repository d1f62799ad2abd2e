//! Verifies that the default search keeps its recall on data that is hard to quantize.

#![allow(clippy::unwrap_used)]

use atoll_proto::Metric;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::data::{oracle, wordnet};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::json;
use std::time::Duration;

const MIN_RECALL: f64 = 0.97;
const QUERIES: usize = 20;
/// The rows of a tight cluster share one quantization error, so a query that loses a neighbour
/// usually loses all ten. Measuring recall to within 3 % then takes more queries.
const CLUSTERED_QUERIES: usize = 150;
/// The number of imports that load a collection's rows.
const BATCHES: usize = 4;

/// A distribution of vectors. `progress` rises from 0 to 1 during the import.
type VectorDistribution = fn(random: &mut SeededRng, dimensions: usize, progress: f32) -> Vec<f32>;

fn uniform(random: &mut SeededRng, dimensions: usize, _: f32) -> Vec<f32> {
    random.vector(dimensions)
}

fn tight_clusters(random: &mut SeededRng, dimensions: usize, _: f32) -> Vec<f32> {
    let center = SeededRng::new(random.below(6) as u64 + 1).vector(dimensions);
    center.into_iter().map(|value| value + 0.02 * random.unit()).collect()
}

fn duplicates(random: &mut SeededRng, dimensions: usize, _: f32) -> Vec<f32> {
    if random.below(3) == 0 {
        random.vector(dimensions)
    } else {
        SeededRng::new(random.below(3) as u64 + 1).vector(dimensions)
    }
}

fn large_offset(random: &mut SeededRng, dimensions: usize, _: f32) -> Vec<f32> {
    random.vector(dimensions).into_iter().map(|value| value + 100.0).collect()
}

fn varying_norms(random: &mut SeededRng, dimensions: usize, _: f32) -> Vec<f32> {
    let scale = 10_f32.powf(3.0 * random.unit());
    random.vector(dimensions).into_iter().map(|value| value * scale).collect()
}

fn drifting(random: &mut SeededRng, dimensions: usize, progress: f32) -> Vec<f32> {
    random
        .vector(dimensions)
        .into_iter()
        .enumerate()
        .map(|(axis, value)| value + 20.0 * progress * (axis % 2) as f32)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adversarial_data_is_searched_with_high_recall() {
    let cluster =
        Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new("index_recall").workers(2).without_cache() })
            .await;
    let client = cluster.client();
    let distributions: [(&str, VectorDistribution); 5] = [
        ("clusters", tight_clusters),
        ("duplicates", duplicates),
        ("offset", large_offset),
        ("norms", varying_norms),
        ("drift", drifting),
    ];
    for metric in [Metric::Cosine, Metric::L2, Metric::Dot] {
        for (name, distribution) in distributions {
            assert_recall(&client, name, metric, "float32", 48, 3_000, distribution).await;
        }
        assert_recall(&client, "flat", metric, "float32", 2, 3_000, uniform).await;
    }
    assert_recall(&client, "half", Metric::Cosine, "float16", 4_096, 300, uniform).await;
    assert_recall(&client, "widest", Metric::L2, "float32", 16_000, 60, uniform).await;
    cluster.finish(&[]).await;
}

async fn assert_recall(
    client: &TestClient,
    name: &str,
    metric: Metric,
    vector_type: &str,
    dimensions: usize,
    rows: usize,
    distribution: VectorDistribution,
) {
    let path = format!("/v1/collections/{name}");
    client
        .put(&path, &json!({"dimensions": dimensions, "metric": metric, "vector_type": vector_type}))
        .await
        .expect(201);
    let mut random = SeededRng::new(99);
    let entry = |key: usize| SampleEntry {
        namespace: format!("n{}", key % 8),
        key: key.to_string(),
        value: String::new(),
        metadata: serde_json::Map::new(),
        tags: Vec::new(),
        vector: distribution(&mut random, dimensions, key as f32 / rows as f32),
    };
    let entries: Vec<SampleEntry> = (0..rows).map(entry).collect();
    for batch in entries.chunks(rows / BATCHES) {
        assert_eq!(client.import(name, wordnet::ndjson(batch)).await["written"], batch.len());
    }
    poll::until("all entries to be indexed", Duration::from_secs(60), async || {
        let status = client.get(&path).await.expect(200).json()["index_status"].take();
        if status["state"] == "ready" && status["indexed_entries"] == rows { Ok(()) } else { Err(status.to_string()) }
    })
    .await;

    let queries = if ["clusters", "duplicates"].contains(&name) { CLUSTERED_QUERIES } else { QUERIES };
    let mut found = 0;
    for number in 0..queries {
        // Half of the queries are unlike the stored vectors.
        let query =
            if number % 2 == 0 { distribution(&mut random, dimensions, 1.0) } else { random.vector(dimensions) };
        let body = json!({"vector": query, "all": true, "include": []});
        let response = client.post(&format!("{path}/search"), &body).await.expect(200).json();
        assert_eq!(response["plan"]["strategies"]["exact"], 0, "{response}");
        let (truth, hits) = (oracle::nearest(metric, &query, &entries, 10, |_| true), oracle::hit_ids(&response));
        found += truth.into_iter().filter(|neighbor| hits.iter().any(|(_, key)| *key == neighbor.key)).count();
    }
    let recall = found as f64 / (10 * queries) as f64;
    println!("{name}, {metric:?}: recall {recall}");
    assert!(recall >= MIN_RECALL, "{name}, {metric:?}: recall {recall}");
    client.delete(&path).await.expect(200);
}
