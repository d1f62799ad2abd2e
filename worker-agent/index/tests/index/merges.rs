//! Tests the merges that remove deleted rows.

use crate::brute_force::verify_table;
use crate::random::{Rng, Workload};
use crate::table::{HOUR, Id, Layout, Row, Table, TestStore, document};
use atoll_index::{Activity, IndexSize, Scope, TableIndex};
use atoll_proto::internal::index::{Attributes, FilterableRow};
use rand::SeedableRng;
use std::fs;
use std::time::SystemTime;

const WORKLOAD: Workload = Workload::DEFAULT;

/// A table with one segment of 20 rows.
struct Fixture {
    rng: Rng,
    disk: TestStore,
    rows: Vec<Row>,
    table: Table,
}

impl Fixture {
    fn new() -> Self {
        let mut rng = Rng::seed_from_u64(1);
        let disk = TestStore::new();
        let rows = WORKLOAD.rows(&mut rng, 20);
        let table = Table::build(WORKLOAD.quantizer(&mut rng), &rows, Layout::Flushed, &disk.store);

        Self { rng, disk, rows, table }
    }
}

/// Returns true if a file holds the middle of a non-ASCII word, literally or in one of Tantivy's term
/// dictionaries. These store a word backwards, with the byte 0xc0 after each of its bytes.
fn has_word(file: &[u8], word: &str) -> bool {
    let middle = &word.as_bytes()[4..word.len() - 4];
    let backwards: Vec<u8> = file.iter().rev().copied().filter(|byte| *byte != 0xc0).collect();

    [file, &backwards[..]].iter().any(|bytes| bytes.windows(middle.len()).any(|window| window == middle))
}

#[test]
fn segment_is_rewritten_when_over_a_fifth_of_its_rows_are_deleted() {
    let Fixture { mut rng, disk, rows, mut table } = Fixture::new();
    let bytes = table.index.size().bytes;

    rows[..4].iter().for_each(|row| table.delete(&row.id));
    assert!(!table.merge(&disk.store, SystemTime::now()));

    table.delete(&rows[4].id);
    assert!(table.merge(&disk.store, SystemTime::now()));

    assert!(table.index.size().bytes < bytes);
    verify_table(&mut rng, &table, &WORKLOAD);
}

#[test]
fn segment_with_one_deleted_row_is_rewritten_after_24_hours() {
    let Fixture { mut rng, disk, rows, mut table } = Fixture::new();
    let now = SystemTime::now();
    assert!(!table.merge(&disk.store, now + 25 * HOUR), "the segment has no deleted row");

    table.delete(&rows[0].id);
    for activity in [Activity::Busy, Activity::Quiet] {
        assert!(table.index.plan_merge(activity, now + 23 * HOUR).is_none());
        assert!(table.index.plan_merge(activity, now + 25 * HOUR).is_some());
    }

    assert!(table.merge(&disk.store, now + 25 * HOUR));
    assert!(!table.merge(&disk.store, now + 50 * HOUR));
    verify_table(&mut rng, &table, &WORKLOAD);
}

#[test]
fn segment_without_live_rows_is_dropped() {
    let Fixture { mut rng, disk, mut table, .. } = Fixture::new();
    table.delete_scope(Scope::All);
    verify_table(&mut rng, &table, &WORKLOAD);

    assert!(table.merge(&disk.store, SystemTime::now()));
    disk.store.remove_unused([]);

    assert_eq!(table.index.size(), IndexSize::default());
    assert!(disk.files().is_empty());
}

#[test]
fn all_rows_can_be_replaced_during_a_merge() {
    let Fixture { mut rng, disk, rows, mut table } = Fixture::new();
    rows[..10].iter().for_each(|row| table.delete(&row.id));
    let merged = table.index.plan_merge(Activity::Quiet, SystemTime::now()).unwrap().run(&disk.store).unwrap();

    table.upsert_all(&WORKLOAD.rows(&mut rng, rows.len()));
    table.index.flush(&disk.store).unwrap();
    table.index.finish_merge(merged).unwrap();
    verify_table(&mut rng, &table, &WORKLOAD);

    assert!(table.merge(&disk.store, SystemTime::now()));
    disk.store.remove_unused([]);

    assert_eq!(disk.files().len(), 1);
    verify_table(&mut rng, &table, &WORKLOAD);
}

#[test]
fn merge_of_another_index_is_ignored() {
    let Fixture { disk, rows, mut table, .. } = Fixture::new();
    rows[..10].iter().for_each(|row| table.delete(&row.id));
    let merged = table.index.plan_merge(Activity::Quiet, SystemTime::now()).unwrap().run(&disk.store).unwrap();

    let mut other = TableIndex::new(None);
    other.finish_merge(merged).unwrap();

    assert_eq!(other.size(), IndexSize::default());
}

#[test]
fn merged_segment_has_no_trace_of_a_deleted_row() {
    const KEY: &str = "идентификатор";
    const WORD: &str = "совершенносекретно";
    const TAG: &str = "конфиденциальность";

    let Fixture { mut rng, disk, rows, mut table } = Fixture::new();
    let secret = Row {
        id: Id::new("a", KEY),
        vector: Some(WORKLOAD.vector(&mut rng)),
        document: document(WORD),
        attributes: Attributes::of_row(&FilterableRow { key: KEY, tags: Some(&[TAG]), ..FilterableRow::default() }),
    };
    let stored_secrets = || {
        disk.store.remove_unused([]);
        let files: Vec<Vec<u8>> = disk.files().iter().map(|path| fs::read(path).unwrap()).collect();

        [KEY, WORD, TAG].map(|word| files.iter().any(|file| has_word(file, word)))
    };

    // The new segment also has rows that stay live, so the merge must rewrite it.
    table.upsert_all(rows[..10].iter().chain([&secret]));
    table.index.flush(&disk.store).unwrap();
    table.delete(&secret.id);
    assert_eq!(stored_secrets(), [true; 3]);

    assert!(table.merge(&disk.store, SystemTime::now()));
    assert_eq!(stored_secrets(), [false; 3]);
    verify_table(&mut rng, &table, &WORKLOAD);
}
