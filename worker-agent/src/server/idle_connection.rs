//! A one-slot connection cache for tasks that query the server repeatedly.
//!
//! A new connection costs a backend process, cold caches and SCRAM hashing. That is more than most
//! of the queries that the agent runs every few seconds or on each catalog change.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::state::worker::{ServerState, WorkerContext};
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for the liveness check of a cached connection. The session's own statement timeout can
/// be minutes, or unlimited.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Holds one task's connection between uses. The task takes the connection out and stores it again
/// only on success, so session state from a failed use is never reused.
#[derive(Debug, Default)]
pub struct IdleConnection {
    session: Option<PgSession>,
    /// Detects any change of the server state since the connection was opened. After a change, the
    /// connection may point to a server that is no longer the worker's primary.
    server_state: Option<watch::Receiver<ServerState>>,
}

impl IdleConnection {
    /// Returns the cached connection if it still responds. Otherwise opens a new one with
    /// `statement_timeout` (zero disables the timeout).
    pub async fn take(&mut self, worker: &WorkerContext, statement_timeout: Duration) -> Result<PgSession, PgError> {
        self.take_or_connect(worker, async { worker.connect_options().connect(statement_timeout).await }).await
    }

    /// Like [`Self::take`], but awaits `connect` to open a new connection. `connect` must read the
    /// server's address only when it is polled, so that a concurrent change of primary is not
    /// missed.
    pub async fn take_or_connect(
        &mut self,
        worker: &WorkerContext,
        connect: impl Future<Output = Result<PgSession, PgError>>,
    ) -> Result<PgSession, PgError> {
        if let Some(session) = self.session.take().filter(|_| self.is_same_server())
            && let Ok(Ok(())) = tokio::time::timeout(PING_TIMEOUT, session.run("respond to a liveness check", "")).await
        {
            return Ok(session);
        }

        self.server_state = Some(worker.server.watch());
        connect.await
    }

    /// Removes the cached connection if the next [`Self::take`] would close it because the server's
    /// state has changed. The caller can then keep it open until it has the replacement.
    pub fn take_outdated(&mut self) -> Option<PgSession> {
        if self.is_same_server() { None } else { self.session.take() }
    }

    /// Caches `session` for the next use. Its settings persist, and it must not hold any locks.
    pub fn store(&mut self, session: PgSession) -> &PgSession {
        self.session.insert(session)
    }

    fn is_same_server(&self) -> bool {
        self.server_state.as_ref().is_some_and(|state| matches!(state.has_changed(), Ok(false)))
    }
}
