//! A connection that is lent.
//!
//! A future that is dropped does not stop its statement: the backend goes on, and the connection's next user would wait for it.
//! So every checkout is a [`Connection`] guard: dropped with a statement under way, it cancels the statement on the server and
//! throws the connection away (a late cancel could hit the next user's statement).

use super::pace::Pace;
use super::session::{Session, Sessions};
use atoll_proto::chain;
use deadpool::managed::Object;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// A borrowed connection.
pub struct Connection {
    object: Option<Object<Sessions>>,
    worker: String,
    under_way: bool,
    pace: Arc<Pace>,
    /// Given back last, when the object is back in its pool.
    _place: OwnedSemaphorePermit,
}

impl Connection {
    pub(super) fn new(object: Object<Sessions>, worker: String, pace: Arc<Pace>, place: OwnedSemaphorePermit) -> Self {
        Self { object: Some(object), worker, under_way: false, pace, _place: place }
    }

    /// The client, from now on taken as busy until [`Self::finish`].
    pub fn start(&mut self) -> &Session {
        self.under_way = true;
        self.object.as_ref().expect("only discard and drop take the object")
    }

    /// Every statement has been answered: the connection may be lent again.
    pub fn finish(&mut self) {
        self.under_way = false;
        self.pace.answered();
    }

    /// Throws the connection away; the server rolls back what was open.
    pub fn discard(mut self) {
        self.under_way = false;
        if let Some(object) = self.object.take() {
            drop(Object::take(object));
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if !self.under_way {
            return;
        }
        let Some(object) = self.object.take() else { return };
        let client = Object::take(object);
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let worker = std::mem::take(&mut self.worker);
        runtime.spawn(async move {
            let cancel = cancel(&client);
            if tokio::time::timeout(Duration::from_secs(2), cancel).await.is_err() {
                tracing::warn!(worker, "a statement could not be cancelled in time");
            }
        });
    }
}

async fn cancel(session: &Session) {
    if let Err(error) = session.cancel_token().cancel_query(session.tls()).await {
        tracing::debug!(error = chain(&error), "cancel failed");
    }
}
