//! Tests the cache of the files' most frequently read sections.

use crate::files::read_everything;
use crate::random::{Rng, Workload};
use crate::table::{Layout, Row, Table, TestStore};
use atoll_index::StorageError;
use rand::SeedableRng;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const UNLIMITED: u64 = u64::MAX;

/// Returns a table with one segment, its rows, and the results of reading it often enough to be cached.
fn hot_table(disk: &TestStore) -> (Table, Vec<Row>, Vec<String>) {
    let mut rng = Rng::seed_from_u64(1);
    let rows = Workload::DEFAULT.rows(&mut rng, 300);
    let table = Table::build(Workload::DEFAULT.quantizer(&mut rng), &rows, Layout::Flushed, &disk.store);

    let results = read_everything(&table.index, &rows).unwrap();
    (table, rows, results)
}

/// Overwrites a file in a way that only a read of it can detect.
fn erase(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    let metadata = file.metadata().unwrap();

    file.write_all_at(&vec![0; metadata.len() as usize], 0).unwrap();
    file.set_modified(metadata.modified().unwrap()).unwrap();
}

#[test]
fn cached_sections_give_the_same_results_without_their_file() {
    let disk = TestStore::new();
    let (table, rows, results) = hot_table(&disk);

    assert!(disk.store.refresh_cache(UNLIMITED) > 0);
    disk.files().iter().for_each(|path| erase(path));
    assert_eq!(read_everything(&table.index, &rows).unwrap(), results);

    assert_eq!(disk.store.refresh_cache(0), 0);
    assert!(matches!(read_everything(&table.index, &rows), Err(StorageError::Damaged(_))));
}

#[test]
fn damaged_section_is_not_cached() {
    let disk = TestStore::new();
    let (table, _, _) = hot_table(&disk);

    disk.files().iter().for_each(|path| erase(path));
    disk.store.refresh_cache(UNLIMITED);

    assert!(matches!(table.index.check_files(), Err(StorageError::Damaged(_))));
}

#[test]
fn cache_stays_within_its_budget_and_drops_idle_and_closed_sections() {
    let disk = TestStore::new();
    let (table, rows, results) = hot_table(&disk);
    let all_bytes = disk.store.refresh_cache(UNLIMITED);

    assert!((1..=all_bytes / 2).contains(&disk.store.refresh_cache(all_bytes / 2)));
    assert_eq!(read_everything(&table.index, &rows).unwrap(), results);

    assert!((0..1_000).any(|_| disk.store.refresh_cache(UNLIMITED) == 0), "idle sections stay cached");

    read_everything(&table.index, &rows).unwrap();
    assert!(disk.store.refresh_cache(UNLIMITED) > 0);

    drop(table);
    assert_eq!(disk.store.refresh_cache(UNLIMITED), 0);
}
