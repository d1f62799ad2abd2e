//! Tests inverted lists: their savings, and that no filter, change or damage makes a search wrong.

use crate::brute_force::exact_distances;
use crate::files::{flip_bit, truncate};
use crate::random::{METRICS, Rng, SCOPES, Workload, gaussian, number_range};
use crate::recall::{K, Quality, measure_with};
use crate::table::{Id, Layout, Row, Subset, Table, TestStore, train, vector_rows};
use atoll_index::{
    BuildError, InvertedLists, ListBacklog, ListBuilder, Scope, Search, SearchParams, SearchResult, StorageError, Store,
};
use atoll_proto::Metric;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

pub(crate) const LIST_RECALL: f32 = 0.991;
const ROWS: usize = 6_000;
const DIMENSIONS: usize = 48;
const CLUSTERS: u64 = 120;
const QUERIES: usize = 60;

/// A table whose segments have lists.
struct Fixture {
    rng: Rng,
    disk: TestStore,
    table: Table,
    lists: InvertedLists,
    queries: Vec<Vec<f32>>,
}

impl Fixture {
    fn new(metric: Metric) -> Self {
        let mut rng = Rng::seed_from_u64(1);
        let disk = TestStore::new();
        let rows = clustered_rows(&mut rng, ROWS);
        let table = Table::build(Some(train(metric, DIMENSIONS, &[])), &rows, Layout::Merged, &disk.store);

        let lists = train_lists(&disk.store, &[&table]);
        let queries = (0..QUERIES).map(|_| clustered(&mut rng)).collect();
        Self { rng, disk, table, lists, queries }
    }

    fn measure(&self, subset: Subset<'_>) -> Quality {
        measure_with(&self.table, Some(&self.lists), &self.queries, subset, SearchParams::new(K))
    }

    fn search(&self, lists: &InvertedLists, recall: f32) -> SearchResult {
        let mut search = Search::new(self.table.metric(), &self.queries[0], SearchParams::new(K)).unwrap();
        search.use_lists(lists, recall);
        search.scan(&self.table.index, &Subset::all().selection()).unwrap();

        search.finish().unwrap()
    }

    fn backlog(&self) -> ListBacklog {
        ListBacklog::of(Some(&self.lists), std::slice::from_ref(&self.table.index))
    }

    fn update_lists(&mut self) {
        let tables = [self.table.index.clone()];
        let builder = ListBuilder { store: &self.disk.store, tables: &tables, is_cancelled: &|| false };

        self.lists = builder.update(&self.lists).unwrap();
    }

    fn list_files(&self) -> Vec<PathBuf> {
        self.disk.files().into_iter().filter(|path| path.extension().unwrap() != "data").collect()
    }
}

pub(crate) fn train_lists(store: &Store, tables: &[&Table]) -> InvertedLists {
    let tables: Vec<_> = tables.iter().map(|table| table.index.clone()).collect();

    ListBuilder { store, tables: &tables, is_cancelled: &|| false }.train().unwrap()
}

/// Returns a vector from one of several overlapping clusters.
fn clustered(rng: &mut Rng) -> Vec<f32> {
    let centre = gaussian(&mut Rng::seed_from_u64(rng.random_range(0..CLUSTERS)), DIMENSIONS, 0.0, 1.0);

    centre.iter().zip(gaussian(rng, DIMENSIONS, 0.0, 0.9)).map(|(centre, noise)| centre + noise).collect()
}

fn clustered_rows(rng: &mut Rng, count: usize) -> Vec<Row> {
    let mut rows = Workload::DEFAULT.rows(rng, count);
    rows.iter_mut().for_each(|row| row.vector = Some(clustered(rng)));

    rows
}

#[track_caller]
fn assert_saves(quality: &Quality) {
    assert!(quality.recall >= 0.98 && quality.scanned < ROWS as f64 / 3.0, "{quality:?}");
}

#[test]
fn lists_save_most_of_the_scan_with_every_metric() {
    for metric in METRICS {
        assert_saves(&Fixture::new(metric).measure(Subset::all()));
    }
}

#[test]
fn recall_holds_in_every_scope_and_with_every_filter() {
    let fixture = Fixture::new(Metric::Cosine);
    let filters = [2, 25, 250, 480].map(|width| number_range(0, width));

    let mut subsets_with_lists = 0;
    for scope in SCOPES {
        for filter in filters.iter().map(Some).chain([None]) {
            let subset = Subset { scope, excluded: &["a:1"], filter };
            let quality = fixture.measure(subset);

            assert!(quality.recall >= 0.98, "{subset:?}: {quality:?}");
            subsets_with_lists += usize::from(quality.probed_lists > 0.0);
        }
    }
    assert!(subsets_with_lists >= 4, "{subsets_with_lists}");
}

