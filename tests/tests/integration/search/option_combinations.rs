//! Verifies every combination of search options (scope, filter, quality setting, returned fields,
//! `k`, grouping and query type) against a brute-force oracle, for both index kinds.

#![allow(clippy::unwrap_used)]

use atoll_proto::Metric;
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::data::{oracle, wordnet};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use std::time::Duration;

const SEARCH_PATH: &str = "/v1/collections/points/search";
/// Two namespaces are large enough to use an index.
const NAMESPACES: [(&str, usize); 4] = [("large-1", 2_500), ("large-2", 2_500), ("small-1", 60), ("small-2", 60)];
const QUERY_ENTRY_INDEX: usize = 100;
/// Pairs of the hit limit per namespace and whether the query is a stored entry (`like`) instead
/// of a vector.
const GROUP_AND_LIKE_CASES: [(Option<usize>, bool); 5] =
    [(None, false), (None, true), (Some(3), false), (Some(3), true), (Some(100), false)];
/// Minimum recall, aggregated over all searches that used an index.
const MIN_RECALL: f64 = 0.98;

/// A fragment of a search request, and a predicate for the entries that the fragment selects.
type RequestFragment = (Value, fn(&SampleEntry) -> bool);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quantized_index_handles_all_option_combinations() {
    check_all_combinations("combinations_quantized", "quantized", json!({"profile": "speed"})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hnsw_index_handles_all_option_combinations() {
    check_all_combinations("combinations_hnsw", "hnsw", json!({"ef": 200})).await;
}

/// Runs all combinations on a collection with an index of the given `kind`. `tuning` is a search
/// quality setting that applies to that kind.
async fn check_all_combinations(name: &'static str, kind: &str, tuning: Value) {
    let options = ClusterOptions { shards: 4, ..ClusterOptions::new(name).workers(3) }.without_cache();
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    let settings = json!({"dimensions": 2, "metric": "l2", "index": {"kind": kind}});
    client.put("/v1/collections/points", &settings).await.expect(201);
    let entries = generate_entries();
    let summary = client.import("points", wordnet::ndjson(&entries)).await;
    assert_eq!(summary["written"], entries.len(), "{summary}");
    wait_for_index(&client, kind).await;

    let (mut found, mut expected) = (0, 0);
    let quality_settings = [tuning, json!({"exact": kind == "hnsw"})];
    let mut searches = stream::iter(combinations(&quality_settings))
        .map(|case| check_search(&client, &entries, case))
        .buffer_unordered(4);
    while let Some((hits, truth)) = searches.next().await {
        (found, expected) = (found + hits, expected + truth);
    }
    drop(searches);
    let recall = found as f64 / expected as f64;
    assert!(recall >= MIN_RECALL, "the index found only {found} of {expected} true neighbors");
    cluster.finish(&[]).await;
}

fn generate_entries() -> Vec<SampleEntry> {
    let mut rng = SeededRng::new(7);
    let mut entries = Vec::new();
    for (namespace, rows) in NAMESPACES {
        entries.extend((0..rows).map(|number| SampleEntry {
            namespace: namespace.to_owned(),
            key: number.to_string(),
            value: format!("point {number}"),
            metadata: json!({"third": number % 3}).as_object().unwrap().clone(),
            tags: vec!["point".to_owned()],
            vector: rng.vector(2),
        }));
    }
    entries
}

async fn wait_for_index(client: &TestClient, kind: &str) {
    poll::until("searches to use the index", Duration::from_secs(60), async || {
        for scope in [json!({"namespaces": ["large-1"]}), json!({"all": true})] {
            let body = merge_objects([&json!({"vector": [0, 0], "ef": 40}), &scope]);
            let response = client.post(SEARCH_PATH, &body).await.expect(200).json();
            if response["plan"]["strategies"][kind] == 0 {
                return Err(format!("{scope}: {}", response["plan"]));
            }
        }
        Ok(())
    })
    .await;
}

struct SearchCase {
    body: Value,
    predicates: [fn(&SampleEntry) -> bool; 2],
    k: usize,
    group: Option<usize>,
    like: bool,
}

fn combinations(quality_settings: &[Value]) -> Vec<SearchCase> {
    let scopes: [RequestFragment; 6] = [
        (json!({"namespaces": ["small-1"]}), |entry| entry.namespace == "small-1"),
        (json!({"namespaces": ["large-1"]}), |entry| entry.namespace == "large-1"),
        (json!({"namespaces": ["large-1", "large-2", "small-2"]}), |entry| entry.namespace != "small-1"),
        (json!({"prefix": "large"}), |entry| entry.namespace.starts_with("large")),
        (json!({"all": true}), |_| true),
        (json!({"all": true, "exclude": ["large-1"]}), |entry| entry.namespace != "large-1"),
    ];
    let filters: [RequestFragment; 2] = [
        (json!({}), |_| true),
        (json!({"filter": {"must": [{"field": "metadata.third", "eq": 1}]}}), |entry| entry.metadata["third"] == 1),
    ];
    let includes = [json!({"include": []}), json!({"include": ["value", "metadata", "tags", "vector"]})];
    let variants = [5, 150].into_iter().flat_map(|k| GROUP_AND_LIKE_CASES.map(|(group, like)| (k, group, like)));
    let variants: Vec<_> = variants.collect();
    let mut cases = Vec::new();
    for ((scope, in_scope), (filter, matches)) in
        scopes.iter().flat_map(|scope| filters.iter().map(move |filter_fragment| (scope, filter_fragment)))
    {
        for (quality, include) in
            quality_settings.iter().flat_map(|quality| includes.iter().map(move |include| (quality, include)))
        {
            for &(k, group, like) in &variants {
                let limits = json!({"k": k, "group_by": group.map(|_| "namespace"), "group_size": group});
                let body = merge_objects([scope, filter, quality, include, &limits]);
                cases.push(SearchCase { body, predicates: [*in_scope, *matches], k, group, like });
            }
        }
    }
    cases
}

fn merge_objects<const N: usize>(parts: [&Value; N]) -> Value {
    parts.into_iter().flat_map(|part| part.as_object().unwrap().clone()).collect()
}

/// Runs one search and returns how many true neighbors it found and how many exist. An exact search
/// must match the oracle, and returns `(0, 0)` so that it does not count toward recall.
async fn check_search(client: &TestClient, entries: &[SampleEntry], case: SearchCase) -> (usize, usize) {
    let SearchCase { mut body, predicates, k, group, like } = case;
    let query = &entries[QUERY_ENTRY_INDEX];
    if like {
        body["like"] = json!({"namespace": query.namespace, "key": query.key});
    } else {
        body["vector"] = json!(query.vector);
    }
    let is_query = |entry: &SampleEntry| like && (&entry.namespace, &entry.key) == (&query.namespace, &query.key);
    let nearest = oracle::nearest(Metric::L2, &query.vector, entries, entries.len(), |entry| {
        !is_query(entry) && predicates.iter().all(|predicate| predicate(entry))
    });
    let truth = oracle::cap_per_namespace(&nearest, group.unwrap_or(usize::MAX), k);

    let response = client.post(SEARCH_PATH, &body).await.expect(200).json();
    let hits = oracle::hit_ids(&response);
    let truth: Vec<_> = truth.into_iter().map(|neighbor| (neighbor.namespace, neighbor.key)).collect();
    if used_only_exact_scans(&response) {
        assert_eq!(hits, truth, "{body}: {}", response["plan"]);
        return (0, 0);
    }
    assert_eq!(hits.len(), truth.len(), "{body}: {}", response["plan"]);
    (hits.iter().filter(|hit| truth.contains(hit)).count(), truth.len())
}

/// Returns true if no shard used an index.
fn used_only_exact_scans(response: &Value) -> bool {
    let strategies = response["plan"]["strategies"].as_object().unwrap();
    strategies.iter().all(|(strategy, shards)| strategy == "exact" || shards == 0)
}
