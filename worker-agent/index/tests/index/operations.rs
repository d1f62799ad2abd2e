//! Tests the quantized index. Random sequences of writes and searches are compared with a
//! brute-force search of a `BTreeMap`. Other tests cover invalid input, memory use and retraining.
//!
//! Rows have `Signature::FULL`, a Bloom filter that contains every tag and metadata value.

use crate::brute_force::{METRICS, Rng, distance, gaussian};
use atoll_index::{Index, Quantizer, Scope, Search, SearchParams, SearchResult, VectorError};
use atoll_proto::Metric;
use atoll_proto::internal::index::Signature;
use half::f16;
use proptest::prelude::*;
use proptest::sample::select;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const NAMESPACES: [&str; 7] = ["a", "a:1", "a:2", "ab", "b", "é", "éa"];
pub(crate) const SCOPES: [Scope<'_>; 9] = [
    Scope::All,
    Scope::Prefix("a"),
    Scope::Prefix("a:"),
    Scope::Prefix("é"),
    Scope::Prefix("c"),
    Scope::Namespaces(&["a"]),
    Scope::Namespaces(&["éa", "missing", "a:2", "a:1", "éa"]),
    Scope::Namespaces(&["\u{10ffff}"]),
    Scope::Namespaces(&[]),
];
/// The width of the distance bounds, in standard deviations. Bounds this wide fail with a
/// negligible probability, so tests can treat them as certain.
const HIGH_CONFIDENCE: f32 = 7.0;

type Model = BTreeMap<(String, String), Vec<f32>>;

pub(crate) fn contains(scope: Scope<'_>, namespace: &str) -> bool {
    match scope {
        Scope::All => true,
        Scope::Prefix(prefix) => namespace.starts_with(prefix),
        Scope::Namespaces(names) => names.contains(&namespace),
    }
}

fn search<'a>(
    index: &'a Index,
    metric: Metric,
    query: &[f32],
    scope: Scope<'_>,
    params: SearchParams,
) -> SearchResult<'a> {
    let mut search = Search::new(metric, query, params).unwrap();
    search.scan(index, scope).unwrap();
    search.finish()
}

