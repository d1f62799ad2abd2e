//! The statements of archiving and restore points.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::postgres::types::PgLsn;
use crate::schema::sql::move_records::COPY_COMMENT_PREFIX;
use atoll_proto::Lsn;
use atoll_proto::api::archive::RestorePointId;
use atoll_proto::internal::agent::{IDEMPOTENCY_TABLE, REFERENCE_SCHEMA};
use atoll_proto::internal::archive::WRITE_BLOCK_TIMEOUT;
use std::time::Duration;

/// The longest time to acquire all locks. Writers queue behind the request. It is shorter than
/// their `deadlock_timeout`, so a deadlock cancels the request and not a write.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// A commit that exists only to mark a time in the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Heartbeat {
    /// The commit's time is at least this.
    pub(super) unix_ms: i64,
    /// The commit precedes this LSN, whose segment is complete.
    pub(super) lsn: Lsn,
}

/// A table that coordinators can write to.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct WritableTable {
    /// The quoted, schema-qualified name.
    pub(super) name: String,
    pub(super) is_being_indexed: bool,
}

/// Commits a heartbeat and completes its WAL segment.
pub(super) async fn commit_heartbeat(session: &PgSession) -> Result<Heartbeat, PgError> {
    // Only a transaction with an ID writes a commit record.
    let statement = "select floor(extract(epoch from clock_timestamp()) * 1000)::bigint, pg_current_xact_id()::text";
    let unix_ms = session.query_one("commit a heartbeat", statement, &[]).await?.get(0);

    let row = session.query_one("switch to a new WAL segment", "select pg_switch_wal()", &[]).await?;
    Ok(Heartbeat { unix_ms, lsn: Lsn(row.get::<_, PgLsn>(0).into()) })
}

pub(super) async fn current_timeline(session: &PgSession) -> Result<u32, PgError> {
    let statement = "select ('x' || left(pg_walfile_name(pg_current_wal_flush_lsn()), 8))::bit(32)::integer";
    let row = session.query_one("report its timeline", statement, &[]).await?;
    Ok(row.get::<_, i32>(0).unsigned_abs())
}

pub(super) async fn reload(session: &PgSession) -> Result<(), PgError> {
    session.run("reload its configuration", "select pg_reload_conf()").await
}

/// Returns the name of an archiving setting that does not have the agent's value, if there is one.
pub(super) async fn overridden_setting(session: &PgSession, archive_command: &str) -> Result<Option<String>, PgError> {
    let statement = "select name
                       from (values (1, 'archive_mode', 'on'), (2, 'archive_library', ''), (3, 'archive_command', $1))
                            as required (position, name, value)
                      where current_setting(name) <> value order by position limit 1";
    let row = session.query_opt("report its archiving settings", statement, &[&archive_command]).await?;
    Ok(row.map(|row| row.get(0)))
}

/// Returns the last file that `archive_command` failed for. It may have been archived since.
pub(super) async fn last_failed_file(session: &PgSession) -> Result<Option<String>, PgError> {
    let statement = "select last_failed_wal from pg_stat_archiver";
    Ok(session.query_one("report the archiver's last failure", statement, &[]).await?.get(0))
}

pub(super) async fn writable_tables(session: &PgSession) -> Result<Vec<WritableTable>, PgError> {
    let statement = include_str!("writable_tables.sql");
    let rows = session
        .query(
            "list the collections' tables",
            statement,
            &[&REFERENCE_SCHEMA, &IDEMPOTENCY_TABLE, &COPY_COMMENT_PREFIX],
        )
        .await?;
    Ok(rows.iter().map(|row| WritableTable { name: row.get(0), is_being_indexed: row.get(1) }).collect())
}

/// Begins a transaction that blocks writes to `tables`, but not reads. PostgreSQL ends the session
/// once it has been idle for [`WRITE_BLOCK_TIMEOUT`], even if the agent hangs.
pub(super) async fn block_writes(session: &PgSession, tables: &[String]) -> Result<(), PgError> {
    let lock = match tables {
        [] => String::new(),
        tables => format!("lock table {} in share mode", tables.join(", ")),
    };

    // PostgreSQL cancels an autovacuum that blocks a lock only after `deadlock_timeout`.
    let statements = format!(
        "begin;
         set local idle_in_transaction_session_timeout = {};
         set local deadlock_timeout = '20ms';
         set local statement_timeout = {};
         {lock}; set local statement_timeout = {}",
        WRITE_BLOCK_TIMEOUT.as_millis(),
        LOCK_TIMEOUT.as_millis(),
        WRITE_BLOCK_TIMEOUT.as_millis()
    );
    session.run("block writes", &statements).await
}

pub(super) async fn unblock_writes(session: &PgSession) -> Result<(), PgError> {
    session.run("unblock writes", "rollback").await
}

pub(super) async fn create_restore_point(session: &PgSession, point: &RestorePointId) -> Result<Lsn, PgError> {
    let statement = "select pg_create_restore_point($1)";
    let row = session.query_one("create a restore point", statement, &[&point.to_string()]).await?;
    Ok(Lsn(row.get::<_, PgLsn>(0).into()))
}
