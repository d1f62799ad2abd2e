//! Verifies that consecutive pages of a hybrid search, and of a search with `recency`, neither
//! repeat nor skip hits.

#![allow(clippy::unwrap_used)]

use cluster_tests::data::seeded::SeededRng;
use cluster_tests::fixtures::keyword::{self, with};
use cluster_tests::fixtures::quantized;
use cluster_tests::{SharedCluster, TestClient};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const ENTRIES: usize = 3_000;
const DIMENSIONS: usize = 16;
/// The entries of a topic share a word and a group, and have similar vectors.
const TOPICS: usize = 30;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_form_one_ranking() {
    let cluster = SharedCluster::join().await;
    let client = cluster.client();
    let collection = cluster.create_collection("pages", &json!({"dimensions": DIMENSIONS, "text_index": {}})).await;

    let mut rng = SeededRng::new(1);
    let centers: Vec<Vec<f32>> = (0..TOPICS).map(|_| rng.vector(DIMENSIONS)).collect();
    let lines: String = (0..ENTRIES).map(|number| format!("{}\n", entry(number, &centers, &mut rng))).collect();
    assert_eq!(client.import(&collection, lines).await["written"], ENTRIES);
    quantized::wait_until_indexed(&client, &collection, &centers[0]).await;
    keyword::wait_until_indexed(&client, &collection, "topic0").await;

    let query = json!({"mode": "hybrid", "text": "topic0 w1x w2x", "vector": centers[0], "namespaces": ["pages"]});
    let recency = json!({"field": "metadata.at", "half_life_seconds": 100, "weight": 0.9});
    for options in [
        json!({"target_recall": 1.0}),
        json!({"target_recall": 1.0, "fusion": {"method": "score", "vector_weight": 0.8}}),
        json!({"exact": true}),
        json!({"exact": true, "recency": recency, "fusion": {"vector_weight": 0.8}}),
        json!({"exact": true, "recency": recency, "mode": "vector", "text": null}),
    ] {
        let body = with(&query, options);
        let hits = read_pages(&client, &collection, &body, 20, 200).await;
        assert_eq!(count_distinct(&hits, "/key"), 200, "{body}");

        let grouped = with(&body, json!({"group_by": "metadata.doc"}));
        let hits = read_pages(&client, &collection, &grouped, 5, TOPICS).await;
        assert_eq!(count_distinct(&hits, "/metadata/doc"), TOPICS, "{grouped}");
    }

    cluster.finish();
}

fn entry(number: usize, centers: &[Vec<f32>], rng: &mut SeededRng) -> Value {
    let topic = number % TOPICS;
    let vector: Vec<f32> = centers[topic].iter().map(|component| component + 0.6 * rng.unit()).collect();

    let word_count = 3 + rng.below(17);
    let words: Vec<String> = (0..word_count).map(|_| format!("w{}x", rng.below(200))).collect();
    let value = format!("topic{topic} {}", words.join(" "));

    json!({"namespace": "pages", "key": number.to_string(), "value": value, "vector": vector,
        "metadata": {"doc": topic, "at": number * 7 % 1_000}})
}

/// Returns the first `total` hits, read in pages. Asserts that one search returns them in the same order.
async fn read_pages(client: &TestClient, collection: &str, body: &Value, page_size: usize, total: usize) -> Vec<Value> {
    let read = async |k: usize, offset: usize| {
        let response = keyword::search(client, collection, &with(body, json!({"k": k, "offset": offset}))).await;
        response["hits"].as_array().unwrap().clone()
    };

    let mut hits = Vec::new();
    for offset in (0..total).step_by(page_size) {
        hits.extend(read(page_size, offset).await);
    }

    let keys = |hits: &[Value]| hits.iter().map(|hit| hit["key"].clone()).collect::<Vec<_>>();
    assert_eq!(keys(&hits), keys(&read(total, 0).await), "{body}");
    hits
}

fn count_distinct(hits: &[Value], pointer: &str) -> usize {
    hits.iter().map(|hit| hit.pointer(pointer).unwrap().to_string()).collect::<BTreeSet<_>>().len()
}