/// Checks every guarantee of a search result against the model.
fn verify(
    result: &SearchResult<'_>,
    model: &Model,
    metric: Metric,
    query: &[f32],
    scope: Scope<'_>,
    params: SearchParams,
) {
    let in_scope = model.iter().filter(|((namespace, _), _)| contains(scope, namespace));
    let mut exact: BTreeMap<_, _> =
        in_scope.map(|((namespace, key), row)| ((&**namespace, &**key), distance(metric, query, row))).collect();
    let tolerance = 1e-9 * exact.values().fold(1e-3, |largest, value| value.abs().max(largest));
    assert_eq!(result.stats.scanned, exact.len());
    assert!((params.k.min(exact.len())..=params.max_candidates).contains(&result.candidates.len()));
    assert!(result.candidates.is_sorted_by(|a, b| a.distance <= b.distance));

    let mut found = Vec::new();
    for candidate in &result.candidates {
        let exact = exact.remove(&(candidate.namespace, candidate.key)).expect("a live row in scope, returned once");
        assert!(
            (candidate.lower_bound - tolerance..=candidate.upper_bound + tolerance).contains(&exact),
            "{exact}: {candidate:?}"
        );
        found.push(exact);
    }
    assert_eq!(result.omitted_bound.is_infinite(), exact.is_empty());
    assert!(exact.values().all(|omitted| *omitted >= result.omitted_bound - tolerance));
    if result.candidates.len() < params.max_candidates && !exact.is_empty() {
        found.sort_by(f64::total_cmp);
        assert!(found[params.k - 1] <= result.omitted_bound + tolerance, "the top k are not proven");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn searches_agree_with_brute_force_after_random_writes(
        metric in select(&METRICS),
        dimensions in select(&[1, 2, 3, 63, 64, 65, 200]),
        scale in select(&[1e-25_f32, 1.0, 1.0, 1e17]),
        batch_sizes in prop::collection::vec(prop_oneof![0_usize..4, 0_usize..150], 1..12),
        seed in any::<u64>(),
    ) {
        let mut rng = Rng::seed_from_u64(seed);
        let sample: Vec<_> = (0..rng.random_range(0..20)).map(|_| gaussian(&mut rng, dimensions, scale, scale)).collect();
        let mut index = Index::new(Quantizer::train(metric, dimensions, sample.iter().map(Vec::as_slice)).unwrap());
        let (mut model, mut snapshots) = (Model::new(), Vec::new());
        for size in batch_sizes {
            let mut writer = index.writer();
            for _ in 0..size {
                let (namespace, key) =
                    (NAMESPACES[rng.random_range(0..NAMESPACES.len())], rng.random_range(0..40).to_string());
                let (id, vector) = ((namespace.to_owned(), key.clone()), gaussian(&mut rng, dimensions, scale, scale));
                if rng.random_bool(0.3) {
                    writer.delete(namespace, &key);
                    model.remove(&id);
                } else {
                    model.insert(id, vector.clone());
                    writer.upsert(namespace, &key, &vector, Signature::FULL).unwrap();
                }
            }
            writer.commit();
            snapshots.push((index.clone(), model.clone()));
        }
        // Each snapshot is searched after all later writes.
        for (index, model) in &snapshots {
            prop_assert_eq!((index.len(), index.is_empty()), (model.len(), model.is_empty()));
            for scope in SCOPES {
                let query = gaussian(&mut rng, dimensions, scale, scale);
                let k = rng.random_range(1..20);
                let params = SearchParams { k, confidence: HIGH_CONFIDENCE, max_candidates: k * rng.random_range(1..20) };
                verify(&search(index, metric, &query, scope, params), model, metric, &query, scope, params);
            }
        }
    }
}

fn build<T: Copy + Into<f32>>(metric: Metric, rows: &[Vec<T>]) -> Index {
    let mut index = Index::new(Quantizer::train(metric, rows[0].len(), rows.iter().map(Vec::as_slice)).unwrap());
    let mut writer = index.writer();
    rows.iter().enumerate().for_each(|(key, row)| writer.upsert("n", &key.to_string(), row, Signature::FULL).unwrap());
    writer.commit();
    index
}

#[test]
fn float16_rows_with_max_dimensions_have_valid_bounds() {
    let mut rng = Rng::seed_from_u64(1);
    let mut random_row = || gaussian(&mut rng, 16_000, 0.0, 1.0).into_iter().map(f16::from_f32).collect();
    let rows: Vec<Vec<f16>> = (0..70).map(|_| random_row()).collect();
    let widened = |row: &Vec<f16>| row.iter().map(|value| value.to_f32()).collect::<Vec<_>>();
    let model: Model =
        rows.iter().enumerate().map(|(key, row)| (("n".to_owned(), key.to_string()), widened(row))).collect();
    let (query, params) = (widened(&rows[7]), SearchParams { confidence: HIGH_CONFIDENCE, ..SearchParams::new(3) });
    for metric in METRICS {
        let index = build(metric, &rows);
        let result = search(&index, metric, &query, Scope::All, params);
        assert_eq!(result.candidates[0].key, "7");
        verify(&result, &model, metric, &query, Scope::All, params);
    }
}

#[test]
fn one_search_ranks_indexes_with_different_centres() {
    let line = |start: f32| (0..100).map(|step| vec![start + step as f32, 1.0]).collect::<Vec<_>>();
    let indexes = [1_000.0, 0.0, 100.0].map(|start| build(Metric::L2, &line(start)));
    let mut search =
        Search::new(Metric::L2, &[99.5, 1.0], SearchParams { confidence: HIGH_CONFIDENCE, ..SearchParams::new(2) })
            .unwrap();
    indexes.iter().for_each(|index| search.scan(index, Scope::All).unwrap());
    let found: BTreeSet<_> =
        search.finish().candidates.iter().map(|candidate| (candidate.scan, candidate.key)).collect();
    assert!(found.contains(&(1, "99")) && found.contains(&(2, "0")), "{found:?}");
    assert!(found.iter().all(|(scan, _)| *scan != 0), "{found:?}");
}

#[test]
fn invalid_input_is_rejected_and_changes_nothing() {
    for dimensions in [0, 16_001] {
        let error = Quantizer::train::<f32>(Metric::L2, dimensions, []).unwrap_err();
        assert_eq!(error, VectorError::UnsupportedDimensions(dimensions));
    }
    let mut index = build(Metric::Cosine, &[vec![1.0_f32, 0.0]]);
    let mut writer = index.writer();
    for (vector, error) in [
        (&[1.0_f32][..], VectorError::DimensionMismatch { expected: 2, actual: 1 }),
        (&[f32::NAN, 1.0], VectorError::OutOfRange),
        (&[f32::MAX, 1.0], VectorError::OutOfRange),
        (&[0.0, 0.0], VectorError::ZeroNorm),
    ] {
        assert_eq!(writer.upsert("n", "0", vector, Signature::FULL), Err(error));
    }
    writer.commit();
    index.writer().delete("n", "0");
    assert_eq!(index.len(), 1, "neither a rejected row nor an uncommitted batch changes the index");

    let scan = |metric, query: &[f32]| Search::new(metric, query, SearchParams::new(1))?.scan(&index, Scope::All);
    assert_eq!(scan(Metric::L2, &[1.0, 0.0]), Err(VectorError::MetricMismatch));
    assert_eq!(scan(Metric::Cosine, &[1.0]), Err(VectorError::DimensionMismatch { expected: 2, actual: 1 }));
    assert_eq!(scan(Metric::Cosine, &[0.0, 0.0]), Err(VectorError::ZeroNorm));
}

#[test]
fn memory_stays_small_for_tiny_namespaces_and_is_released_by_deletes() {
    const ROWS: usize = 5_000;
    let mut rng = Rng::seed_from_u64(1);
    let id = |row: usize| (format!("tenant-{:06}", row / 10), format!("key-{row:08}"));
    let mut index = Index::new(Quantizer::train::<f32>(Metric::L2, 384, []).unwrap());
    let mut writer = index.writer();
    for (namespace, key) in (0..ROWS).map(id) {
        writer.upsert(&namespace, &key, &gaussian(&mut rng, 384, 0.0, 1.0), Signature::FULL).unwrap();
    }
    writer.commit();
    assert!(index.memory_bytes() < 350 * ROWS, "{}", index.memory_bytes() / ROWS);

    let mut writer = index.writer();
    (0..ROWS / 2).map(id).for_each(|(namespace, key)| writer.delete(&namespace, &key));
    writer.commit();
    assert!(index.memory_bytes() < 350 * ROWS / 2);
}

#[test]
fn drifting_rows_request_retraining_and_stable_rows_do_not() {
    let mut rng = Rng::seed_from_u64(1);
    let rows: Vec<_> = (0..1_000).map(|_| gaussian(&mut rng, 32, 5.0, 1.0)).collect();
    let mut index = build(Metric::L2, &rows);
    let mut replace_all = |index: &mut Index, mean: f32| {
        for batch in 0..10 {
            let mut writer = index.writer();
            for key in 100 * batch..100 * (batch + 1) {
                writer.upsert("n", &key.to_string(), &gaussian(&mut rng, 32, mean, 1.0), Signature::FULL).unwrap();
            }
            writer.commit();
        }
    };
    // A long stable history must not hide later drift.
    (0..20).for_each(|_| replace_all(&mut index, 5.0));
    assert!(!index.needs_retraining());
    replace_all(&mut index, 7.0);
    assert!(index.needs_retraining());
}
