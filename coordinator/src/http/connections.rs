//! Limits a listener's open connections, so that clients cannot use up the process's file
//! descriptors. [`ConnectionTable`] chooses the connection to close when the listener is full.

use super::limits::Rejection;
use crate::telemetry::Metrics;
use atoll_common::fs::raise_open_file_limit;
use atoll_core::fairness::ConnectionTable;
use atoll_proto::api::api_key::KeyId;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::sync::oneshot;

/// Dropping a connection's sender closes the connection.
type Table = ConnectionTable<oneshot::Sender<()>>;

/// The open connections of one listener.
pub(super) struct ConnectionLimit {
    table: Mutex<Table>,
    /// `None` if evictions are not counted.
    metrics: Option<Metrics>,
}

/// A connection's entry in its listener's table, which is removed on drop. Each request carries it
/// as an extension.
pub(super) struct ConnectionSlot {
    limit: Arc<ConnectionLimit>,
    id: u64,
}

/// Marks a connection as busy until it is dropped.
pub(super) struct RequestGuard(Arc<ConnectionSlot>);

impl ConnectionLimit {
    /// Allows `max_connections`, but at most half of the process's file descriptors.
    pub(super) fn public(max_connections: usize, metrics: &Metrics) -> Arc<Self> {
        let capacity = max_connections.min(raise_open_file_limit() / 2);
        let table = Mutex::new(Table::new(capacity));
        Arc::new(Self { table, metrics: Some(metrics.clone()) })
    }

    /// Allows a quarter of the process's file descriptors.
    pub(super) fn internal() -> Arc<Self> {
        let capacity = raise_open_file_limit() / 4;
        Arc::new(Self { table: Mutex::new(Table::new(capacity)), metrics: None })
    }

    /// Adds a connection, and evicts another if the listener is full. The receiver completes when
    /// the new connection must close.
    pub(super) fn open(self: &Arc<Self>) -> (Arc<ConnectionSlot>, oneshot::Receiver<()>) {
        let (keep_open, closed) = oneshot::channel();
        let (id, evicted) = self.table().open(keep_open);
        if let (Some(_), Some(metrics)) = (evicted, &self.metrics) {
            Rejection::Connections.count(metrics);
        }

        let slot = Arc::new(ConnectionSlot { limit: Arc::clone(self), id });
        (slot, closed)
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

impl ConnectionSlot {
    /// Records that a request on this connection was authenticated with `key`.
    pub(super) fn assign(&self, key: KeyId) {
        self.limit.table().assign(self.id, key);
    }

    pub(super) fn begin_request(self: &Arc<Self>) -> RequestGuard {
        self.limit.table().begin_request(self.id);
        RequestGuard(Arc::clone(self))
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.limit.table().end_request(self.0.id);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.limit.table().close(self.id);
    }
}
