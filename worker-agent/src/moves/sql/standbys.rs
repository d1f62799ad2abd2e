//! Checks whether a failover of the target would keep the rows that a move has copied.
//!
//! Only an external server can have asynchronous standbys. The source drops its schema after the
//! move, so promoting a standby that lacks the takeover would lose the entire shard.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The asynchronous standbys' progress towards a WAL position of this server.
#[derive(Debug)]
pub struct StandbyProgress {
    pub connected: i64,
    /// The number of connected standbys that have flushed the position.
    pub flushed: i64,
    /// A physical replication slot whose standby is disconnected.
    pub inactive_slot: Option<String>,
}

impl StandbyProgress {
    /// Returns true if a standby has flushed the position, or if none is connected.
    pub fn any_flushed(&self) -> bool {
        self.flushed > 0 || self.connected == 0
    }

    /// Returns true if every connected standby has flushed the position.
    pub fn all_flushed(&self) -> bool {
        self.flushed == self.connected
    }
}

/// Waits up to `timeout` until the progress towards this server's flush position satisfies `is_enough`.
/// Returns the last progress, or `None` if commits wait for synchronous standbys.
///
/// # Errors
///
/// Fails if there are asynchronous standbys, and the agent's user may not read their positions.
pub async fn wait_for_flush(
    session: &PgSession,
    is_enough: fn(&StandbyProgress) -> bool,
    timeout: Duration,
) -> Result<Option<StandbyProgress>, PgError> {
    let operation = "check whether a standby has a shard";
    let started_at = Instant::now();
    let mut lsn: Option<String> = None;

    loop {
        let row = session.query_one(operation, include_str!("standby_progress.sql"), &[&lsn.as_deref()]).await?;
        if row.get("is_synchronous") {
            return Ok(None);
        }

        if row.get("is_hidden") {
            let reason = "the target's agent cannot see the progress of its standbys: grant pg_read_all_stats to \
                          the agent's user";
            return Err(PgError::CopyBlocked { reason: reason.to_owned() });
        }

        let progress = StandbyProgress {
            connected: row.get("connected"),
            flushed: row.get("flushed"),
            inactive_slot: row.get("inactive_slot"),
        };
        if is_enough(&progress) || started_at.elapsed() >= timeout {
            return Ok(Some(progress));
        }

        // The position stays fixed, because a standby never reaches the end of a busy server's WAL.
        lsn = row.get("lsn");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Records the connected standbys. Writes nothing if all of them are recorded.
pub async fn record_connected(session: &PgSession) -> Result<(), PgError> {
    session.run("record a connected standby", include_str!("record_standby.sql")).await
}

/// Returns an upper bound of the standbys that [`record_connected`] has found, including the connected ones.
pub async fn count_recorded(session: &PgSession) -> Result<i64, PgError> {
    // A standby that has just connected must not count in place of a disconnected one.
    record_connected(session).await?;

    let row = session.query_one("count the known standbys", include_str!("count_standbys.sql"), &[]).await?;
    Ok(row.get(0))
}
