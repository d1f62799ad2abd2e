//! Tests how an index treats its files, and how it fails when they are damaged or cannot be written.

use crate::brute_force::verify_table;
use crate::random::{Rng, Workload, condition};
use crate::table::{Layout, Row, Subset, Table, TestStore};
use atoll_index::{
    Activity, Merge, SavedIndex, Scope, Search, SearchError, SearchParams, Selection, StorageError, Store, TableIndex,
    TextSearch, count_terms,
};
use rand::SeedableRng;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const WORKLOAD: Workload = Workload::DEFAULT;

/// Saves and closes an index that has a merged segment, a flushed segment and buffered rows.
fn save_index(store: &Store) -> SavedIndex {
    let mut rng = Rng::seed_from_u64(1);
    let rows = WORKLOAD.rows(&mut rng, 100);

    let saved = Table::build(WORKLOAD.quantizer(&mut rng), &rows, Layout::Spread, store).index.save(store).unwrap();
    assert_eq!(saved.files().count(), 3);
    saved
}

/// Returns a table with 2 segments that are due to be merged.
fn two_segments(rng: &mut Rng, store: &Store) -> Table {
    let mut table = Table::new(WORKLOAD.quantizer(rng));
    for rows in WORKLOAD.rows(rng, 100).chunks(50) {
        table.upsert_all(rows);
        table.index.flush(store).unwrap();
    }

    table
}

fn plan_merge(table: &Table) -> Merge {
    table.index.plan_merge(Activity::Quiet, SystemTime::now()).unwrap()
}

fn paths(store: &Store, saved: &SavedIndex) -> BTreeSet<PathBuf> {
    saved.files().map(|id| store.directory().join(id.to_string())).collect()
}

/// Inverts one bit in place, and moves the modification time forward by `delay`. The file system's
/// clock is too coarse to do that reliably.
pub(crate) fn flip_bit(path: &Path, offset: u64, delay: Duration) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();

    let mut byte = [0_u8];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();

    file.set_modified(modified + delay).unwrap();
}

pub(crate) fn truncate(path: &Path, length: u64) {
    File::options().write(true).open(path).unwrap().set_len(length).unwrap();
}

fn file_length(path: &Path) -> u64 {
    fs::metadata(path).unwrap().len()
}

#[track_caller]
fn assert_damaged<T>(result: Result<T, StorageError>) {
    let error = result.err();

    assert!(matches!(error, Some(StorageError::Damaged(_))), "{error:?}");
}

#[track_caller]
fn assert_missing<T>(result: Result<T, StorageError>, expected: &Path) {
    let error = result.err();

    assert!(matches!(&error, Some(StorageError::Missing { path }) if path == expected), "{error:?}");
}

