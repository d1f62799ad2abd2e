//! This coordinator's history of recent requests, which the traffic report adds up.

use atoll_core::routing::request_history::{Operation, RequestHistory};
use jiff::Timestamp;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The requests for entries that this coordinator has served. Clones share the history.
#[derive(Clone, Default)]
pub struct RecentRequests(Arc<Mutex<RequestHistory>>);

impl RecentRequests {
    /// Counts a request that has just ended with the HTTP `status`.
    pub fn record(&self, operation: Operation, status: u16, latency: Duration) {
        let mut history = self.0.lock();
        // Read the clock under the lock, because an earlier time discards the later intervals.
        history.record(operation, status, latency, Timestamp::now().as_second());
    }

    pub fn snapshot(&self) -> RequestHistory {
        self.0.lock().clone()
    }
}
