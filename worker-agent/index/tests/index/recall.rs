//! Recall and pruning with the default confidence, on distributions that defeat other indexes.

use crate::brute_force::{METRICS, Rng, distance, gaussian};
use atoll_index::{Index, Quantizer, Scope, Search, SearchParams};
use atoll_proto::Metric;
use atoll_proto::internal::index::Signature;
use rand::{RngExt, SeedableRng};

const ROWS: usize = 2_000;
const QUERIES: usize = 30;
const K: usize = 10;

/// Averages over all queries.
#[derive(Debug, Default)]
struct Quality {
    recall: f64,
    candidates: f64,
    refined: f64,
}

/// Indexes the rows with a quantizer that is trained on the first tenth, and runs the queries.
fn measure(metric: Metric, rows: &[Vec<f32>], queries: &[Vec<f32>]) -> Quality {
    let sample = rows[..rows.len() / 10].iter().map(Vec::as_slice);
    let mut index = Index::new(Quantizer::train(metric, rows[0].len(), sample).unwrap());
    let mut writer = index.writer();
    rows.iter().enumerate().for_each(|(key, row)| writer.upsert("n", &key.to_string(), row, Signature::FULL).unwrap());
    writer.commit();

    let mut quality = Quality::default();
    for query in queries {
        let mut search =
            Search::new(metric, query, SearchParams { max_candidates: ROWS, ..SearchParams::new(K) }).unwrap();
        search.scan(&index, Scope::All).unwrap();
        let result = search.finish();
        let exact: Vec<f64> = rows.iter().map(|row| distance(metric, query, row)).collect();
        let mut sorted = exact.clone();
        sorted.sort_by(f64::total_cmp);
        // Rows at the same distance are interchangeable.
        let hits = result
            .candidates
            .iter()
            .filter(|candidate| exact[candidate.key.parse::<usize>().unwrap()] <= sorted[K - 1]);
        quality.recall += hits.count().min(K) as f64 / (K * queries.len()) as f64;
        quality.candidates += result.candidates.len() as f64 / queries.len() as f64;
        quality.refined += result.stats.refined as f64 / queries.len() as f64;
    }
    quality
}

/// Asserts the recall for every metric, and returns the results. `generate` gets the row number, and
/// the numbers from [`ROWS`] on are queries.
fn assert_recall(name: &str, mut generate: impl FnMut(&mut Rng, usize) -> Vec<f32>) -> [Quality; 3] {
    let mut rng = Rng::seed_from_u64(7);
    let vectors: Vec<_> = (0..ROWS + QUERIES).map(|number| generate(&mut rng, number)).collect();
    METRICS.map(|metric| {
        let quality = measure(metric, &vectors[..ROWS], &vectors[ROWS..]);
        println!("{name}, {metric:?}: {quality:.3?}");
        assert!(quality.recall >= 0.98, "{name}, {metric:?}: {quality:?}");
        quality
    })
}

/// Recall alone would also be perfect if every row were a candidate.
fn assert_prunes(qualities: [Quality; 3]) {
    for quality in qualities {
        assert!(quality.candidates < 6.0 * K as f64 && quality.refined < 0.7 * ROWS as f64, "{quality:?}");
    }
}

#[test]
fn recall_holds_for_gaussian_rows_of_2_to_4096_dimensions() {
    for dimensions in [2, 8] {
        assert_recall("few dimensions", |rng, _| gaussian(rng, dimensions, 0.0, 1.0));
    }
    for dimensions in [100, 384, 4_096] {
        assert_prunes(assert_recall("gaussian", |rng, _| gaussian(rng, dimensions, 0.0, 1.0)));
    }
}

#[test]
fn large_common_offset_does_not_weaken_pruning() {
    assert_prunes(assert_recall("offset", |rng, _| gaussian(rng, 128, 1_000.0, 1.0)));
}

#[test]
fn recall_holds_when_queries_lack_the_rows_offset() {
    let generate =
        |rng: &mut Rng, number| if number < ROWS { gaussian(rng, 32, 1.0, 0.3) } else { gaussian(rng, 32, 0.0, 1.0) };
    let [_, _, inner_product] = assert_recall("centred queries", generate);
    assert!(inner_product.candidates < 4.0 * K as f64, "{inner_product:?}");
}

#[test]
fn recall_holds_for_sparse_rows() {
    assert_prunes(assert_recall("sparse", |rng, _| {
        let mut vector = vec![0.0; 960];
        (0..8).for_each(|_| vector[rng.random_range(0..64) * 15] = rng.random_range(0.1..1.0));
        vector
    }));
}

#[test]
fn recall_holds_for_tight_clusters_and_duplicates() {
    for (name, spread) in [("clusters", 0.001), ("duplicates", 0.0)] {
        assert_recall(name, |rng, number| {
            let center = gaussian(&mut Rng::seed_from_u64(number as u64 % 8), 128, 0.0, 1.0);
            center.iter().zip(gaussian(rng, 128, 0.0, spread)).map(|(center, noise)| center + noise).collect()
        });
    }
}

#[test]
fn recall_holds_for_widely_varying_norms() {
    assert_recall("norms", |rng, _| {
        let deviation = 10_f32.powf(rng.random_range(-3.0..3.0));
        gaussian(rng, 128, 0.0, deviation)
    });
}

#[test]
fn recall_holds_when_rows_drift_from_the_centre() {
    assert_recall("drift", |rng, number| gaussian(rng, 128, number as f32 / 100.0, 1.0));
}
