//! Tests that one tenant's vectors do not degrade another tenant's searches, although both share a
//! quantizer, and that a quantizer detects when it no longer fits its table.

use crate::brute_force::{certain_params, verify_vector_search};
use crate::random::{METRICS, Rng, gaussian};
use crate::recall::measure;
use crate::table::{Layout, Subset, Table, TestStore, train, vector_rows};
use atoll_index::Scope;
use atoll_proto::Metric;
use rand::SeedableRng;

const DIMENSIONS: usize = 64;

fn vectors(rng: &mut Rng, count: usize, mean: f32, deviation: f32) -> Vec<Vec<f32>> {
    (0..count).map(|_| gaussian(rng, DIMENSIONS, mean, deviation)).collect()
}

/// Returns vectors whose offset is orthogonal to that of [`vectors`].
fn vectors_with_other_offset(rng: &mut Rng, count: usize, mean: f32, deviation: f32) -> Vec<Vec<f32>> {
    let mut vectors = vectors(rng, count, mean, deviation);
    for vector in &mut vectors {
        vector.iter_mut().step_by(2).for_each(|component| *component = -*component);
    }

    vectors
}

/// Compares tenant B's searches under a quantizer whose sample is 90 % tenant A's with those under an
/// untrained quantizer. B's vectors have about unit length.
fn assert_isolated(rng: &mut Rng, tenant_a: &[Vec<f32>]) {
    let disk = TestStore::new();
    let tenant_b = vectors(rng, 2_000, 0.0, 0.125);
    let queries = vectors(rng, 50, 0.0, 0.125);
    let sample = [tenant_a, &tenant_b[..tenant_a.len() / 9]].concat();

    // A's rows share the merged segment with B's.
    let rows = [vector_rows("a", tenant_a), vector_rows("b", &tenant_b)].concat();
    let subset = Subset::of(Scope::Namespaces(&["b"]));

    for metric in [Metric::Dot, Metric::L2] {
        let untrained = Table::build(Some(train(metric, DIMENSIONS, &[])), &rows, Layout::Spread, &disk.store);
        let dominated = Table::build(Some(train(metric, DIMENSIONS, &sample)), &rows, Layout::Spread, &disk.store);

        let baseline = measure(&untrained, &queries, subset);
        let quality = measure(&dominated, &queries, subset);
        let context = format!("{metric:?}: {quality:?}, untrained: {baseline:?}");

        assert!(quality.recall >= 0.98 && quality.recall >= baseline.recall - 0.01, "{context}");
        assert!(quality.candidates <= 1.2 * baseline.candidates, "{context}");
        assert!(quality.refined <= 1.2 * baseline.refined, "{context}");

        for query in &queries[..5] {
            verify_vector_search(&dominated, query, subset, certain_params(10));
        }
    }
}

#[test]
fn long_vectors_of_another_tenant_do_not_affect_recall_or_pruning() {
    let mut rng = Rng::seed_from_u64(1);
    let copies = vec![gaussian(&mut rng, DIMENSIONS, 0.0, 1e9); 1_100];

    assert_isolated(&mut rng, &copies);
}

#[test]
fn offset_of_another_tenant_does_not_affect_recall_or_pruning() {
    let mut rng = Rng::seed_from_u64(2);
    let far_cluster = vectors(&mut rng, 1_100, 1e4, 1.0);

    assert_isolated(&mut rng, &far_cluster);
}

#[test]
fn stable_rows_do_not_need_retraining() {
    let mut rng = Rng::seed_from_u64(1);

    for metric in METRICS {
        for mean in [0.0, 5.0] {
            let quantizer = train(metric, DIMENSIONS, &vectors(&mut rng, 200, mean, 1.0));
            assert!(!quantizer.needs_retraining(&vectors(&mut rng, 200, mean, 1.0)));
            assert!(!quantizer.needs_retraining(&vectors(&mut rng, 200, 1.4 * mean, 1.0)), "the direction is the same");

            let mut with_outlier = vectors(&mut rng, 200, mean, 1.0);
            with_outlier.extend(vectors_with_other_offset(&mut rng, 1, 1e9, 0.0));
            assert!(!quantizer.needs_retraining(&with_outlier));
        }
    }
}

#[test]
fn new_offset_needs_retraining_once_the_sample_is_large_enough() {
    let mut rng = Rng::seed_from_u64(1);
    let deleted_tenant = vectors(&mut rng, 200, 1e9, 0.0);
    let sample = vectors_with_other_offset(&mut rng, 200, 5.0, 1.0);

    for metric in METRICS {
        for quantizer in [train(metric, DIMENSIONS, &[]), train(metric, DIMENSIONS, &deleted_tenant)] {
            assert!(quantizer.needs_retraining(&sample));
            assert!(!quantizer.needs_retraining(&sample[..31]));
            assert!(!quantizer.needs_retraining(&[]));
        }

        assert!(!train(metric, DIMENSIONS, &sample).needs_retraining(&sample));
    }
}
