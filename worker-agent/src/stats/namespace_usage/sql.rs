//! The statements that measure the namespaces of one table.

use super::ledger::NamespaceCount;
use crate::postgres::Row;
use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::parameter::TypedParameter;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::internal::agent::DesiredCollection;
use atoll_proto::internal::index::tail_sql;
use atoll_proto::types::quota::NamespaceUsage;
use std::time::SystemTime;

/// A page of the first scan ends with the namespace that contains this many rows after its start.
const PAGE_ROWS: i64 = 100_000;
/// The size of an entry without its vector. None of these functions reads a value from TOAST.
const ENTRY_BYTES: &str =
    "octet_length(key) + coalesce(octet_length(value), 0) + pg_column_size(metadata) + pg_column_size(tags)";

/// The transactions that had finished at some time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cursor {
    xmax: i64,
    in_progress: Vec<i64>,
}

/// A table's file, and whether the table was written.
#[derive(Debug, Clone, Copy)]
pub(super) struct TableState {
    /// A `TRUNCATE` or a recreation changes it. `None` if the table is missing.
    pub(super) filenode: Option<u32>,
    pub(super) has_changes: bool,
}

/// Configures a new session. A locked table must not delay the others, and a stale estimate must not
/// turn a poll into a scan of the table.
pub(super) async fn prepare_session(session: &PgSession) -> Result<(), PgError> {
    session.run("configure the session", "set lock_timeout = 200; set enable_seqscan = off; set jit = off").await?;
    session.disable_access_statistics().await
}

/// Returns the current cursor and the server's time.
pub(super) async fn cursor(session: &PgSession) -> Result<(Cursor, SystemTime), PgError> {
    let row = session.query_one("read the current snapshot", include_str!("cursor.sql"), &[]).await?;
    Ok((Cursor { xmax: row.get(0), in_progress: row.get(1) }, row.get(2)))
}

/// Returns the state of each table, with the writes that `cursor` does not cover.
pub(super) async fn table_states(
    session: &PgSession,
    tables: impl Iterator<Item = &QuotaTable>,
    cursor: &Cursor,
) -> Result<Vec<TableState>, PgError> {
    let names: Vec<&str> = tables.map(|table| table.name.as_str()).collect();
    let statement = include_str!("table_states.sql").replace("{uncovered}", &uncovered_sql());

    let rows =
        session.query("find the changed tables", &statement, &[&cursor.xmax, &cursor.in_progress, &names]).await?;
    Ok(rows.iter().map(|row| TableState { filenode: row.get(0), has_changes: row.get(1) }).collect())
}

/// A collection's table in one schema.
#[derive(Debug)]
pub(super) struct QuotaTable {
    name: String,
    entry_bytes: String,
}

impl QuotaTable {
    pub(super) fn new(schema: &str, collection: &DesiredCollection) -> Self {
        let has_vectors = collection.settings.dimensions.is_some();
        let vector_bytes = if has_vectors { " + coalesce(pg_column_size(embedding), 0)" } else { "" };
        Self { name: qualified(schema, collection.name.as_str()), entry_bytes: [ENTRY_BYTES, vector_bytes].concat() }
    }

    /// Returns the namespaces that changed since `cursor`, each with the usage of its written rows.
    pub(super) async fn changes(&self, session: &PgSession, cursor: &Cursor) -> Result<Vec<NamespaceCount>, PgError> {
        let statement = include_str!("changes.sql").replace("{uncovered}", &uncovered_sql());
        self.query(session, &statement, &[&cursor.xmax, &cursor.in_progress, &self.name]).await
    }

    /// Counts `namespaces`. The result omits the empty ones.
    pub(super) async fn count(
        &self,
        session: &PgSession,
        namespaces: &[String],
    ) -> Result<Vec<NamespaceCount>, PgError> {
        let statement = include_str!("count.sql").replace("{namespaces}", "namespace = any ($1)");
        self.query(session, &statement, &[&namespaces]).await
    }

    /// Counts the next namespaces that sort after `after`. Also returns the value of `after` for the
    /// next page, or `None` if this page is the last.
    pub(super) async fn count_page(
        &self,
        session: &PgSession,
        after: &str,
    ) -> Result<(Vec<NamespaceCount>, Option<String>), PgError> {
        let find_last =
            format!("select namespace from {} where namespace > $1 order by namespace offset $2 limit 1", self.name);
        let last = session.query_opt("find a page of namespaces", &find_last, &[&after, &PAGE_ROWS]).await?;
        let last: Option<String> = last.map(|row| row.get(0));

        let range = "namespace > $1 and ($2::text is null or namespace <= $2)";
        let statement = include_str!("count.sql").replace("{namespaces}", range);
        let counts = self.query(session, &statement, &[&after, &last.as_deref()]).await?;
        Ok((counts, last))
    }

    async fn query(
        &self,
        session: &PgSession,
        template: &str,
        parameters: &[&dyn TypedParameter],
    ) -> Result<Vec<NamespaceCount>, PgError> {
        let statement = template.replace("{entry_bytes}", &self.entry_bytes).replace("{table}", &self.name);
        let rows = session.query(format!("measure the namespaces of {}", self.name), &statement, parameters).await?;
        Ok(rows.iter().map(decode_count).collect())
    }
}

/// Returns the condition for the writes that the cursor in the first 2 parameters does not cover.
fn uncovered_sql() -> String {
    tail_sql::uncovered("$1::int8::text::xid8", "$2::int8[]::text[]::xid8[]")
}

fn decode_count(row: &Row) -> NamespaceCount {
    let usage = NamespaceUsage { entries: from_bigint(row.get(1)), bytes: from_bigint(row.get(2)) };
    NamespaceCount { namespace: row.get(0), usage, next_expiry: row.get(3) }
}
