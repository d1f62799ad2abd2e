//! Verifies that a filtered search returns `k` hits, or all matches if there are fewer, for every
//! selectivity, scope and search strategy. Every hit must match the filter, and recall must meet
//! the profile's target. The *grid* is every combination of filter, scope, `k` and profile.

#![allow(clippy::unwrap_used)]

use atoll_proto::Metric;
use cluster_tests::cluster::sql;
use cluster_tests::data::oracle::{Neighbour, hit_ids};
use cluster_tests::data::seeded::SeededRng;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::data::{oracle, wordnet};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use futures::{StreamExt, stream};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const SEARCH: &str = "/v1/collections/grid/search";
const DIMENSIONS: usize = 24;
const CLUSTERS: usize = 8;
/// Names and row counts. The small namespaces are cheap to scan exactly.
const NAMESPACES: [(&str, usize); 6] =
    [("large-a", 5_000), ("large-b", 2_500), ("middle-a", 700), ("middle-b", 600), ("small-a", 60), ("small-b", 30)];
const QUERIES: usize = 3;
/// Minimum mean recall of each profile.
const RECALL_TARGETS: [(&str, f64); 3] = [("exact", 1.0), ("accuracy", 0.99), ("speed", 0.95)];
/// Recall tolerance for one slice of the grid. A slice has few searches, so a single miss must not
/// fail the test.
const SAMPLING_TOLERANCE: f64 = 0.05;
/// Covers counting rows, building the index and propagating its status to the coordinator.
const INDEX_TIMEOUT: Duration = Duration::from_secs(90);

/// The query's own namespace, five namespaces, or all namespaces.
const SCOPES: [&str; 3] = ["own", "five", "all"];

/// A filter and the equivalent Rust predicate.
struct FilterCase {
    name: &'static str,
    filter: Value,
    matches: fn(&SampleEntry) -> bool,
}

fn filter_cases() -> Vec<FilterCase> {
    let case = |name, filter, matches| FilterCase { name, filter, matches };
    vec![
        case("0.1 %", json!({"must": [{"field": "metadata.n", "eq": 7}]}), |e| number(e) == 7),
        case("1 %", json!({"must": [{"field": "tags", "any": ["h7"]}]}), |e| number(e) % 100 == 7),
        case("10 %, indexed", json!({"must": [{"field": "tags", "all": ["t3"]}]}), |e| number(e) % 10 == 3),
        case("10 %, not indexed", json!({"must": [{"field": "metadata.n", "range": {"gte": 400, "lt": 500}}]}), |e| {
            (400..500).contains(&number(e))
        }),
        case(
            "20 %, two clauses",
            json!({"should": [{"field": "metadata.t", "eq": 1}, {"field": "tags", "any": ["t2"]}]}),
            |e| [1, 2].contains(&(number(e) % 10)),
        ),
        case("90 %", json!({"must_not": [{"field": "metadata.t", "eq": 0}]}), |e| !number(e).is_multiple_of(10)),
        // The matches are far from most queries, so the first candidates all fail the filter.
        case("cluster by size", cluster_by_size(5, 6), |e| e.metadata["cluster"] == if is_large(e) { 5 } else { 6 }),
        case("cluster by size, swapped", cluster_by_size(6, 5), |e| {
            e.metadata["cluster"] == if is_large(e) { 6 } else { 5 }
        }),
        case("one cluster", json!({"must": [{"field": "metadata.cluster", "range": {"gte": 5, "lt": 6}}]}), |e| {
            e.metadata["cluster"] == 5
        }),
    ]
}

/// Returns a filter that matches one cluster in the large namespaces and another cluster in the
/// rest.
fn cluster_by_size(large_cluster: u64, other_cluster: u64) -> Value {
    let branch = |cluster: u64, large: bool| {
        json!({"filter": {"must": [{"field": "metadata.cluster", "range": {"gte": cluster, "lt": cluster + 1}},
                                   {"field": "metadata.large", "eq": large}]}})
    };
    json!({"should": [branch(large_cluster, true), branch(other_cluster, false)]})
}

fn is_large(entry: &SampleEntry) -> bool {
    entry.namespace.starts_with("large")
}

