//! Measures ranking quality on SciFact, a retrieval data set with relevance judgments. See
//! `tests/data/scifact/README.md`.

#![allow(clippy::unwrap_used)]

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cluster_tests::data::oracle::hit_ids;
use cluster_tests::data::wordnet::read_vectors;
use cluster_tests::fixtures::keyword;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use flate2::read::GzDecoder;
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

const NAMESPACES: usize = 12;
const CONCURRENT_SEARCHES: usize = 2;
const MIN_KEYWORD_NDCG: f64 = 0.68;
const MIN_HYBRID_NDCG: f64 = 0.70;
const INDEX_TIMEOUT: Duration = Duration::from_secs(240);

struct Query {
    text: Value,
    vector: Value,
    /// The keys of the relevant documents.
    relevant: Vec<String>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rankings_reach_the_ndcg_thresholds_and_do_not_depend_on_sharding() {
    let (corpus, queries) = (read_corpus(), read_queries());
    let keyword_search = |query: &Query| json!({"mode": "keyword", "text": query.text});

    let cluster = start("scifact_sharded", 2, 12, &corpus).await;
    let sharded = search_all(&cluster.client(), &queries, keyword_search).await;
    assert_ndcg("keyword", &queries, &sharded, MIN_KEYWORD_NDCG);
    assert!(sharded.iter().any(|response| response["plan"]["strategies"]["text_index"] == 12));
    for method in ["rrf", "score"] {
        let hybrid_search = |query: &Query| json!({"mode": "hybrid", "text": query.text, "vector": query.vector, "fusion": {"method": method}});
        let responses = search_all(&cluster.client(), &queries, hybrid_search).await;
        assert_ndcg(&format!("hybrid, {method}"), &queries, &responses, MIN_HYBRID_NDCG);
    }
    cluster.finish(&[]).await;

    let cluster = start("scifact_unsharded", 1, 1, &corpus).await;
    let unsharded = search_all(&cluster.client(), &queries, keyword_search).await;
    for ((query, sharded), unsharded) in queries.iter().zip(&sharded).zip(&unsharded) {
        assert_eq!(ranking(sharded), ranking(unsharded), "{}", query.text);
    }
    cluster.finish(&[]).await;
}

/// Returns the key and the score of each hit. The hits' times differ between clusters.
fn ranking(response: &Value) -> Vec<[&Value; 2]> {
    response["hits"].as_array().unwrap().iter().map(|hit| [&hit["key"], &hit["score"]]).collect()
}

/// Starts a cluster, imports the corpus, and waits until both indexes contain all of it.
async fn start(name: &'static str, workers: u16, shards: u16, corpus: &str) -> Cluster {
    let cluster = Cluster::start(ClusterOptions { shards, ..ClusterOptions::new(name).workers(workers) }).await;
    let (client, entries) = (cluster.client(), corpus.lines().count());
    let settings = json!({"dimensions": 384, "vector_type": "float16", "text_index": {"language": "english"}});
    client.put("/v1/collections/scifact", &settings).await.expect(201);
    assert_eq!(client.import("scifact", corpus.to_owned()).await["written"], entries);
    poll::until("both indexes to contain the corpus", INDEX_TIMEOUT, async || {
        let info = client.get("/v1/collections/scifact").await.expect(200).json();
        let is_ready = |status: &str| info[status]["state"] == "ready" && info[status]["indexed_entries"] == entries;
        if is_ready("index_status") && is_ready("text_index_status") { Ok(()) } else { Err(info.to_string()) }
    })
    .await;
    cluster
}

/// Returns one response per query, in order.
async fn search_all(client: &TestClient, queries: &[Query], request: impl Fn(&Query) -> Value) -> Vec<Value> {
    let search = |query: &Query| {
        let body = keyword::with(&request(query), json!({"all": true, "k": 10, "include": []}));
        async move { keyword::search(client, "scifact", &body).await }
    };
    stream::iter(queries).map(search).buffered(CONCURRENT_SEARCHES).collect().await
}

/// Prints the mean nDCG@10 for binary relevance, and asserts that it reaches `threshold`.
fn assert_ndcg(name: &str, queries: &[Query], responses: &[Value], threshold: f64) {
    let discount = |position: usize| 1.0 / (position as f64 + 2.0).log2();
    let mut sum = 0.0;
    for (query, response) in queries.iter().zip(responses) {
        let hits = hit_ids(response).into_iter().enumerate();
        let relevant_hits = hits.filter(|(_, (_, key))| query.relevant.contains(key));
        let gain: f64 = relevant_hits.map(|(position, _)| discount(position)).sum();
        sum += gain / (0..query.relevant.len().min(10)).map(discount).sum::<f64>();
    }
    let ndcg = sum / queries.len() as f64;
    println!("SciFact nDCG@10 ({name}): {ndcg:.4}");
    assert!(ndcg >= threshold, "{name}: nDCG@10 is {ndcg:.4}, expected at least {threshold}");
}

/// Returns the corpus as NDJSON for an import.
fn read_corpus() -> String {
    let documents = json_lines(GzDecoder::new(File::open(path("corpus.jsonl.gz")).unwrap()));
    let mut lines = String::new();
    for (number, (document, vector)) in documents.iter().zip(read_vectors(&path("corpus.f16bin"))).enumerate() {
        let value = format!("{} {}", document["title"].as_str().unwrap(), document["text"].as_str().unwrap());
        let namespace = format!("n{}", number % NAMESPACES);
        let entry = json!({"namespace": namespace, "key": document["_id"], "value": value, "vector": b64(&vector)});
        lines.push_str(&format!("{entry}\n"));
    }
    lines
}

fn read_queries() -> Vec<Query> {
    let judgments = std::fs::read_to_string(path("qrels.tsv")).unwrap();
    let judgments: Vec<Vec<&str>> = judgments.lines().skip(1).map(|line| line.split('\t').collect()).collect();
    let query = |(query, vector): (Value, Vec<f32>)| Query {
        text: query["text"].clone(),
        vector: b64(&vector),
        relevant: judgments.iter().filter(|row| query["_id"] == row[0]).map(|row| row[1].to_owned()).collect(),
    };
    let lines = json_lines(File::open(path("queries.jsonl")).unwrap());
    lines.into_iter().zip(read_vectors(&path("queries.f16bin"))).map(query).collect()
}

/// Encodes a vector in base64, which unoptimized binaries parse much faster than numbers.
fn b64(vector: &[f32]) -> Value {
    let bytes: Vec<u8> = vector.iter().flat_map(|component| component.to_le_bytes()).collect();
    json!({"b64": BASE64_STANDARD.encode(bytes)})
}

fn json_lines(reader: impl Read) -> Vec<Value> {
    BufReader::new(reader).lines().map(|line| serde_json::from_str(&line.unwrap()).unwrap()).collect()
}

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("data/scifact").join(file)
}
