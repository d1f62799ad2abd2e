//! Builds statements that read random rows.

use crate::pool::statement::SqlBuilder;
use crate::sql::ShardTable;
use crate::sql::read::NOT_EXPIRED;

/// The number of rows to scan per returned row, because rows on the same page may be correlated.
const OVERSAMPLING_FACTOR: f64 = 2.0;
/// The minimum expected number of scanned rows, so that a small sample is unlikely to hit no page.
const MIN_SCANNED_ROWS: f64 = 100.0;

/// Returns a statement that selects `columns` from about `sample_size` random rows. `total_rows` is
/// the estimated number of rows that match the conditions from `push_conditions`.
///
/// `TABLESAMPLE SYSTEM` reads whole pages. The rows are shuffled before the limit applies, so that
/// the sample is not biased toward the start of the table.
pub(super) fn random_rows(
    columns: &str,
    table: &ShardTable,
    total_rows: u64,
    sample_size: u32,
    push_conditions: impl FnOnce(&mut SqlBuilder),
) -> SqlBuilder {
    let scanned_rows = (f64::from(sample_size) * OVERSAMPLING_FACTOR).max(MIN_SCANNED_ROWS);
    let percent = (100.0 * scanned_rows / total_rows.max(1) as f64).min(100.0) as f32;

    let mut sql = SqlBuilder::new(format!("select {columns} from {} tablesample system (", table.quoted()));
    sql.bind(percent).push(") where ").push(NOT_EXPIRED);
    push_conditions(&mut sql);
    sql.push(" order by random() limit ").bind(i64::from(sample_size));
    sql
}
