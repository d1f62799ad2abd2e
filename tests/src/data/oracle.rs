//! Computes the ground truth for searches by brute force, with distances in `f64`.

use crate::data::wordnet::SampleEntry;
use atoll_proto::Metric;
use serde_json::Value;

/// One entry of the exact search result.
#[derive(Debug, Clone, PartialEq)]
pub struct Neighbour {
    pub namespace: String,
    pub key: String,
    /// The distance to the query, as the metric's pgvector operator defines it.
    pub distance: f64,
}

/// Returns the `k` nearest entries that pass `filter`, ordered by distance, namespace and key.
pub fn nearest(
    metric: Metric,
    query: &[f32],
    entries: &[SampleEntry],
    k: usize,
    filter: impl Fn(&SampleEntry) -> bool,
) -> Vec<Neighbour> {
    let distance = distance_from(metric, query);
    let mut neighbours: Vec<Neighbour> = entries
        .iter()
        .filter(|entry| filter(entry))
        .map(|entry| Neighbour {
            namespace: entry.namespace.clone(),
            key: entry.key.clone(),
            distance: distance(&entry.vector),
        })
        .collect();
    neighbours.sort_by(|a, b| {
        a.distance.total_cmp(&b.distance).then_with(|| a.namespace.cmp(&b.namespace)).then_with(|| a.key.cmp(&b.key))
    });
    neighbours.truncate(k);
    neighbours
}

/// Returns the first `k` of `nearest`, which must be sorted, with at most `max_per_namespace` from
/// each namespace.
pub fn cap_per_namespace(nearest: &[Neighbour], max_per_namespace: usize, k: usize) -> Vec<Neighbour> {
    let mut selected: Vec<Neighbour> = Vec::new();
    for neighbour in nearest {
        if selected.len() < k
            && selected.iter().filter(|selected| selected.namespace == neighbour.namespace).count() < max_per_namespace
        {
            selected.push(neighbour.clone());
        }
    }
    selected
}

/// Returns the namespace and key of each hit in a search response.
#[track_caller]
pub fn hit_ids(response: &Value) -> Vec<(String, String)> {
    let hits = response["hits"].as_array().unwrap_or_else(|| panic!("no hits: {response}"));
    let text = |hit: &Value, field: &str| hit[field].as_str().expect("a hit has a namespace and a key").to_owned();
    hits.iter().map(|hit| (text(hit, "namespace"), text(hit, "key"))).collect()
}

/// Returns the sorted keys in a JSON array of hits or entries.
pub fn sorted_keys(rows: &Value) -> Vec<String> {
    let rows = rows.as_array().unwrap_or_else(|| panic!("not an array: {rows}"));
    let mut keys: Vec<String> = rows.iter().map(|row| row["key"].as_str().expect("a row has a key").into()).collect();

    keys.sort_unstable();
    keys
}

/// Returns the value of the metric's pgvector operator. Lower is nearer.
pub fn distance(metric: Metric, a: &[f32], b: &[f32]) -> f64 {
    distance_from(metric, a)(b)
}

/// Returns a function that computes the distance from `a`, whose norm is computed only once.
fn distance_from(metric: Metric, a: &[f32]) -> impl Fn(&[f32]) -> f64 {
    let dot = |a: &[f32], b: &[f32]| sum_terms(a, b, |x, y| x * y);
    let norm = dot(a, a).sqrt();
    move |b| match metric {
        Metric::Cosine => 1.0 - dot(a, b) / (norm * dot(b, b).sqrt()),
        Metric::Dot => -dot(a, b),
        Metric::L2 => sum_terms(a, b, |x, y| (x - y) * (x - y)).sqrt(),
    }
}

/// Sums `term` over the pairs of components. This crate is built without optimization, so a plain
/// loop is several times faster than iterators.
fn sum_terms(a: &[f32], b: &[f32], term: impl Fn(f64, f64) -> f64) -> f64 {
    assert_eq!(a.len(), b.len(), "the vectors must have the same dimensions");
    let (mut sum, mut i) = (0.0, 0);
    while i < a.len() {
        sum += term(f64::from(a[i]), f64::from(b[i]));
        i += 1;
    }
    sum
}
