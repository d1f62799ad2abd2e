//! Estimates the space that a rewrite of a table would free.
//!
//! A random sample of pages gives the space that the live rows need. The indexes are assumed to shrink
//! like the primary key, whose entry sizes the sample also gives. The method needs no extension.

use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use std::time::{Duration, Instant};

/// A smaller table is not sampled, and counts as compact.
const MIN_SAMPLED_BYTES: u64 = 1 << 20;
/// The expected size of a sample. It gives a standard error of at most 3 % of the table's size if the
/// rows have similar sizes.
const SAMPLE_PAGES: f64 = 300.0;
const PAGE_BYTES: f64 = 8_192.0;
/// A table is sampled again when its size or its rows have changed by a tenth.
const RESAMPLE_DIVISOR: u64 = 10;
/// After this time, any change is enough, because a few rows may hold most of the bytes.
const RESAMPLE_INTERVAL: Duration = Duration::from_mins(5);
/// A low estimate of a TOAST chunk's size. All but the last chunk of a value have about 2,000 bytes.
const TOAST_CHUNK_BYTES: f64 = 1_500.0;
/// The typical fill factor of a B-tree that has grown by random inserts.
const BTREE_FILL: f64 = 0.7;

/// The figures whose change makes an estimate outdated.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TableState {
    pub(super) bytes: u64,
    /// The cumulative number of inserted, updated and deleted rows.
    pub(super) changes: i64,
}

/// The result of a table's last sample.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BloatEstimate {
    pub(super) reclaimable_bytes: u64,
    rows: u64,
    sampled_at: TableState,
    /// `None` if the table was not sampled.
    resample_at: Option<Instant>,
}

impl BloatEstimate {
    pub(super) fn is_outdated(&self, current: TableState, now: Instant) -> bool {
        if current.bytes < MIN_SAMPLED_BYTES {
            return self.reclaimable_bytes > 0;
        }

        let TableState { bytes, changes } = self.sampled_at;
        if self.resample_at.is_some_and(|resample_at| resample_at <= now) && current.changes != changes {
            return true;
        }

        current.bytes.abs_diff(bytes) > bytes / RESAMPLE_DIVISOR
            || current.changes.abs_diff(changes) > self.rows / RESAMPLE_DIVISOR
    }
}

/// Samples a collection's table.
pub(super) async fn estimate(session: &PgSession, oid: i64, state: TableState) -> Result<BloatEstimate, PgError> {
    if state.bytes < MIN_SAMPLED_BYTES {
        return Ok(BloatEstimate::default());
    }

    let layout = session.query_one("measure a table's parts", include_str!("table_layout.sql"), &[&oid]).await?;
    let size = |column: &str| from_bigint(layout.get(column)) as f64;
    let fraction = (SAMPLE_PAGES * PAGE_BYTES / size("heap_bytes").max(1.0)).min(1.0);

    let statement = sample_statement(layout.get("name"), layout.get("values_size_sql"), fraction);
    let sample = session.query_one("sample a table", &statement, &[]).await?;
    let total = |column: &str| sample.get::<_, f64>(column) / fraction;

    // The sample can miss a few rows with large values, which the TOAST table's statistics include.
    let live_bytes = total("row_bytes").max(size("toast_chunks") * TOAST_CHUNK_BYTES);
    let unused_table_bytes = (size("heap_and_toast_bytes") - live_bytes).max(0.0);
    let index_utilization = total("key_bytes") / BTREE_FILL / size("primary_key_bytes").max(1.0);
    let unused_index_bytes = size("index_bytes") * (1.0 - index_utilization).max(0.0);

    let reclaimable_bytes = (unused_table_bytes + unused_index_bytes) as u64;
    let resample_at = Some(Instant::now() + RESAMPLE_INTERVAL);
    Ok(BloatEstimate { reclaimable_bytes, rows: total("rows") as u64, sampled_at: state, resample_at })
}

/// Builds a query that sums the space of the rows, and of their primary key entries, in a `fraction` of
/// the table's pages.
///
/// A row adds about 40 bytes of headers and padding to its values, and a key 18. A page holds 8,168
/// bytes of whole rows, so a row's share includes the unusable remainder.
fn sample_statement(table: &str, values_size_sql: &str, fraction: f64) -> String {
    let percent = fraction * 100.0;

    format!(
        "select count(*)::float8 as rows, coalesce(sum(key_bytes), 0)::float8 as key_bytes,\n\
         coalesce(sum(greatest(row_bytes, 8192.0 / greatest(8168 / row_bytes, 1))), 0)::float8 as row_bytes\n\
         from (select 40 + {values_size_sql} as row_bytes,\n\
         18 + pg_column_size(namespace) + pg_column_size(key) as key_bytes\n\
         from {table} tablesample system ({percent}) offset 0) as sample"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_sampled_again_after_a_tenth_has_changed_or_after_a_delay() {
        let now = Instant::now();
        let later = now + RESAMPLE_INTERVAL;
        let sampled_at = TableState { bytes: 100 << 20, changes: 5_000 };
        let estimate = BloatEstimate { reclaimable_bytes: 1, rows: 1_000, sampled_at, resample_at: Some(later) };
        let is_outdated = |mib: u64, changes| estimate.is_outdated(TableState { bytes: mib << 20, changes }, now);

        assert!(!is_outdated(110, 5_100));
        assert!(is_outdated(111, 5_000));
        assert!(is_outdated(100, 5_101));
        assert!(is_outdated(0, 5_000), "a truncated table has nothing to reclaim");
        assert!(!BloatEstimate::default().is_outdated(TableState { bytes: 1_000, changes: 9 }, now));

        assert!(!estimate.is_outdated(sampled_at, later));
        assert!(estimate.is_outdated(TableState { changes: 5_001, ..sampled_at }, later));
    }
}
