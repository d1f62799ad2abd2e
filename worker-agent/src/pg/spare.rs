//! A connection that waits for its next use.
//!
//! A new one costs the server a process and the filling of its caches, and the agent the hashing of a password: more than most of what
//! the agent asks every few seconds, or at each change of the catalog.

use crate::pg::connect::PgError;
use crate::pg::session::Session;
use crate::worker::{ServerState, Worker};
use std::time::Duration;
use tokio::sync::watch;

/// For a kept connection to show that it is of use. The statements that follow may have minutes, or no limit at all.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// One task's connection between two uses. It is taken out for a use and kept when that went well, so nothing that a failure left
/// behind is met again.
#[derive(Debug, Default)]
pub struct Spare {
    session: Option<Session>,
    /// Tells whether anything became of the server since the connection was made: it may then lead to one that is the worker's no more.
    server: Option<watch::Receiver<ServerState>>,
}

impl Spare {
    /// The connection that was kept if it still answers, else a new one to the worker's server whose statements may take
    /// `statement_limit`, as [`Target::connect`](super::connect::Target::connect) makes it.
    pub async fn take(&mut self, worker: &Worker, statement_limit: Duration) -> Result<Session, PgError> {
        self.take_or(worker, async { worker.target().connect(statement_limit).await }).await
    }

    /// The same for a connection of another kind. `connect` has to ask where the server is only when it is awaited.
    pub async fn take_or(
        &mut self,
        worker: &Worker,
        connect: impl Future<Output = Result<Session, PgError>>,
    ) -> Result<Session, PgError> {
        let is_same = self.server.as_ref().is_some_and(|server| matches!(server.has_changed(), Ok(false)));
        if let Some(session) = self.session.take().filter(|_| is_same)
            && let Ok(Ok(())) = tokio::time::timeout(ANSWER_WITHIN, session.run("answer", "")).await
        {
            return Ok(session);
        }
        self.server = Some(worker.server.watch());
        connect.await
    }

    /// Keeps what was taken, with its settings. It must hold no lock.
    pub fn keep(&mut self, session: Session) -> &Session {
        self.session.insert(session)
    }
}
