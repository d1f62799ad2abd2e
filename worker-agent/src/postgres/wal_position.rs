//! Reads a primary's WAL positions. Coordinators use the visible LSN to validate cached results, and
//! the flush position to detect a restored server.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use atoll_proto::{Lsn, error_chain};
use tokio_postgres::types::PgLsn;

/// The end of the WAL that survives a crash.
#[derive(Debug, Clone, Copy)]
pub struct FlushPosition {
    pub timeline: u32,
    pub lsn: Lsn,
}

/// Returns the flush position. Returns `None` on a standby and after any failure, because the health
/// check's other queries detect a server that is down.
pub async fn flush_position(session: &PgSession) -> Option<FlushPosition> {
    let statement = "select ('x' || left(pg_walfile_name(lsn), 8))::bit(32)::integer, lsn
                       from pg_current_wal_flush_lsn() lsn";
    let row = session.query_one("read the WAL flush position", statement, &[]).await.ok()?;

    let timeline = row.get::<_, i32>(0).unsigned_abs();
    let lsn = Lsn(row.get::<_, PgLsn>(1).into());
    Some(FlushPosition { timeline, lsn })
}

/// Returns the LSN below which every write is visible to a statement that starts now.
///
/// Returns `None` on a standby, and on a server that rejects the queries.
///
/// # Errors
///
/// Fails only if the server did not respond, which includes a cancellation by `statement_timeout`.
pub async fn visible_lsn(session: &PgSession) -> Result<Option<Lsn>, PgError> {
    match read_visible_lsn(session).await {
        Err(error) if !error.is_connection_unusable() && !error.is_cancelled() => {
            tracing::debug!(error = error_chain(&error), "failed to read the WAL position");
            Ok(None)
        }
        result => result,
    }
}

/// Reads the flush LSN, and then checks whether any transaction is writing.
///
/// A commit is flushed before it becomes visible, and a transaction holds the lock on its ID until
/// it is visible. If no such lock exists, every commit up to and including the flush LSN is
/// visible, and later commits get higher LSNs.
///
/// Otherwise the bound excludes the flush LSN. A writer reads its LSN only after its commit is
/// visible, so a write with a lower LSN is still known to be visible.
async fn read_visible_lsn(session: &PgSession) -> Result<Option<Lsn>, PgError> {
    let flush_lsn_query = "select case when pg_is_in_recovery() then null else pg_current_wal_flush_lsn() end";
    let row = session.query_one("read the WAL flush position", flush_lsn_query, &[]).await?;
    let Some(flushed) = row.get::<_, Option<PgLsn>>(0) else { return Ok(None) };
    let flushed = Lsn(flushed.into());

    let writers_query =
        "select exists (select from pg_locks where locktype = 'transactionid' and mode = 'ExclusiveLock')";
    let row = session.query_one("check for writing transactions", writers_query, &[]).await?;
    let has_writers: bool = row.get(0);
    Ok(Some(if has_writers { flushed } else { flushed.next() }))
}
