//! Tests the limits of vector searches: invalid input, the largest vectors, and several indexes.

use crate::brute_force::{certain_params, verify_vector_search};
use crate::random::{METRICS, Rng, gaussian};
use crate::table::{Id, Layout, Subset, Table, TestStore, document, train, vector_rows};
use atoll_index::{
    MAX_DIMENSIONS, NewRow, Quantizer, Search, SearchError, SearchParams, Store, TableIndex, VectorError,
};
use atoll_proto::Metric;
use rand::SeedableRng;
use std::collections::BTreeSet;
use std::time::SystemTime;

fn build(metric: Metric, vectors: &[Vec<f32>], layout: Layout, store: &Store) -> Table {
    Table::build(Some(train(metric, vectors[0].len(), vectors)), &vector_rows("n", vectors), layout, store)
}

fn query_error(index: &TableIndex, metric: Metric, query: &[f32]) -> VectorError {
    let mut search = match Search::new(metric, query, SearchParams::new(1)) {
        Ok(search) => search,
        Err(error) => return error,
    };

    match search.scan(index, &Subset::all().selection()).unwrap_err() {
        SearchError::Query(error) => error,
        SearchError::Storage(error) => panic!("{error}"),
    }
}

#[test]
fn rows_with_max_dimensions_have_valid_bounds() {
    let disk = TestStore::new();
    let mut rng = Rng::seed_from_u64(1);
    let vectors: Vec<_> = (0..70).map(|_| gaussian(&mut rng, MAX_DIMENSIONS, 0.0, 1.0)).collect();

    for metric in METRICS {
        let table = build(metric, &vectors, Layout::Spread, &disk.store);

        // These rows are in the merged segment, the flushed segment and the buffer.
        for key in [7, 60, 69] {
            let result = verify_vector_search(&table, &vectors[key], Subset::all(), certain_params(3));
            assert_eq!(result.candidates[0].key, key.to_string());
        }
    }
}

#[test]
fn one_search_ranks_indexes_with_different_quantizers() {
    let disk = TestStore::new();
    let line = |start: f32| (0..100).map(|step| vec![start + step as f32, 1.0]).collect::<Vec<_>>();
    let tables = [1_000.0, 0.0, 100.0].map(|start| build(Metric::L2, &line(start), Layout::Spread, &disk.store));

    let mut search = Search::new(Metric::L2, &[99.5, 1.0], certain_params(2)).unwrap();
    for table in &tables {
        search.scan(&table.index, &Subset::all().selection()).unwrap();
    }
    let result = search.finish().unwrap();

    let found: BTreeSet<_> = result.candidates.iter().map(|found| (found.scan, found.key.as_str())).collect();
    assert!(found.contains(&(1, "99")) && found.contains(&(2, "0")), "{found:?}");
    assert!(found.iter().all(|(scan, _)| *scan != 0), "{found:?}");
}

#[test]
fn unsupported_dimensions_are_rejected() {
    for dimensions in [0, MAX_DIMENSIONS + 1] {
        let error = Quantizer::train(Metric::L2, dimensions, std::iter::empty()).unwrap_err();

        assert_eq!(error, VectorError::UnsupportedDimensions(dimensions));
    }
}

#[test]
fn invalid_queries_are_rejected() {
    let disk = TestStore::new();
    let table = build(Metric::Cosine, &[vec![1.0, 0.0]], Layout::Flushed, &disk.store);
    let error = |metric, query: &[f32]| query_error(&table.index, metric, query);

    assert_eq!(error(Metric::L2, &[1.0, 0.0]), VectorError::MetricMismatch);
    assert_eq!(error(Metric::Cosine, &[1.0]), VectorError::DimensionMismatch { expected: 2, actual: 1 });
    assert_eq!(error(Metric::Cosine, &[f32::NAN, 1.0]), VectorError::OutOfRange);
    assert_eq!(error(Metric::Cosine, &[f32::MAX, 1.0]), VectorError::OutOfRange);
    assert_eq!(error(Metric::Cosine, &[0.0, 0.0]), VectorError::ZeroNorm);
    assert_eq!(query_error(&TableIndex::new(None), Metric::L2, &[1.0]), VectorError::MetricMismatch);
}

#[test]
fn invalid_vector_replaces_the_previous_one_and_is_not_indexed() {
    let disk = TestStore::new();
    let table = build(Metric::Cosine, &[vec![1.0, 0.0]], Layout::Flushed, &disk.store);

    for vector in [&[1.0_f32][..], &[f32::NAN, 1.0], &[f32::MAX, 1.0], &[0.0, 0.0]] {
        let mut index = table.index.clone();
        let row = NewRow { namespace: "n", key: "0", vector: Some(vector), ..NewRow::default() };

        index.upsert(row.clone()).unwrap();
        assert_eq!(index.size().rows, 0, "{vector:?}");

        index.upsert(NewRow { document: document("tea"), ..row }).unwrap();
        assert_eq!(index.size().vector_rows, 0, "{vector:?}");
        assert_eq!(index.size().text_rows, 1, "{vector:?}");
    }
}

#[test]
fn size_stays_small_for_tiny_namespaces_and_is_released_by_deletes() {
    const ROWS: usize = 5_000;
    const MAX_BYTES_PER_ROW: u64 = 350;

    let mut rng = Rng::seed_from_u64(1);
    let vectors: Vec<_> = (0..ROWS).map(|_| gaussian(&mut rng, 384, 0.0, 1.0)).collect();
    let mut rows = vector_rows("", &vectors);
    for (number, row) in rows.iter_mut().enumerate() {
        row.id = Id { namespace: format!("tenant-{:06}", number / 10), key: format!("key-{number:08}") };
    }

    let disk = TestStore::new();
    let mut table = Table::build(Some(train(Metric::L2, 384, &[])), &rows, Layout::Flushed, &disk.store);
    assert!(table.index.size().bytes < MAX_BYTES_PER_ROW * ROWS as u64, "{:?}", table.index.size());

    rows[..ROWS / 2].iter().for_each(|row| table.delete(&row.id));
    assert!(table.merge(&disk.store, SystemTime::now()));
    assert!(table.index.size().bytes < MAX_BYTES_PER_ROW * ROWS as u64 / 2, "{:?}", table.index.size());
}