fn number(entry: &SampleEntry) -> u64 {
    entry.metadata["n"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filtered_quantized_search_returns_enough_hits() {
    check_filtered_searches("filtered_search_quantized", "quantized").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filtered_hnsw_search_returns_enough_hits() {
    check_filtered_searches("filtered_search_hnsw", "hnsw").await;
}

async fn check_filtered_searches(name: &'static str, kind: &str) {
    let cluster =
        Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new(name).workers(2).without_cache() }).await;
    let client = cluster.client();
    client.put("/v1/collections/grid", &json!({"dimensions": DIMENSIONS, "index": {"kind": kind}})).await.expect(201);
    let entries = generate_entries();
    let summary = client.import("grid", wordnet::ndjson(&entries)).await;
    assert_eq!(summary["written"].as_u64(), Some(entries.len() as u64), "{summary}");
    // This grid runs before indexes, statistics and samples are ready.
    run_grid(&client, &entries, &[10], &RECALL_TARGETS).await;
    wait_for_index(&client, &entries[0], kind).await;
    let strategies = run_grid(&client, &entries, &[1, 10, 100], &RECALL_TARGETS).await;

    // The agent's index applies the filter itself, so only an HNSW scan must run out of matches.
    for strategy in ["exact", kind].into_iter().chain((kind == "hnsw").then_some("exact_fallback")) {
        assert!(
            strategies.get(strategy).is_some_and(|shards| *shards > 0),
            "strategy {strategy} was never used: {strategies:?}"
        );
    }
    namespace_and_filter_indexes_are_combined(&cluster, &entries).await;
    cluster.finish(&[]).await;
}

/// PostgreSQL must use a `BitmapAnd` exactly when the coordinator planned one, so that matches in
/// other namespaces are not read. The hits must be the same either way.
async fn namespace_and_filter_indexes_are_combined(cluster: &Cluster, entries: &[SampleEntry]) {
    // Flush the GIN pending list of the tag index, as autovacuum eventually would.
    for worker in cluster.layout().workers {
        sql::rows(&worker.owner_dsn(), "vacuum analyze").await;
    }
    let (vector, mut bitmap_ands) = (&entries[0].vector, 0);
    // Try several filters. Sampling error makes some look less selective, and those get a plain
    // scan.
    for digit in 0..10 {
        let filter = json!({"must": [{"field": "tags", "all": [format!("t{digit}")]}]});
        let body = json!({
            "vector": vector, "namespaces": ["middle-a"], "filter": filter, "exact": true, "analyze": true,
            "pg_plan": true
        });
        let explained = cluster.client().post(&format!("{SEARCH}/explain"), &body).await.expect(200).json();
        let shard = &explained["shards"][0];
        assert_eq!(shard["rows_by"] == "both", shard["pg_plan"].to_string().contains("BitmapAnd"), "{shard}");
        bitmap_ands += usize::from(shard["rows_by"] == "both");
        let is_match = |entry: &SampleEntry| entry.namespace == "middle-a" && number(entry) % 10 == digit;
        let truth = oracle::nearest(Metric::Cosine, vector, entries, 10, is_match).into_iter();
        assert_eq!(
            hit_ids(&explained["answer"]),
            truth.map(|neighbor| (neighbor.namespace, neighbor.key)).collect::<Vec<_>>()
        );
    }
    assert!(bitmap_ands > 0, "no plan combined both indexes");
}

/// Generates clustered vectors, which resemble real embeddings.
fn generate_entries() -> Vec<SampleEntry> {
    let mut rng = SeededRng::new(11);
    let centers: Vec<Vec<f32>> = (0..CLUSTERS).map(|_| rng.vector(DIMENSIONS)).collect();
    let mut entries = Vec::new();
    for (namespace, rows) in NAMESPACES {
        for i in 0..rows {
            let (cluster, n) = (rng.below(CLUSTERS), rng.below(1_000));
            let vector = centers[cluster].iter().map(|x| x + 0.4 * rng.unit()).collect();
            let metadata = json!({"n": n, "t": n % 10, "cluster": cluster, "large": namespace.starts_with("large")});
            entries.push(SampleEntry {
                namespace: namespace.to_owned(),
                key: format!("k{i}"),
                value: String::new(),
                metadata: metadata.as_object().unwrap().clone(),
                tags: vec![format!("t{}", n % 10), format!("h{}", n % 100)],
                vector,
            });
        }
    }
    entries
}

/// Waits until a search with an unselective filter uses the index.
async fn wait_for_index(client: &TestClient, entry: &SampleEntry, kind: &str) {
    for namespace in ["large-a", "large-b"] {
        let body = json!({
            "vector": entry.vector, "namespaces": [namespace], "include": [], "ef": 40,
            "filter": {"must_not": [{"field": "metadata.t", "eq": 0}]}
        });
        poll::until("searches to use the index", INDEX_TIMEOUT, async || {
            let response = client.post(SEARCH, &body).await.expect(200).json();
            let strategies = &response["plan"]["strategies"];
            if strategies[kind] == 1 { Ok(()) } else { Err(strategies.to_string()) }
        })
        .await;
    }
}

/// Runs every combination of filter, scope, `k` and profile, and returns the number of shard
/// searches per strategy.
///
/// Each profile's mean recall must reach its target in `recalls`. The mean for each scope and `k`
/// must be within `SAMPLING_TOLERANCE` of the target.
async fn run_grid(
    client: &TestClient,
    entries: &[SampleEntry],
    ks: &[usize],
    recalls: &[(&str, f64)],
) -> BTreeMap<String, u64> {
    let mut cells = Vec::new();
    for case in &filter_cases() {
        for scope in SCOPES {
            for k in ks {
                for profile in ["exact", "accuracy", "speed"] {
                    cells.push(run_cell(
                        client,
                        entries,
                        case.name,
                        case.filter.clone(),
                        case.matches,
                        scope,
                        *k,
                        profile,
                    ));
                }
            }
        }
    }
    let cells: Vec<GridCell> = stream::iter(cells).buffer_unordered(4).collect().await;
    let mut strategies = BTreeMap::new();
    for (strategy, shards) in cells.iter().flat_map(|cell| &cell.strategies) {
        *strategies.entry(strategy.clone()).or_default() += shards;
    }
    for &(profile, target) in recalls {
        let recall_of = |include: &dyn Fn(&GridCell) -> bool| {
            let cells = cells.iter().filter(|cell| cell.profile == profile && include(cell));
            let recalls: Vec<f64> = cells.flat_map(|cell| cell.recalls.iter().copied()).collect();
            recalls.iter().sum::<f64>() / recalls.len() as f64
        };
        for scope in SCOPES {
            for &k in ks {
                let recall = recall_of(&|cell| cell.scope == scope && cell.k == k);
                println!("{profile}, {scope}, k {k}: recall {recall:.4}");
                assert!(
                    recall >= if target == 1.0 { 1.0 } else { target - SAMPLING_TOLERANCE },
                    "{profile}, {scope}, k {k}: recall {recall}"
                );
            }
        }
        let recall = recall_of(&|_| true);
        println!("{profile}: recall {recall:.4}");
        assert!(recall >= target, "{profile}: recall {recall} is below the target {target}");
    }
    println!("{strategies:?}");
    strategies
}

/// Results of one combination of filter, scope, `k` and profile.
struct GridCell {
    profile: &'static str,
    scope: &'static str,
    k: usize,
    /// Recall of each search that had at least one match.
    recalls: Vec<f64>,
    /// Number of shard searches per strategy.
    strategies: BTreeMap<String, u64>,
}

#[allow(clippy::too_many_arguments)]
async fn run_cell(
    client: &TestClient,
    entries: &[SampleEntry],
    name: &'static str,
    filter: Value,
    matches: fn(&SampleEntry) -> bool,
    scope: &'static str,
    k: usize,
    profile: &'static str,
) -> GridCell {
    let mut cell = GridCell { profile, scope, k, recalls: Vec::new(), strategies: BTreeMap::new() };
    // Two queries come from large namespaces, and one from a smaller namespace.
    for query in entries.iter().step_by(entries.len() * 9 / 20).take(QUERIES) {
        let namespaces: Vec<&str> = match scope {
            "own" => vec![query.namespace.as_str()],
            "five" => NAMESPACES[..5].iter().map(|(name, _)| *name).collect(),
            _ => NAMESPACES.map(|(name, _)| name).to_vec(),
        };
        let is_match = |entry: &SampleEntry| namespaces.contains(&entry.namespace.as_str()) && matches(entry);
        let truth = oracle::nearest(Metric::Cosine, &query.vector, entries, k, is_match);
        let mut body = json!({"vector": query.vector, "k": k, "filter": filter, "include": []});
        match scope {
            "all" => body["all"] = json!(true),
            _ => body["namespaces"] = json!(namespaces),
        }
        match profile {
            "exact" => body["exact"] = json!(true),
            _ => body["profile"] = json!(profile),
        }
        let response = client.post(SEARCH, &body).await.expect(200).json();
        let ids = hit_ids(&response);
        let context = format!("{name}, {scope}, k {k}, {profile}: {}", response["plan"]);
        assert_eq!(ids.len(), truth.len(), "wrong number of hits: {context}");
        let short_reason = if truth.len() < k { json!("fewer_matches") } else { Value::Null };
        assert_eq!(response["short_reason"], short_reason, "{context}");
        let truth: Vec<(String, String)> =
            truth.into_iter().map(|Neighbour { namespace, key, .. }| (namespace, key)).collect();
        if profile == "exact" {
            assert_eq!(ids, truth, "{context}");
        }
        let hits: BTreeSet<&(String, String)> = ids.iter().collect();
        assert_eq!(hits.len(), ids.len(), "duplicate hits: {context}");
        let matching = entries.iter().filter(|entry| is_match(entry));
        let matching = matching.filter(|entry| hits.contains(&(entry.namespace.clone(), entry.key.clone()))).count();
        assert_eq!(matching, ids.len(), "some hits do not match the filter: {context}");
        if !truth.is_empty() {
            let found = truth.iter().filter(|neighbor| hits.contains(neighbor)).count();
            cell.recalls.push(found as f64 / truth.len() as f64);
        }
        for (strategy, shards) in response["plan"]["strategies"].as_object().unwrap() {
            *cell.strategies.entry(strategy.clone()).or_default() += shards.as_u64().unwrap();
        }
    }
    cell
}
