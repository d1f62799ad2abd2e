//! Makes imports yield to searches. The rule is in [`ImportWindow`].

use atoll_core::fairness::ImportWindow;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The import window that a coordinator's searches and imports share.
#[derive(Debug)]
pub struct ImportThrottle {
    created: Instant,
    window: Mutex<ImportWindow>,
}

/// Records a search's latency when it is dropped.
#[derive(Debug)]
pub struct SearchTimer<'a> {
    throttle: &'a ImportThrottle,
    started: Instant,
    deadline: Instant,
}

impl ImportThrottle {
    /// Creates a throttle that allows each import up to `max_batches` batches in flight.
    pub fn new(max_batches: usize) -> Self {
        Self { created: Instant::now(), window: Mutex::new(ImportWindow::new(max_batches)) }
    }

    /// Returns the number of batches that an import may have in flight now, which is at least 1.
    pub fn batches(&self) -> usize {
        self.window().batches(self.created.elapsed())
    }

    /// Starts to time a search.
    pub fn time_search(&self, deadline: Instant) -> SearchTimer<'_> {
        SearchTimer { throttle: self, started: Instant::now(), deadline }
    }

    fn window(&self) -> MutexGuard<'_, ImportWindow> {
        self.window.lock()
    }
}

impl Drop for SearchTimer<'_> {
    fn drop(&mut self) {
        let created = self.throttle.created;
        let timeout = self.deadline.saturating_duration_since(self.started);

        self.throttle.window().record_search(self.started - created, timeout, created.elapsed());
    }
}
