//! Checks whether a failover of the target would keep the rows that a move has copied.
//!
//! Only an external server can have asynchronous standbys. The source drops its schema after the
//! move, so promoting a standby that lacks the takeover would lose the entire shard.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The standbys' progress towards a WAL position of this server.
#[derive(Debug, PartialEq, Eq)]
pub enum StandbyProgress {
    /// A standby has flushed the position, or commits wait for synchronous standbys.
    Replicated,
    /// Standbys are connected, and none has flushed the position.
    Lagging,
    /// No standby is connected. An inactive physical replication slot indicates that one exists.
    NoneConnected { inactive_slot: Option<String> },
}

/// Waits up to `timeout` for any connected standby to flush all WAL that this server has flushed.
///
/// # Errors
///
/// Fails if there are asynchronous standbys, and the agent's user may not read their positions.
pub async fn wait_for_flush(session: &PgSession, timeout: Duration) -> Result<StandbyProgress, PgError> {
    let operation = "check whether a standby has a shard";
    let started_at = Instant::now();
    let mut lsn: Option<String> = None;

    loop {
        let row = session.query_one(operation, include_str!("standby_progress.sql"), &[&lsn.as_deref()]).await?;
        if row.get("is_synchronous") {
            return Ok(StandbyProgress::Replicated);
        }

        if row.get("is_hidden") {
            let reason = "the target's agent cannot see the progress of its standbys: grant pg_read_all_stats to \
                          the agent's user";
            return Err(PgError::CopyBlocked { reason: reason.to_owned() });
        }

        match row.get("has_flushed") {
            None => return Ok(StandbyProgress::NoneConnected { inactive_slot: row.get("inactive_slot") }),
            Some(true) => return Ok(StandbyProgress::Replicated),
            Some(false) if started_at.elapsed() >= timeout => return Ok(StandbyProgress::Lagging),
            Some(false) => {}
        }

        // The position stays fixed, because a standby never reaches the end of a busy server's WAL.
        lsn = row.get("lsn");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Records that this server has a standby, if one is connected. Writes nothing if one is recorded.
pub async fn record_connected(session: &PgSession) -> Result<(), PgError> {
    session.run("record a connected standby", include_str!("record_standby.sql")).await
}

/// Returns true if [`record_connected`] has found a standby, and no operator has deleted the record.
pub async fn is_recorded(session: &PgSession) -> Result<bool, PgError> {
    let row = session.query_opt("check for a known standby", "select from atoll.known_standby", &[]).await?;
    Ok(row.is_some())
}
