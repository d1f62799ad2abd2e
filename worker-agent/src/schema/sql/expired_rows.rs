//! Deletes expired entries, idempotency records older than 24 hours, and old tombstones, and compacts
//! `atoll.changed_tables`.
//!
//! A *tombstone* is a row in `atoll.deleted_rows` from which agents learn to remove a deleted entry
//! from their indexes, and from the copies of a move. Expiry writes no
//! tombstones if neither needs them.
//!
//! A table without expired rows is skipped until it changes, or its first row expires.

use crate::postgres::bigint::from_bigint;
use crate::postgres::error::PgError;
use crate::postgres::parameter::TypedParameter;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use crate::schema::sql::move_records::{IS_MOVE_SOURCE, MOVE_SOURCE_LOCK_KEYS};
use crate::schema::sql::table_spec::COMMENT_PREFIX;
use crate::schema::sql::table_versions::{self, TableVersion};
use atoll_proto::internal::agent::IDEMPOTENCY_TABLE;
use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

/// Rows per `DELETE`. Small batches keep row locks brief.
pub const BATCH_ROWS: u64 = 1_000;
/// Limits the batches per table and round, so that one table cannot starve the others.
const BATCHES_PER_ROUND: u64 = 100;
/// An unchanged table is skipped for at most this long, in case a change went unnoticed.
const MAX_QUIET_SECONDS: u32 = 3_600;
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

/// The progress of expiry in each table.
#[derive(Debug, Default)]
pub struct ExpiryCursors {
    /// The timestamp of the last deleted row, by quoted table name. A batch starts there, because an
    /// index keeps its dead entries until VACUUM, and each batch would otherwise scan them.
    positions: HashMap<String, SystemTime>,
    /// The tables that had nothing to delete, by OID.
    quiet: HashMap<i64, QuietTable>,
}

/// A table that has no expired row before the time `until`, as long as it keeps its version.
#[derive(Debug, Clone, Copy)]
struct QuietTable {
    version: TableVersion,
    until: Instant,
}

/// The result of one round in one table.
#[derive(Debug, Default)]
struct ExpiryOutcome {
    deleted: u64,
    /// The time until the first remaining row expires. `None` if that is unknown or has passed.
    quiet_for: Option<Duration>,
}

/// The rows to delete from one table.
#[derive(Debug)]
struct ExpiryRule {
    /// The quoted, qualified name.
    table: String,
    /// An indexed timestamp column, in whose order the rows are deleted.
    column: &'static str,
    /// An SQL interval. A row expires this long after the time in `column`.
    retention: &'static str,
    /// Further conditions, each of which starts with `and`.
    conditions: String,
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
    let started_at = Instant::now();
    let versions = table_versions::read(session, schemas).await?;
    cursors.quiet.retain(|oid, quiet| versions.get(oid) == Some(&quiet.version) && started_at < quiet.until);
    let due: Vec<i64> = versions.keys().copied().filter(|oid| !cursors.quiet.contains_key(oid)).collect();

    // The filter skips tables that Atoll did not create.
    let statement = "select n.nspname::text, c.relname::text, c.oid::int8 \
         from pg_class c join pg_namespace n on n.oid = c.relnamespace \
         where c.oid = any ($1::oid[]) \
         and (c.relname = $2 or starts_with(obj_description(c.oid, 'pg_class'), $3)) order by 1, 2";
    let parameters: [&dyn TypedParameter; 3] = [&due, &IDEMPOTENCY_TABLE, &COMMENT_PREFIX];

    let mut deleted = 0;
    for table in session.query("list the tables for TTL expiry", statement, &parameters).await? {
        let schema: String = table.get(0);
        let name: String = table.get(1);
        let oid: i64 = table.get(2);

        let rule = ExpiryRule::for_table(&schema, &name, unindexed);
        match rule.delete_in_batches(session, cursors).await {
            Ok(outcome) => {
                deleted += outcome.deleted;
                if let Some((&version, quiet_for)) = versions.get(&oid).zip(outcome.quiet_for) {
                    cursors.quiet.insert(oid, QuietTable { version, until: started_at + quiet_for });
                }
            }
            Err(error) if error.is_connection_unusable() => return Err(error),
            // The table was dropped or is locked. Continue with the others; the next round retries.
            Err(error) => tracing::debug!(schema, table = name, %error, "skipped TTL expiry of a table"),
        }
    }