/// The calibration has seen no such search, so the search must notice that its near rows are rejected.
#[test]
fn recall_holds_when_the_rows_near_the_queries_were_deleted() {
    let mut fixture = Fixture::new(Metric::L2);
    let query = fixture.queries[0].clone();
    let mut by_distance: Vec<_> = exact_distances(&fixture.table, &query, Subset::all()).into_iter().collect();
    by_distance.sort_by(|a, b| a.1.total_cmp(&b.1));

    let near: Vec<Id> = by_distance[..ROWS / 10].iter().map(|(id, _)| (*id).clone()).collect();
    near.iter().for_each(|id| fixture.table.delete(id));

    let mut shift = |value: &f32| value + fixture.rng.random_range(-0.2..0.2);
    fixture.queries = (0..QUERIES).map(|_| query.iter().map(&mut shift).collect()).collect();

    let quality = fixture.measure(Subset::all());
    assert!(quality.recall >= 0.99, "{quality:?}");
}

#[test]
fn searches_follow_writes_and_merges_before_and_after_an_update() {
    let mut fixture = Fixture::new(Metric::Cosine);
    let replaced = clustered_rows(&mut fixture.rng, ROWS / 6);
    fixture.table.upsert_all(&replaced);
    fixture.table.index.flush(&fixture.disk.store).unwrap();

    let changed = replaced.len() as u64;
    let rows = ROWS as u64;
    let backlog =
        ListBacklog { rows, unlisted_rows: changed, stale_rows: changed, trained_rows: rows, updated_rows: 0 };
    assert_eq!(fixture.backlog(), backlog);
    assert!(fixture.measure(Subset::all()).recall >= 0.98);

    fixture.update_lists();
    assert_eq!(
        fixture.backlog(),
        ListBacklog { unlisted_rows: 0, stale_rows: 0, updated_rows: 2 * changed, ..backlog }
    );
    assert_saves(&fixture.measure(Subset::all()));

    // The rewrite of the first segment renumbers the rows of the second.
    assert!(fixture.table.merge(&fixture.disk.store, SystemTime::now() + Duration::from_secs(200_000)));
    assert!(fixture.backlog().unlisted_rows >= rows - changed);
    assert!(fixture.measure(Subset::all()).recall >= 0.98);

    fixture.update_lists();
    assert_saves(&fixture.measure(Subset::all()));
}

/// A crash can lose commits, and the agent then returns to an older state of the same segments.
#[test]
fn rows_whose_deletion_was_rolled_back_are_found() {
    let mut fixture = Fixture::new(Metric::Cosine);
    let checkpoint = fixture.table.clone();
    fixture.table.delete_scope(Scope::Namespaces(&["b"]));
    fixture.update_lists();

    fixture.table = checkpoint;
    assert!(fixture.measure(Subset::all()).recall >= 0.98);
    assert_eq!(fixture.backlog().unlisted_rows, ROWS as u64);

    fixture.update_lists();
    assert_saves(&fixture.measure(Subset::all()));
}

/// One table's quantizer does not remove the offset, so its codes are far coarser than the lists' own.
#[test]
fn tables_with_different_quantizers_share_lists_without_losing_rows() {
    let mut rng = Rng::seed_from_u64(1);
    let disk = TestStore::new();
    let mut with_offset = || clustered(&mut rng).iter().map(|value| value + 30.0).collect::<Vec<_>>();
    let vectors: Vec<_> = (0..ROWS + QUERIES).map(|_| with_offset()).collect();

    for metric in METRICS {
        let tables = [(&vectors[..0], &vectors[..ROWS / 20]), (&vectors[..100], &vectors[ROWS / 20..ROWS])];
        let tables = tables.map(|(sample, vectors)| {
            let rows = vector_rows("n", vectors);
            Table::build(Some(train(metric, DIMENSIONS, sample)), &rows, Layout::Flushed, &disk.store)
        });
        let lists = train_lists(&disk.store, &[&tables[0], &tables[1]]);

        let mut found = 0;
        for query in &vectors[ROWS..] {
            let mut search = Search::new(metric, query, SearchParams::new(K)).unwrap();
            search.use_lists(&lists, LIST_RECALL);

            let mut exact = Vec::new();
            for (scan, table) in tables.iter().enumerate() {
                search.scan(&table.index, &Subset::all().selection()).unwrap();
                let distances = exact_distances(table, query, Subset::all());
                exact.extend(distances.into_iter().map(|(id, distance)| (distance, scan, &id.key)));
            }

            exact.sort_by(|a, b| a.0.total_cmp(&b.0));
            let candidates = search.finish().unwrap().candidates;
            let is_found = |scan, key: &str| candidates.iter().any(|found| found.scan == scan && found.key == key);
            found += exact[..K].iter().filter(|(_, scan, key)| is_found(*scan, key)).count();
        }
        assert!(found as f64 >= 0.98 * (K * QUERIES) as f64, "{metric:?}: {found}");
    }
}

