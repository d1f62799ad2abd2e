//! Deletes expired entries, idempotency records older than 24 hours, and old tombstones, and compacts
//! `atoll.changed_tables`.
//!
//! A *tombstone* is a row in `atoll.deleted_rows` from which agents learn to remove a deleted entry
//! from their indexes, and from the copies of a move. Expiry writes no
//! tombstones if neither needs them.

use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::parameter::TypedParameter;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::move_records::{IS_MOVE_SOURCE, MOVE_SOURCE_LOCK_KEYS};
use crate::schema::sql::table_spec::COMMENT_PREFIX;
use atoll_proto::internal::agent::IDEMPOTENCY_TABLE;
use std::collections::HashMap;
use std::time::SystemTime;

/// Rows per `DELETE`. Small batches keep row locks brief.
pub const BATCH_ROWS: u64 = 1_000;
/// Limits the batches per table and round, so that one table cannot starve the others.
const BATCHES_PER_ROUND: u64 = 100;
/// Rows per compaction of `atoll.changed_tables`. No other transaction locks them, so a batch can be large.
const COMPACTION_ROWS: i64 = 100_000;

/// Begins a batch. The settings force an ordered index scan, whatever the table statistics are.
const BEGIN_BATCH: &str = "begin isolation level read committed; \
    set local enable_seqscan = off; set local enable_sort = off; set local jit = off";

const TOMBSTONE_TABLE: &str = "atoll.deleted_rows";
/// Records how far each table's tombstones were purged, for an agent that was away. IDs that a restored
/// dump brought from another server are ignored.
const RECORD_PURGE: &str = ", recorded as (insert into atoll.purged_tombstones as purged (table_oid, newest_deleter) \
    select table_oid, max(written) from deleted \
    where written < pg_snapshot_xmax(pg_current_snapshot()) group by table_oid \
    on conflict (table_oid) do update set purged_by = excluded.purged_by, newest_deleter = greatest(excluded.newest_deleter, \
    case when purged.newest_deleter < pg_snapshot_xmax(pg_current_snapshot()) then purged.newest_deleter end))";

/// The timestamp of the last deleted row of each table, by quoted table name. A batch starts there,
/// because an index keeps its dead entries until VACUUM, and each batch would otherwise scan them.
///
/// Rows that were locked or uncommitted when a cursor passed them remain until the cursors are
/// replaced with the default.
#[derive(Debug, Default)]
pub struct ExpiryCursors(HashMap<String, SystemTime>);

/// The rows to delete from one table.
#[derive(Debug)]
struct ExpiryRule {
    /// The quoted, qualified name.
    table: String,
    /// An indexed timestamp column, in whose order the rows are deleted.
    column: &'static str,
    condition: String,
    /// True if only a move would read the table's tombstones.
    skips_tombstones: bool,
}

/// Runs one expiry round over Atoll's tables in `schemas`, and returns the number of deleted rows.
/// `unindexed` names the collections that have no index in the agent.
pub async fn delete_expired(
    session: &PgSession,
    schemas: &[String],
    unindexed: &[&str],
    cursors: &mut ExpiryCursors,
) -> Result<u64, PgError> {
    // The filter skips tables that Atoll did not create.
    let statement = "select n.nspname::text, c.relname::text \
         from pg_class c join pg_namespace n on n.oid = c.relnamespace \
         where c.relkind = 'r' and n.nspname = any ($1) \
         and (c.relname = $2 or starts_with(obj_description(c.oid, 'pg_class'), $3)) order by 1, 2";
    let parameters: [&dyn TypedParameter; 3] = [&schemas, &IDEMPOTENCY_TABLE, &COMMENT_PREFIX];

    let mut deleted = 0;
    for table in session.query("list the tables for TTL expiry", statement, &parameters).await? {
        let schema: String = table.get(0);
        let name: String = table.get(1);
        let rule = ExpiryRule::for_table(&schema, &name, unindexed);
        match rule.delete_in_batches(session, cursors).await {
            Ok(rows) => deleted += rows,
            Err(error) if error.is_connection_unusable() => return Err(error),
            // The table was dropped or is locked. Continue with the others; the next round retries.
            Err(error) => tracing::debug!(schema, table = name, %error, "skipped TTL expiry of a table"),
        }
    }

    let tombstones = ExpiryRule::for_tombstones().delete_in_batches(session, cursors).await?;
    compact_changed_tables(session).await?;

    Ok(deleted + tombstones)
}