#[track_caller]
fn assert_storage_full<T>(result: Result<T, StorageError>) {
    let error = result.err();
    let is_full = matches!(&error, Some(StorageError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull);

    assert!(is_full, "{error:?}");
}

#[test]
fn truncated_file_fails_to_load() {
    let disk = TestStore::new();
    let saved = save_index(&disk.store);

    for path in paths(&disk.store, &saved) {
        let contents = fs::read(&path).unwrap();
        let length = file_length(&path);

        for remaining in [length - 1, length - 8, length / 2, 8, 7, 0] {
            truncate(&path, remaining);
            assert_damaged(TableIndex::load(&disk.reopen(), &saved));
        }

        fs::write(&path, contents).unwrap();
        assert!(TableIndex::load(&disk.reopen(), &saved).unwrap().is_some());
    }
}

#[test]
fn file_with_a_flipped_bit_fails_to_load() {
    let disk = TestStore::new();
    let saved = save_index(&disk.store);

    for path in paths(&disk.store, &saved) {
        let last = file_length(&path) - 1;

        for offset in (0..=30).map(|step| last * step / 30) {
            flip_bit(&path, offset, Duration::ZERO);
            assert_damaged(TableIndex::load(&disk.reopen(), &saved));
            flip_bit(&path, offset, Duration::ZERO);
        }

        assert!(TableIndex::load(&disk.reopen(), &saved).unwrap().is_some());
    }
}

/// Reading the start of `/proc/self/mem` fails with the error of a bad sector.
#[test]
#[cfg(target_os = "linux")]
fn unreadable_segment_fails_to_load_as_damaged() {
    let disk = TestStore::new();
    let saved = save_index(&disk.store);
    let segment = disk.store.directory().join(saved.files().next().unwrap().to_string());

    fs::remove_file(&segment).unwrap();
    std::os::unix::fs::symlink("/proc/self/mem", &segment).unwrap();

    let error = TableIndex::load(&disk.reopen(), &saved).unwrap_err();
    assert!(matches!(&error, StorageError::Damaged(reason) if reason.contains("Input/output error")), "{error:?}");
}

#[test]
fn deleted_file_fails_to_load() {
    let disk = TestStore::new();
    let saved = save_index(&disk.store);

    for path in paths(&disk.store, &saved) {
        let contents = fs::read(&path).unwrap();

        fs::remove_file(&path).unwrap();
        assert_missing(TableIndex::load(&disk.reopen(), &saved), &path);

        fs::write(&path, contents).unwrap();
    }
}

#[test]
fn segment_that_is_modified_while_open_fails_searches_merges_and_saves() {
    let modifications: [fn(&Path); 2] = [|path| flip_bit(path, 0, Duration::from_secs(1)), |path| truncate(path, 0)];

    for modify in modifications {
        let mut rng = Rng::seed_from_u64(1);
        let disk = TestStore::new();
        let mut table = two_segments(&mut rng, &disk.store);
        let segment = disk.files().pop_first().unwrap();
        let saved = table.index.save(&disk.store).unwrap();
        let merged = plan_merge(&table).run(&disk.store).unwrap();

        modify(&segment);

        let selection = Subset::all().selection();
        let mut search = Search::new(WORKLOAD.metric, &WORKLOAD.vector(&mut rng), SearchParams::new(1)).unwrap();
        let scanned = search.scan(&table.index, &selection);
        assert!(matches!(scanned, Err(SearchError::Storage(StorageError::Damaged(_)))), "{scanned:?}");
        drop(search);

        assert_damaged(TextSearch::new(&WORKLOAD.keyword_query(&mut rng), 1).scan(&table.index, &selection));
        assert_damaged(count_terms(&table.index, &selection, &[], &[]));

        assert_damaged(plan_merge(&table).run(&disk.store));
        assert_damaged(table.index.finish_merge(merged));

        assert_damaged(table.index.check_files());
        assert_damaged(table.index.save(&disk.store));
        assert_damaged(TableIndex::load(&disk.store, &saved));
    }
}

/// The truncation follows the check at the start of a scan, so only a read can detect it.
#[test]
fn segment_that_is_truncated_during_a_search_fails_the_search() {
    let mut rng = Rng::seed_from_u64(1);
    let disk = TestStore::new();
    let table = two_segments(&mut rng, &disk.store);

    let mut search = Search::new(WORKLOAD.metric, &WORKLOAD.vector(&mut rng), SearchParams::new(100)).unwrap();
    search.scan(&table.index, &Subset::all().selection()).unwrap();
    disk.files().iter().for_each(|segment| truncate(segment, 0));

    let error = search.finish().unwrap_err();
    assert!(matches!(&error, StorageError::Damaged(reason) if reason.ends_with("is truncated")), "{error:?}");
}

#[test]
fn limit_on_open_segments_fails_flushes_and_loads_until_a_merge() {
    let mut rng = Rng::seed_from_u64(1);
    let disk = TestStore::new();
    let store = disk.reopen().with_max_open_segments(2);
    let mut table = two_segments(&mut rng, &store);
    let saved = table.index.save(&store).unwrap();
    WORKLOAD.write(&mut rng, &mut table, 30);

    let flushed = table.index.flush(&store);
    let loaded = TableIndex::load(&disk.reopen().with_max_open_segments(1), &saved);
    assert!(matches!(flushed, Err(StorageError::Io { .. })), "{flushed:?}");
    assert!(matches!(loaded, Err(StorageError::Io { .. })), "{loaded:?}");

    assert!(table.merge(&store, SystemTime::now()));
    table.index.flush(&store).unwrap();
    verify_table(&mut rng, &table, &WORKLOAD);
}

#[test]
fn merge_detects_damage_that_keeps_the_size_and_modification_time() {
    let disk = TestStore::new();
    let table = two_segments(&mut Rng::seed_from_u64(1), &disk.store);
    let segment = disk.files().pop_first().unwrap();

    flip_bit(&segment, file_length(&segment) / 2, Duration::ZERO);

    table.index.check_files().unwrap();
    assert_damaged(plan_merge(&table).run(&disk.store));
}

/// A disk can return wrong contents for a page that the kernel has evicted. That changes no metadata.
#[test]
fn silent_damage_of_an_open_segment_fails_each_read_or_leaves_its_result_unchanged() {
    let mut rng = Rng::seed_from_u64(1);
    let disk = TestStore::new();
    let rows = WORKLOAD.rows(&mut rng, 300);
    let mut table = Table::new(WORKLOAD.quantizer(&mut rng));
    table.upsert_all(&rows);
    table.index.flush(&disk.store).unwrap();

    let segment = disk.files().pop_first().unwrap();
    let saved = table.index.save(&disk.store).unwrap();
    let load = || TableIndex::load(&disk.reopen(), &saved).unwrap().unwrap();
    let expected = read_everything(&load(), &rows).unwrap();

    let mut failures = 0;
    let offsets = (0..file_length(&segment)).step_by(61);
    for offset in offsets.clone() {
        let index = load();
        flip_bit(&segment, offset, Duration::ZERO);

        match read_everything(&index, &rows) {
            Ok(results) => assert!(results == expected, "the damage at offset {offset} changed a result"),
            Err(error) => {
                assert_damaged::<()>(Err(error));
                assert_damaged(index.check_files());
                failures += 1;
            }
        }

        flip_bit(&segment, offset, Duration::ZERO);
    }

    assert!(failures > offsets.count() / 2, "the searches read too little of the file: {failures} failures");
}

/// Runs the same searches and deletes each time, and describes their results.
pub(crate) fn read_everything(index: &TableIndex, rows: &[Row]) -> Result<Vec<String>, StorageError> {
    let mut rng = Rng::seed_from_u64(2);
    let mut results = Vec::new();

    for scope in [Scope::All, Scope::Prefix("a")].repeat(4) {
        let filter = condition(&mut rng, 1);
        let selection = Selection::new(scope, &[], (!results.is_empty()).then_some(&filter));

        let mut search = Search::new(WORKLOAD.metric, &WORKLOAD.vector(&mut rng), SearchParams::new(300)).unwrap();
        match search.scan(index, &selection) {
            Err(SearchError::Storage(error)) => return Err(error),
            scanned => scanned.unwrap(),
        }
        results.push(format!("{:?}", search.finish()?));

        let query = WORKLOAD.keyword_query(&mut rng);
        let mut search = TextSearch::new(&query, 300);
        search.scan(index, &selection)?;
        results.push(format!("{:?}", search.finish()));

        let terms: Vec<String> = query.terms.iter().map(|term| term.term.clone()).collect();
        results.push(format!("{:?}", count_terms(index, &selection, &terms, &[])?));
    }

    let mut emptied = index.clone();
    for row in rows {
        emptied.delete(&row.id.namespace, &row.id.key)?;
    }
    results.push(format!("{:?}", emptied.size()));

    Ok(results)
}

#[test]
fn segment_that_is_deleted_while_open_is_searched_and_is_saved_after_a_merge() {
    let mut rng = Rng::seed_from_u64(1);
    let disk = TestStore::new();
    let mut table = two_segments(&mut rng, &disk.store);
    let segment = disk.files().pop_first().unwrap();

    fs::remove_file(&segment).unwrap();
    verify_table(&mut rng, &table, &WORKLOAD);
    assert_missing(table.index.save(&disk.store), &segment);

    assert!(table.merge(&disk.store, SystemTime::now()));
    table.index.save(&disk.store).unwrap();
}

#[test]
fn full_disk_fails_flushes_merges_and_saves_and_leaves_the_index_usable() {
    let mut rng = Rng::seed_from_u64(1);
    let disk = TestStore::new();
    let mut table = two_segments(&mut rng, &disk.store);
    WORKLOAD.write(&mut rng, &mut table, 30);
    let files = disk.files();

    let full_store = Store::open(disk.store.directory().to_owned(), |_| false);
    assert_storage_full(table.index.flush(&full_store));
    assert_storage_full(plan_merge(&table).run(&full_store));
    assert_storage_full(table.index.save(&full_store));

    assert_eq!(disk.files(), files);
    assert!(!table.index.is_saved());
    WORKLOAD.write(&mut rng, &mut table, 30);
    verify_table(&mut rng, &table, &WORKLOAD);

    table.index.flush(&disk.store).unwrap();
    verify_table(&mut rng, &table, &WORKLOAD);
}

#[test]
fn only_a_changed_index_is_saved_again() {
    let disk = TestStore::new();
    let mut table = two_segments(&mut Rng::seed_from_u64(1), &disk.store);

    let saved = table.index.save(&disk.store).unwrap();
    assert!(table.index.is_saved());
    assert_eq!(table.index.clone().save(&disk.store).unwrap(), saved);

    let id = table.rows_in(Subset::all()).next().unwrap().id.clone();
    table.delete(&id);
    assert!(!table.index.is_saved());
    assert_ne!(table.index.save(&disk.store).unwrap(), saved);
}

#[test]
fn only_the_owner_can_read_the_files() {
    let disk = TestStore::new();
    save_index(&disk.store);
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;

    assert_eq!(mode(disk.store.directory()), 0o700);
    for path in disk.files() {
        assert_eq!(mode(&path), 0o600, "{}", path.display());
    }
}

#[test]
fn remove_unused_keeps_open_retained_and_foreign_files() {
    let disk = TestStore::new();
    let open_table = two_segments(&mut Rng::seed_from_u64(1), &disk.store);
    let open = disk.files();
    let retained = save_index(&disk.store);
    save_index(&disk.store);

    let names = ["notes.data".to_owned(), "notes.tmp".to_owned(), format!("{:032x}.backup", 1)];
    let foreign: BTreeSet<PathBuf> = names.iter().map(|name| disk.store.directory().join(name)).collect();
    foreign.iter().for_each(|path| fs::write(path, "foreign").unwrap());

    disk.store.remove_unused(retained.files());
    assert_eq!(disk.files(), &(&open | &foreign) | &paths(&disk.store, &retained));

    drop(open_table);
    disk.store.remove_unused([]);
    assert_eq!(disk.files(), foreign);
}

#[test]
fn opening_a_store_removes_only_its_unfinished_files() {
    let disk = TestStore::new();
    save_index(&disk.store);
    fs::write(disk.store.directory().join("notes.tmp"), "foreign").unwrap();
    let files = disk.files();

    fs::write(disk.store.directory().join(format!("{:032x}.data.tmp", 1)), "unfinished").unwrap();
    disk.reopen();

    assert_eq!(disk.files(), files);
}
