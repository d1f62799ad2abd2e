//! The guard for a connection that is checked out of a pool.
//!
//! Dropping a query's future does not stop the backend, and the connection's next user would wait
//! for it. A [`PooledConnection`] that is dropped with a statement in progress therefore cancels
//! the statement. It also closes the connection, because a late cancel request could hit the next
//! user's statement.

use super::manager::SessionManager;
use super::session::WorkerSession;
use atoll_fairness::{Permit, Scheduler};
use atoll_proto::error_chain;
use deadpool::managed::Object;
use std::time::Duration;

/// A checked-out connection. Dropping it between `start` and `finish` cancels the running
/// statement.
pub struct PooledConnection {
    object: Option<Object<SessionManager>>,
    worker: String,
    in_progress: bool,
    scheduler: Scheduler,
    /// Declared last, so that it is released only after `object` has returned to the pool.
    _permit: Permit,
}

impl PooledConnection {
    pub(crate) fn new(object: Object<SessionManager>, worker: String, scheduler: Scheduler, permit: Permit) -> Self {
        Self { object: Some(object), worker, in_progress: false, scheduler, _permit: permit }
    }

    /// Returns the session and marks the connection as busy until [`Self::finish`].
    pub fn start(&mut self) -> &WorkerSession {
        self.in_progress = true;
        self.session()
    }

    /// Returns the session of a connection that is already busy.
    pub(crate) fn session(&self) -> &WorkerSession {
        debug_assert!(self.in_progress, "a statement runs only between `start` and `finish`");
        self.object.as_ref().expect("only discard and drop take the object")
    }

    /// Marks all statements as complete, so that the connection can be reused.
    pub fn finish(&mut self) {
        self.in_progress = false;
        self.scheduler.record_response();
    }

    /// Closes the connection. The server rolls back any open transaction.
    pub fn discard(mut self) {
        self.in_progress = false;
        if let Some(object) = self.object.take() {
            drop(Object::take(object));
        }
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        if !self.in_progress {
            return;
        }

        let Some(object) = self.object.take() else { return };
        let session = Object::take(object);
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        let worker = std::mem::take(&mut self.worker);
        runtime.spawn(async move {
            let cancel = cancel(&session);
            if tokio::time::timeout(Duration::from_secs(2), cancel).await.is_err() {
                // The statement still ends at its `statement_timeout`.
                tracing::info!(worker, "a statement could not be cancelled in time");
            }
        });
    }
}

async fn cancel(session: &WorkerSession) {
    if let Err(error) = session.cancel_token().cancel_query(session.tls()).await {
        tracing::debug!(error = error_chain(&error), "failed to cancel a statement");
    }

    // PgBouncer drops a cancel request whose client has disconnected, so wait for the statement.
    if session.is_pooled() {
        drop(session.batch_execute("").await);
    }
}