async fn compact_changed_tables(session: &PgSession) -> Result<(), PgError> {
    let statement = include_str!("compact_changed_tables.sql");

    for _ in 0..BATCHES_PER_ROUND {
        let row = session.query_one("compact the list of changed tables", statement, &[&COMPACTION_ROWS]).await?;

        // A full batch also has rows that remain.
        if row.get::<_, i64>(0) < COMPACTION_ROWS / 2 {
            break;
        }
    }

    Ok(())
}

impl ExpiryRule {
    fn for_table(schema: &str, name: &str, unindexed: &[&str]) -> Self {
        let (column, condition) = if name == IDEMPOTENCY_TABLE {
            ("created_at", "created_at < now() - interval '24 hours'")
        } else {
            ("expires_at", "expires_at < now()")
        };
        let skips_tombstones = unindexed.contains(&name);
        Self { table: qualified(schema, name), column, condition: condition.to_owned(), skips_tombstones }
    }

    /// Agents read tombstones within seconds. One that has missed some rebuilds the table's index. A
    /// tombstone outlives all older transactions, so that a current cursor covers every purged one.
    ///
    /// A move needs every tombstone that its first marker's snapshot does not see. That
    /// snapshot is taken after the marker table commits, so the check must be in the same statement.
    fn for_tombstones() -> Self {
        let condition = format!(
            "deleted_at < now() - interval '15 minutes' and not {IS_MOVE_SOURCE} \
             and (written < pg_snapshot_xmin(pg_current_snapshot()) or written >= pg_snapshot_xmax(pg_current_snapshot()))"
        );
        Self { table: TOMBSTONE_TABLE.to_owned(), column: "deleted_at", condition, skips_tombstones: false }
    }

    async fn delete_in_batches(&self, session: &PgSession, cursors: &mut ExpiryCursors) -> Result<u64, PgError> {
        let cursor = cursors.0.entry(self.table.clone()).or_insert(SystemTime::UNIX_EPOCH);
        let begin = self.begin_sql();
        let delete = self.delete_sql();

        let mut deleted = 0;
        for _ in 0..BATCHES_PER_ROUND {
            let start = *cursor;
            let batch = async {
                session.run("begin TTL expiry", &begin).await?;
                session.query_one("delete expired rows", &delete, &[&start]).await
            };
            let result = batch.await;

            if !result.as_ref().is_err_and(PgError::is_connection_unusable) {
                // COMMIT rolls a failed transaction back.
                session.run("commit TTL expiry", "commit").await?;
            }

            let row = result?;
            *cursor = row.get::<_, Option<SystemTime>>(1).unwrap_or(start);
            let rows = from_bigint(row.get(0));
            deleted += rows;

            if rows < BATCH_ROWS {
                break;
            }
        }
        Ok(deleted)
    }

    /// Returns the statements that begin a batch. `atoll.record_deletes()` reads the setting. The
    /// lock keeps a move from starting until the batch has committed.
    fn begin_sql(&self) -> String {
        if !self.skips_tombstones {
            return BEGIN_BATCH.to_owned();
        }

        format!(
            "{BEGIN_BATCH}; select pg_advisory_xact_lock_shared({MOVE_SOURCE_LOCK_KEYS}); \
             select set_config('atoll.skip_tombstones', (not {IS_MOVE_SOURCE})::text, true)"
        )
    }

    /// Returns a statement that deletes one batch from the timestamp `$1` on, and selects the number
    /// of rows and their latest timestamp.
    fn delete_sql(&self) -> String {
        let Self { table, column, condition, .. } = self;
        let (returned, record) = if table == TOMBSTONE_TABLE { ("*", RECORD_PURGE) } else { (*column, "") };

        // Locked rows are skipped, because the concurrent write may be extending their TTL.
        format!(
            "with deleted as (delete from {table} where ctid = any (array(\
             select ctid from {table} where {column} >= $1 and {condition} \
             order by {column} limit {BATCH_ROWS} for update skip locked)) returning {returned}){record} \
             select count(*), max({column}) from deleted"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_by_ttl_and_idempotency_keys_by_age() {
        let sql = |table| ExpiryRule::for_table("s0001_g1", table, &[]).delete_sql();
        assert!(sql("a").contains("\"s0001_g1\".\"a\" where expires_at >= $1 and expires_at < now() order by"));
        assert!(sql("_idempotency").contains("created_at < now() - interval '24 hours' order by created_at"));
    }

    #[test]
    fn only_unindexed_collections_skip_tombstones() {
        let skips = |table| ExpiryRule::for_table("s0001_g1", table, &["log"]).begin_sql().contains("skip_tombstones");
        assert!(skips("log") && !skips("memories"));
    }
}
