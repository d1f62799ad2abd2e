//! Benchmarks the top-k merge: 12 shards with 40 candidates each, reduced to the best 10.

#![allow(missing_docs, reason = "criterion's macros generate undocumented public items")]

use atoll_core::search::merge::{MergeCandidate, MergeLimits, merge};
use atoll_proto::Metric;
use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use std::hint::black_box;

const SHARDS: u64 = 12;
const CANDIDATES: u64 = 40;

#[derive(Clone)]
struct Candidate {
    distance: f64,
    namespace: String,
    key: String,
}

impl MergeCandidate for Candidate {
    fn distance(&self) -> f64 {
        self.distance
    }
    fn namespace(&self) -> &str {
        &self.namespace
    }
    fn key(&self) -> &str {
        &self.key
    }
}

/// Returns candidates with deterministic pseudo-random distances. Some distances are equal, so that
/// tie-breaking is measured too.
fn candidates() -> Vec<Candidate> {
    let shard_candidates = |shard: u64| {
        (0..CANDIDATES).map(move |i| Candidate {
            distance: ((shard * CANDIDATES + i) * 2_654_435_761 % 400) as f64 / 400.0,
            namespace: format!("namespace-{shard}"),
            key: format!("key-{i}"),
        })
    };
    (0..SHARDS).flat_map(shard_candidates).collect()
}

fn merge_candidates(c: &mut Criterion) {
    let candidates = candidates();
    let mut group = c.benchmark_group("merge 12 x 40 candidates");
    for (name, per_group) in [("k 10", None), ("k 10, 2 per namespace", Some(2))] {
        let limits = MergeLimits { k: 10, metric: Metric::Cosine, min_score: None, per_group };
        group.bench_function(name, |b| {
            b.iter_batched(
                || candidates.clone(),
                |candidates| black_box(merge(candidates, limits)),
                BatchSize::SmallInput,
            );
        });
    }
    group.finish();
}

criterion_group!(benches, merge_candidates);
criterion_main!(benches);
