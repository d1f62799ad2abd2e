//! Drops the replication slots that a move left on a demoted primary.
//!
//! A failover aborts the move, whose cleanup then runs on the new primary. Slots are not replicated,
//! so the old primary would keep its own, and they would retain WAL indefinitely.

use super::probe::STATEMENT_TIMEOUT;
use crate::config::Endpoint;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use atoll_proto::error_chain;

/// Drops the inactive move slots on `standby`. Does nothing if the server has been promoted since it
/// was probed. A failure is only logged, because the next probe finds the slots again.
pub(super) async fn drop_on(options: &ConnectOptions, standby: &Endpoint) {
    match drop_slots(&options.with_endpoint(standby)).await {
        Ok(slots) if slots.is_empty() => {}
        Ok(slots) => tracing::info!(server = %standby, ?slots, "dropped a move's slots on a former primary"),
        Err(error) => tracing::warn!(
            server = %standby,
            error = error_chain(&error),
            "failed to drop a move's slots on a former primary; will retry"
        ),
    }
}

/// Returns the names of the dropped slots.
async fn drop_slots(options: &ConnectOptions) -> Result<Vec<String>, PgError> {
    let session = options.connect(STATEMENT_TIMEOUT).await?;
    let rows = session.query("drop a replication slot", include_str!("abandoned_slots.sql"), &[]).await?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
