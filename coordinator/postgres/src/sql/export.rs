//! Reads one table's entries for an export, in pages. Each page is one statement that is read to its
//! end at once, so an export's client never holds a connection or a snapshot.

use super::read::NOT_EXPIRED;
use super::wal_position::{self, LsnTracking};
use super::{ShardTable, row};
use crate::pool::pipeline::BoundStatement;
use crate::pool::session::ReadSettings;
use crate::pool::statement::SqlBuilder;
use crate::pool::{ReservedRows, ShardError, WorkerPool};
use atoll_fairness::MemorySize;
use atoll_proto::api::entry::Entry;
use tokio::time::Instant;
use tokio_postgres::Row;

/// A page ends with the entry at which it reaches this size.
const PAGE_BYTES: i64 = 1024 * 1024;
const FIRST_PAGE_ENTRIES: usize = 100;
const MAX_PAGE_ENTRIES: usize = 2_000;

/// The position of an export in one table. The default is the table's start.
#[derive(Debug, Clone)]
pub struct ExportCursor {
    /// The ID of the last entry that was read. Namespaces and keys are never empty, so every ID sorts
    /// after the empty pair.
    namespace: String,
    key: String,
    /// The number of rows to examine for the next page. It follows the size of the previous page,
    /// because PostgreSQL also measures the rows that do not fit.
    limit: usize,
}

/// Some consecutive entries, in ID order.
#[derive(Debug)]
pub struct ExportPage {
    pub entries: ReservedRows<Entry>,
    /// `None` after the table's last page.
    pub next: Option<ExportCursor>,
}

/// An entry, with the size of its page up to and including it.
struct PageEntry {
    entry: Entry,
    total_bytes: i64,
}

impl MemorySize for PageEntry {
    fn memory_bytes(&self) -> usize {
        self.entry.memory_bytes()
    }
}

impl Default for ExportCursor {
    fn default() -> Self {
        Self { namespace: String::new(), key: String::new(), limit: FIRST_PAGE_ENTRIES }
    }
}

impl ExportCursor {
    /// Returns true if an ID sorts before the next page.
    pub fn has_passed(&self, namespace: &str, key: &str) -> bool {
        (namespace, key) <= (self.namespace.as_str(), self.key.as_str())
    }
}

/// Returns the page at `cursor` of a table, or of one of its namespaces.
pub async fn page(
    pool: &WorkerPool,
    table: &ShardTable,
    namespace: Option<&str>,
    cursor: &ExportCursor,
    deadline: Instant,
) -> Result<ExportPage, ShardError> {
    let sql = page_sql(table, namespace, cursor);
    let statement = BoundStatement { text: &sql.text, params: sql.params() };
    // Any plan but a scan of the primary key would sort all remaining rows for each page.
    let settings = ReadSettings::with_deadline(deadline).force_index_scan();
    let decode = |row: &Row| -> Result<PageEntry, ShardError> {
        let entry = row::entry(pool.worker(), table, row::ALL_FIELDS, row)?;
        let total_bytes =
            row.try_get("total_bytes").map_err(|error| ShardError::from_postgres(pool.worker(), error))?;
        Ok(PageEntry { entry, total_bytes })
    };

    let read = wal_position::read(pool, table.read_access(), &settings, statement, LsnTracking::Off, deadline, decode);
    let ReservedRows { rows, memory } = read.await?.value;

    let last_of_full_page = rows.last().filter(|last| rows.len() == cursor.limit || last.total_bytes >= PAGE_BYTES);
    let next = last_of_full_page.map(|PageEntry { entry, .. }| ExportCursor {
        namespace: entry.namespace.clone(),
        key: entry.key.clone(),
        limit: (2 * rows.len()).min(MAX_PAGE_ENTRIES),
    });

    let rows = rows.into_iter().map(|row| row.entry).collect();
    Ok(ExportPage { entries: ReservedRows { rows, memory }, next })
}

fn page_sql(table: &ShardTable, namespace: Option<&str>, cursor: &ExportCursor) -> SqlBuilder {
    let order = if namespace.is_some() { "order by key" } else { "order by namespace, key" };
    let vector_bytes = table.settings.dimensions.unwrap_or(0) as usize * size_of::<f32>();

    let mut sql = SqlBuilder::new(format!(
        "select * from (select *, sum(bytes) over ({order} rows unbounded preceding) as total_bytes \
         from (select {}, {vector_bytes} + octet_length(namespace) + octet_length(key) \
         + coalesce(octet_length(value), 0) + coalesce(octet_length(metadata::text), 0) \
         + coalesce(octet_length(tags::text), 0) as bytes from {} where {NOT_EXPIRED} and ",
        row::columns(table, row::ALL_FIELDS),
        table.quoted()
    ));

    if let Some(namespace) = namespace {
        sql.push("namespace = ").bind(namespace.to_owned()).push(" and key > ").bind(cursor.key.clone());
    } else {
        sql.push("(namespace, key) > (").bind(cursor.namespace.clone()).push("::text, ");
        sql.bind(cursor.key.clone()).push("::text)");
    }

    sql.push(&format!(" {order} limit ")).bind(cursor.limit as i64);
    sql.push(&format!(") as page) as page where total_bytes - bytes < {PAGE_BYTES} {order}"));
    sql
}
