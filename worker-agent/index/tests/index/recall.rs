//! Recall and pruning with the default confidence, on distributions that defeat other indexes.

use crate::brute_force::{exact_distances, search_vectors};
use crate::lists::{LIST_RECALL, train_lists};
use crate::random::{METRICS, Rng, gaussian};
use crate::table::{Id, Layout, Subset, Table, TestStore, train, vector_rows};
use atoll_index::{Candidate, InvertedLists, Search, SearchParams};
use atoll_proto::Metric;
use rand::{RngExt, SeedableRng};

const ROWS: usize = 2_000;
const QUERIES: usize = 30;
pub(crate) const K: usize = 10;

/// Averages over all queries.
#[derive(Debug, Default)]
pub(crate) struct Quality {
    pub(crate) recall: f64,
    pub(crate) candidates: f64,
    pub(crate) scanned: f64,
    pub(crate) refined: f64,
    pub(crate) probed_lists: f64,
}

/// Runs the queries without a limit on their candidates.
pub(crate) fn measure(table: &Table, queries: &[Vec<f32>], subset: Subset<'_>) -> Quality {
    measure_with(table, None, queries, subset, SearchParams::new(K))
}

/// Also asserts that each search returns enough candidates, and only live and selected ones.
pub(crate) fn measure_with(
    table: &Table,
    lists: Option<&InvertedLists>,
    queries: &[Vec<f32>],
    subset: Subset<'_>,
    params: SearchParams,
) -> Quality {
    let share = |count: usize| count as f64 / queries.len() as f64;

    let mut quality = Quality::default();
    for query in queries {
        let mut exact = exact_distances(table, query, subset);
        let mut sorted: Vec<f64> = exact.values().copied().collect();
        sorted.sort_by(f64::total_cmp);
        sorted.truncate(K);

        let params = SearchParams { max_candidates: exact.len(), ..params };
        let mut search = Search::new(table.metric(), query, params).unwrap();
        lists.into_iter().for_each(|lists| search.use_lists(lists, LIST_RECALL));
        search.scan(&table.index, &subset.selection()).unwrap();

        let result = search.finish().unwrap();
        assert!(result.candidates.len() >= sorted.len(), "{result:?}");

        // Rows at the same distance are interchangeable.
        let mut distance = |found: &Candidate| exact.remove(&Id::new(&found.namespace, &found.key)).unwrap();
        let hits = result.candidates.iter().filter(|candidate| distance(candidate) <= sorted[sorted.len() - 1]).count();
        let misses = sorted.len().saturating_sub(hits);
        assert!(exact.is_empty() || result.omitted_bound.is_finite(), "{result:?}");

        let stats = result.total_stats();
        quality.recall += share(K - misses) / K as f64;
        quality.candidates += share(result.candidates.len());
        quality.scanned += share(stats.scanned);
        quality.refined += share(stats.refined);
        quality.probed_lists += share(stats.probed_lists);
    }

    quality
}

/// Asserts the recall for every metric, with and without inverted lists, and returns the latter results.
/// `generate` gets the row number, and the numbers from [`ROWS`] on are queries. The quantizer
/// is trained on the first 10 % of the rows.
fn assert_recall(name: &str, mut generate: impl FnMut(&mut Rng, usize) -> Vec<f32>) -> [Quality; 3] {
    let disk = TestStore::new();
    let mut rng = Rng::seed_from_u64(7);
    let vectors: Vec<_> = (0..ROWS + QUERIES).map(|number| generate(&mut rng, number)).collect();
    let rows = vector_rows("n", &vectors[..ROWS]);

    METRICS.map(|metric| {
        let quantizer = train(metric, vectors[0].len(), &vectors[..ROWS / 10]);
        let table = Table::build(Some(quantizer), &rows, Layout::Spread, &disk.store);

        let lists = train_lists(&disk.store, &[&table]);
        let with_lists = measure_with(&table, Some(&lists), &vectors[ROWS..], Subset::all(), SearchParams::new(K));
        assert!(with_lists.recall >= 0.97, "{name}, {metric:?}, with lists: {with_lists:?}");

        let quality = measure(&table, &vectors[ROWS..], Subset::all());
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

/// The profile `speed` has a recall target of 0.95, and bounds of 1.2 standard deviations.
#[test]
fn narrowest_bounds_reach_their_recall_with_any_common_direction() {
    let disk = TestStore::new();
    let mut rng = Rng::seed_from_u64(7);
    let vectors: Vec<_> = (0..ROWS + 100).map(|_| gaussian(&mut rng, 64, 0.0, 1.0)).collect();
    let rows = vector_rows("n", &vectors[..ROWS]);
    let params = SearchParams { confidence: 1.2, ..SearchParams::new(K) };

    for _ in 0..20 {
        let sample = vec![gaussian(&mut rng, 64, 0.0, 1.0); 2];
        let table = Table::build(Some(train(Metric::Dot, 64, &sample)), &rows, Layout::Flushed, &disk.store);

        let quality = measure_with(&table, None, &vectors[ROWS..], Subset::all(), params);
        assert!(quality.recall >= 0.95, "{quality:?}");
    }
}

#[test]
fn samples_without_a_common_direction_give_the_same_candidates() {
    let disk = TestStore::new();
    let mut rng = Rng::seed_from_u64(7);
    let vectors: Vec<_> = (0..ROWS).map(|_| gaussian(&mut rng, 32, 0.0, 1.0)).collect();
    let rows = vector_rows("n", &vectors);

    let results = [&vectors[..0], &vectors[..256], &vectors[256..512]].map(|sample| {
        let table = Table::build(Some(train(Metric::Cosine, 32, sample)), &rows, Layout::Flushed, &disk.store);
        search_vectors(&table, &vectors[0], Subset::all(), SearchParams::new(K))
    });

    assert!(results.iter().all(|result| *result == results[0]));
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
fn recall_holds_when_rows_drift_from_the_sample() {
    assert_recall("drift", |rng, number| gaussian(rng, 128, number as f32 / 100.0, 1.0));
}
