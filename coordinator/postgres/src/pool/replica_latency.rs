//! Tracks a worker's read latency for replica selection and hedged requests, by adding a clock to
//! [`LatencyEstimator`]. Only reads that any replica may serve use and update the estimate.

use crate::pool::WorkerPool;
use atoll_core::routing::replicas::LatencyEstimator;
use parking_lot::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The latency estimate of one worker.
#[derive(Debug)]
pub(crate) struct LatencyTracker {
    estimator: Mutex<LatencyEstimator>,
    started_at: Instant,
}

/// Times one read on one replica. Dropping the timer records the read as abandoned.
#[derive(Debug)]
pub struct ReadTimer<'a> {
    tracker: &'a LatencyTracker,
    started_at: Instant,
    is_recorded: bool,
}

impl LatencyTracker {
    pub(crate) fn new() -> Self {
        Self { estimator: Mutex::default(), started_at: Instant::now() }
    }

    fn estimator(&self) -> MutexGuard<'_, LatencyEstimator> {
        self.estimator.lock()
    }

    fn now_us(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }
}

impl WorkerPool {
    /// Returns the estimated cost of one more read, for comparison with the group's other replicas.
    pub fn read_cost(&self) -> u64 {
        let in_flight = self.scheduler.in_flight();
        self.latency.estimator().cost(in_flight, self.latency.now_us())
    }

    /// Returns the 95th percentile of recent latencies, after which a read should be hedged, that
    /// is, also sent to another replica. Returns `None` if there are too few samples.
    pub fn hedge_delay(&self) -> Option<Duration> {
        self.latency.estimator().hedge_delay_us().map(Duration::from_micros)
    }

    /// Starts timing a read on this worker.
    pub fn start_read(&self) -> ReadTimer<'_> {
        ReadTimer { tracker: &self.latency, started_at: Instant::now(), is_recorded: false }
    }
}

impl ReadTimer<'_> {
    /// Records the latency of a successful read.
    pub fn record_success(mut self) {
        self.is_recorded = true;
        self.tracker.estimator().record_response(self.elapsed_us(), self.tracker.now_us());
    }

    /// Records a failure that is likely to affect other reads on this replica too.
    pub fn record_failure(mut self) {
        self.is_recorded = true;
        self.tracker.estimator().record_failure(self.tracker.now_us());
    }

    fn elapsed_us(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }
}

impl Drop for ReadTimer<'_> {
    fn drop(&mut self) {
        if !self.is_recorded {
            self.tracker.estimator().record_abandoned(self.elapsed_us(), self.tracker.now_us());
        }
    }
}
