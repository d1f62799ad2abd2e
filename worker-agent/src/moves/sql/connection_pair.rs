//! Two extra connections per move.
//!
//! On the source, one locks the shard while the other writes the final marker. The target uses
//! both to build its indexes, and to checksum and analyze its copies.

use super::sessions::connect;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::server::idle_connection::IdleConnection;
use crate::state::worker::WorkerContext;
use atoll_proto::internal::moves::MoveSpec;
use std::time::Duration;

/// The two connections while they are idle. A missing or broken one is replaced on demand.
#[derive(Debug, Default)]
pub struct ConnectionPair([IdleConnection; 2]);

impl ConnectionPair {
    /// Returns both sessions, with their settings reset and the given statement timeouts. Zero
    /// disables a timeout.
    pub async fn take(
        &mut self,
        worker: &WorkerContext,
        spec: &MoveSpec,
        statement_timeouts: [Duration; 2],
    ) -> Result<[PgSession; 2], PgError> {
        let [first, second] = &mut self.0;
        let sessions = tokio::try_join!(
            take_one(first, worker, spec, statement_timeouts[0]),
            take_one(second, worker, spec, statement_timeouts[1])
        );
        sessions.map(Into::into)
    }

    /// Stores the sessions for reuse. Neither may be in a transaction, or have a statement timeout
    /// so short that [`Self::take`] times out while resetting the session's settings.
    pub fn store(&mut self, sessions: [PgSession; 2]) {
        for (idle, session) in self.0.iter_mut().zip(sessions) {
            idle.store(session);
        }
    }
}

async fn take_one(
    idle: &mut IdleConnection,
    worker: &WorkerContext,
    spec: &MoveSpec,
    statement_timeout: Duration,
) -> Result<PgSession, PgError> {
    // Box the future. Otherwise the future of every step that may connect would grow by the size of
    // two handshakes.
    let connecting = Box::pin(async { connect(&worker.connect_options(), spec).await });
    idle.take_or_connect(worker, connecting).await?.reset(statement_timeout).await
}