#[test]
fn search_of_one_table_ignores_the_other_tables_in_the_lists() {
    let mut fixture = Fixture::new(Metric::Dot);
    let other_rows = clustered_rows(&mut fixture.rng, ROWS / 4);
    let other =
        Table::build(Some(train(Metric::Dot, DIMENSIONS, &[])), &other_rows, Layout::Spread, &fixture.disk.store);
    fixture.lists = train_lists(&fixture.disk.store, &[&other, &fixture.table]);

    let quality = fixture.measure(Subset::all());
    assert!(quality.recall >= 0.98 && quality.probed_lists > 0.0, "{quality:?}");
}

#[test]
fn real_queries_that_are_harder_than_stored_rows_raise_the_probes() {
    let mut fixture = Fixture::new(Metric::Cosine);
    let stored: Vec<Row> = fixture.table.rows_in(Subset::all()).take(400).cloned().collect();
    let before = fixture.measure(Subset::all());

    // Each query lies between two clusters.
    let tables = [fixture.table.index.clone()];
    for row in &stored {
        let cluster = clustered(&mut fixture.rng);
        let query: Vec<f32> = cluster.iter().zip(row.vector.as_ref().unwrap()).map(|(a, b)| a + b).collect();
        ListBuilder::calibrate(&fixture.lists, &tables, &query).unwrap();
    }

    let after = fixture.measure(Subset::all());
    assert!(after.probed_lists > before.probed_lists, "{before:?} {after:?}");
}

#[test]
fn loaded_lists_give_the_same_result() {
    let fixture = Fixture::new(Metric::L2);
    let loaded = InvertedLists::load(&fixture.disk.reopen(), fixture.lists.to_saved()).unwrap().unwrap();

    let result = fixture.search(&loaded, LIST_RECALL);
    assert!(result.total_stats().probed_lists > 0);
    assert_eq!(result, fixture.search(&fixture.lists, LIST_RECALL));
}

#[test]
fn search_scans_the_segments_if_the_lists_are_damaged() {
    let truncated = |path: &PathBuf| truncate(path, 100);
    // The modification time stays, so only a page's checksum shows the damage.
    let flipped = |path: &PathBuf| {
        let offsets = (0..path.metadata().unwrap().len()).step_by(500);
        offsets.for_each(|offset| flip_bit(path, offset, Duration::ZERO));
    };

    for damage in [truncated, flipped] {
        let fixture = Fixture::new(Metric::Cosine);
        damage(&fixture.list_files()[0]);

        assert_eq!(
            fixture.search(&fixture.lists, LIST_RECALL).candidates,
            fixture.search(&fixture.lists, 1.0).candidates
        );
        assert!(matches!(fixture.lists.check_file(), Err(StorageError::Damaged(_))));

        let loaded = InvertedLists::load(&fixture.disk.reopen(), fixture.lists.to_saved());
        assert!(matches!(loaded, Err(StorageError::Damaged(_))));
    }
}

#[test]
fn cancelled_build_leaves_only_files_that_the_store_removes() {
    let fixture = Fixture::new(Metric::Cosine);
    let in_use = fixture.list_files();
    let tables = [fixture.table.index.clone()];

    // These counts cancel the training, the writing and the calibration.
    for checks in [1, 200, 500] {
        let remaining = Cell::new(checks);
        let is_cancelled = || remaining.replace(remaining.get().max(1) - 1) == 0;
        let result = ListBuilder { store: &fixture.disk.store, tables: &tables, is_cancelled: &is_cancelled }.train();
        assert!(matches!(result, Err(BuildError::Cancelled)), "{checks}");

        fixture.disk.store.remove_unused_lists([fixture.lists.file_id()]);
        assert_eq!(fixture.list_files(), in_use);
    }
}

#[test]
fn too_few_rows_are_rejected() {
    let disk = TestStore::new();
    let rows = clustered_rows(&mut Rng::seed_from_u64(1), 10);

    for layout in [Layout::Buffer, Layout::Flushed] {
        let tables = [Table::build(Some(train(Metric::L2, DIMENSIONS, &[])), &rows, layout, &disk.store).index];
        let result = ListBuilder { store: &disk.store, tables: &tables, is_cancelled: &|| false }.train();

        assert!(matches!(result, Err(BuildError::TooFewRows)));
    }
}