    let tombstones = ExpiryRule::for_tombstones().delete_in_batches(session, cursors).await?;
    compact_changed_tables(session).await?;

    Ok(deleted + tombstones.deleted)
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

impl ExpiryCursors {
    /// Makes the next batches scan each index from its start. That finds the rows that were locked or
    /// uncommitted when a cursor passed them.
    pub fn rewind(&mut self) {
        self.positions.clear();
    }
}

impl ExpiryRule {
    fn for_table(schema: &str, name: &str, unindexed: &[&str]) -> Self {
        let (column, retention) =
            if name == IDEMPOTENCY_TABLE { ("created_at", "24 hours") } else { ("expires_at", "0") };
        let skips_tombstones = unindexed.contains(&name);
        Self { table: qualified(schema, name), column, retention, conditions: String::new(), skips_tombstones }
    }

    /// Agents read tombstones within seconds. One that has missed some rebuilds the table's index. A
    /// tombstone outlives all older transactions, so that a current cursor covers every purged one.
    ///
    /// A move needs every tombstone that its first marker's snapshot does not see. That
    /// snapshot is taken after the marker table commits, so the check must be in the same statement.
    fn for_tombstones() -> Self {
        let conditions = format!(
            " and not {IS_MOVE_SOURCE} \
             and (written < pg_snapshot_xmin(pg_current_snapshot()) or written >= pg_snapshot_xmax(pg_current_snapshot()))"
        );
        Self {
            table: TOMBSTONE_TABLE.to_owned(),
            column: "deleted_at",
            retention: "15 minutes",
            conditions,
            skips_tombstones: false,
        }
    }

    async fn delete_in_batches(
        &self,
        session: &PgSession,
        cursors: &mut ExpiryCursors,
    ) -> Result<ExpiryOutcome, PgError> {
        let cursor = cursors.positions.entry(self.table.clone()).or_insert(SystemTime::UNIX_EPOCH);
        let begin = self.begin_sql();
        let delete = self.delete_sql();

        let mut outcome = ExpiryOutcome::default();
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
            outcome.deleted += rows;
            outcome.quiet_for =
                row.get::<_, Option<f64>>(2).and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());

            if rows < BATCH_ROWS {
                break;
            }
        }
        Ok(outcome)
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
    /// of rows and their latest timestamp. If it finds none from the index's start, it also selects the
    /// seconds until the first row expires.
    fn delete_sql(&self) -> String {
        let Self { table, column, retention, conditions, .. } = self;
        let (returned, record) = if table == TOMBSTONE_TABLE { ("*", RECORD_PURGE) } else { (*column, "") };

        // Locked rows are skipped, because the concurrent write may be extending their TTL.
        format!(
            "with deleted as (delete from {table} where ctid = any (array(\
             select ctid from {table} where {column} >= $1 and {column} < now() - interval '{retention}'{conditions} \
             order by {column} limit {BATCH_ROWS} for update skip locked)) returning {returned}){record} \
             select count(*), max({column}), case when count(*) = 0 and $1 = 'epoch' then (\
             select least(extract(epoch from min({column}) + interval '{retention}') - extract(epoch from now()), \
             {MAX_QUIET_SECONDS})::float8 from {table} where {column} >= $1) end from deleted"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_expire_by_ttl_and_idempotency_keys_by_age() {
        let sql = |table| ExpiryRule::for_table("s0001_g1", table, &[]).delete_sql();
        assert!(
            sql("a")
                .contains("\"s0001_g1\".\"a\" where expires_at >= $1 and expires_at < now() - interval '0' order by")
        );
        assert!(sql("_idempotency").contains("created_at < now() - interval '24 hours' order by created_at"));
    }

    #[test]
    fn only_unindexed_collections_skip_tombstones() {
        let skips = |table| ExpiryRule::for_table("s0001_g1", table, &["log"]).begin_sql().contains("skip_tombstones");
        assert!(skips("log") && !skips("memories"));
    }
}
