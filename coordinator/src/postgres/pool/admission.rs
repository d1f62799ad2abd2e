//! Admission control for one worker: rejects a search up front if it would miss its deadline in the
//! connection queue. Under overload, such searches would consume worker time and still fail.
//!
//! Like CoDel (RFC 8289), the controller distinguishes a burst from a standing queue. A burst is
//! likely to drain, so a search may spend most of its time waiting. A standing queue delays every
//! request, so it is kept short.
//!
//! A request may also wait behind its API key's [`Backlog`], which counts only against that key.

use crate::fairness::Backlog;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Each sample contributes `1 / 2^EWMA_SHIFT` of the moving average.
const EWMA_SHIFT: u32 = 4;
/// The fraction of the time until the deadline that a search may spend in a standing queue.
const MAX_WAIT_FRACTION: f64 = 0.5;
/// The fraction of the time until the deadline that a search may spend queued during a burst.
const MAX_BURST_WAIT_FRACTION: f64 = 0.85;
/// The number of average service times that must remain after the wait: one for the statement, and
/// a margin for slower than average responses.
const RESERVED_SERVICE_TIMES: u32 = 3;
/// A queue counts as a burst if it was empty within this period.
const BURST_WINDOW: Duration = Duration::from_secs(1);
/// A worker that has not responded for this long is considered hung. Its queue does not reflect its
/// throughput, so requests are admitted and detect the failure themselves.
const UNRESPONSIVE_THRESHOLD: Duration = Duration::from_secs(1);
/// After this long without a sample, one search is admitted as a probe, because rejected searches
/// never update the estimate. This exceeds `BURST_WINDOW` so that a burst does not trigger a probe,
/// which would miss its deadline.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Estimates one worker's queueing delay from its recent responses.
#[derive(Debug)]
pub(crate) struct AdmissionController {
    started_at: Instant,
    response_count: AtomicU64,
    /// The time of the last response. All `_ms` fields are milliseconds since `started_at`.
    last_response_ms: AtomicU64,
    /// The last time that a request arrived to an empty queue.
    last_idle_ms: AtomicU64,
    /// An exponentially weighted moving average (EWMA) of how long a search holds its connection.
    service_time_us: AtomicU64,
    /// The last time that `service_time_us` was updated.
    last_sample_ms: AtomicU64,
    /// The last time that a probe was admitted.
    last_probe_ms: AtomicU64,
}

impl AdmissionController {
    pub(crate) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            response_count: AtomicU64::new(0),
            last_response_ms: AtomicU64::new(0),
            last_idle_ms: AtomicU64::new(0),
            service_time_us: AtomicU64::new(0),
            last_sample_ms: AtomicU64::new(0),
            last_probe_ms: AtomicU64::new(0),
        }
    }

    /// Records a response from the server, whether a result or an error.
    pub(crate) fn record_response(&self) {
        self.response_count.fetch_add(1, Ordering::Relaxed);
        self.last_response_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    /// Records how long a search held its connection. Other statements are not sampled, because
    /// lock waits and bulk loads make them poor predictors. Concurrent updates may lose a sample.
    ///
    /// The average starts at zero and not at the first sample, which comes from a backend with cold
    /// caches.
    pub(super) fn record_service_time(&self, time: Duration) {
        let old = self.service_time_us.load(Ordering::Relaxed);
        let new = time.as_micros() as u64;

        // The first sample after a probe replaces the outdated average.
        let is_outdated = self.last_probe_ms.load(Ordering::Relaxed) > self.last_sample_ms.load(Ordering::Relaxed);
        let next = if is_outdated { new } else { old - (old >> EWMA_SHIFT) + (new >> EWMA_SHIFT) };

        self.service_time_us.store(next, Ordering::Relaxed);
        self.last_sample_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Returns true if the next search should be admitted to refresh the estimate.
    pub(super) fn is_probe_due(&self) -> bool {
        self.elapsed_since(&self.last_sample_ms) > PROBE_INTERVAL
            && self.elapsed_since(&self.last_probe_ms) > PROBE_INTERVAL
    }

    pub(crate) fn response_count(&self) -> u64 {
        self.response_count.load(Ordering::Relaxed)
    }

    /// Returns true if the worker has not responded within `UNRESPONSIVE_THRESHOLD`.
    pub(super) fn is_unresponsive(&self) -> bool {
        self.elapsed_since(&self.last_response_ms) > UNRESPONSIVE_THRESHOLD
    }

    fn elapsed_since(&self, timestamp_ms: &AtomicU64) -> Duration {
        Duration::from_millis(self.now_ms().saturating_sub(timestamp_ms.load(Ordering::Relaxed)))
    }

    /// Returns true if the worker responds but has a standing queue. `waiting` is the length of the
    /// pool's queue, and `backlog` is that of the request's key.
    pub(super) fn is_overloaded(&self, waiting: usize, backlog: Option<Backlog>) -> bool {
        !self.is_unresponsive() && self.has_standing_queue(waiting, backlog)
    }

    fn has_standing_queue(&self, waiting: usize, backlog: Option<Backlog>) -> bool {
        (waiting > 0 && self.elapsed_since(&self.last_idle_ms) >= BURST_WINDOW)
            || backlog.is_some_and(|backlog| backlog.since.elapsed() >= BURST_WINDOW)
    }

    /// Records that a request arrived to an empty queue.
    pub(super) fn record_idle(&self) {
        self.last_idle_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Returns true if `statements` more statements can finish within `remaining`, given `waiting`
    /// requests in the queue of a pool of `connections`, and the `backlog` of the request's key.
    ///
    /// Also returns true if a probe is due, and counts the call as that probe.
    pub(super) fn has_capacity(
        &self,
        statements: usize,
        waiting: usize,
        connections: usize,
        remaining: Duration,
        backlog: Option<Backlog>,
    ) -> bool {
        if waiting == 0 && backlog.is_none() {
            self.record_idle();
            return true;
        }
        if self.is_unresponsive() {
            return true;
        }

        let (ahead, concurrency) = match backlog {
            Some(backlog) => (waiting + backlog.waiting, connections.min(backlog.turns)),
            None => (waiting, connections),
        };
        let rounds = (ahead + statements) as u64 / concurrency.max(1) as u64;
        let service_time = Duration::from_micros(self.service_time_us.load(Ordering::Relaxed));
        let wait = service_time.saturating_mul(u32::try_from(rounds).unwrap_or(u32::MAX));

        let is_standing = self.has_standing_queue(waiting, backlog);
        let max_fraction = if is_standing { MAX_WAIT_FRACTION } else { MAX_BURST_WAIT_FRACTION };
        let fits = wait <= remaining.mul_f64(max_fraction) && wait + service_time * RESERVED_SERVICE_TIMES <= remaining;
        if fits {
            return true;
        }

        let is_probe = self.is_probe_due();
        if is_probe {
            self.last_probe_ms.store(self.now_ms(), Ordering::Relaxed);
        }
        is_probe
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The arguments of `has_capacity` are: new statements, queued requests, connections, time left,
    // the key's backlog.
    const REMAINING: Duration = Duration::from_secs(1);

    /// Returns the controller of a responsive worker with a standing queue.
    fn busy_worker(service_time_ms: u64) -> AdmissionController {
        let long_ago =
            Instant::now().checked_sub(BURST_WINDOW * 10).expect("the system has been up for longer than this");
        let admission = AdmissionController { started_at: long_ago, ..AdmissionController::new() };
        (0..100).for_each(|_| admission.record_service_time(Duration::from_millis(service_time_ms)));
        admission.record_response();
        admission
    }

    #[test]
    fn search_is_admitted_if_the_queue_drains_in_time() {
        // At 20 ms each on 5 connections, 125 statements take 0.5 s.
        assert!(busy_worker(20).has_capacity(4, 100, 5, REMAINING, None));
        assert!(!busy_worker(20).has_capacity(4, 150, 5, REMAINING, None));
        assert!(!busy_worker(20).has_capacity(4, 100, 5, REMAINING / 2, None), "a shorter deadline is rejected sooner");
        assert!(busy_worker(2).has_capacity(4, 1_000, 5, REMAINING, None));
    }

    #[test]
    fn burst_may_use_most_of_the_remaining_time() {
        let admission = busy_worker(20);
        assert!(!admission.has_capacity(4, 200, 5, REMAINING, None));
        assert!(admission.has_capacity(4, 0, 5, REMAINING, None));
        // At 20 ms each on 5 connections, 212 statements take 0.85 s.
        assert!(
            admission.has_capacity(4, 200, 5, REMAINING, None) && !admission.has_capacity(4, 215, 5, REMAINING, None)
        );
        admission.last_idle_ms.store(admission.now_ms() - BURST_WINDOW.as_millis() as u64, Ordering::Relaxed);
        assert!(!admission.has_capacity(4, 200, 5, REMAINING, None));
    }

    #[test]
    fn search_is_admitted_without_a_queue_or_samples() {
        assert!(busy_worker(30_000).has_capacity(12, 0, 5, REMAINING, None));
        assert!(AdmissionController::new().has_capacity(4, 1_000, 5, REMAINING, None), "there are no samples yet");
    }

    #[test]
    fn slow_first_search_does_not_cause_rejections() {
        let admission = AdmissionController::new();
        let search_of_six_shards = || (0..6).for_each(|_| admission.record_service_time(Duration::from_millis(500)));
        search_of_six_shards();
        admission.record_response();
        assert!(admission.has_capacity(6, 1, 5, REMAINING, None));
        (0..3).for_each(|_| search_of_six_shards());
        assert!(!admission.has_capacity(6, 1, 5, REMAINING, None), "the worker is persistently slow");
    }

    #[test]
    fn unresponsive_worker_is_not_treated_as_busy() {
        let mut admission = busy_worker(20);
        assert!(!admission.has_capacity(4, 300, 5, REMAINING, None));
        admission.started_at -= UNRESPONSIVE_THRESHOLD * 2;
        assert!(admission.has_capacity(4, 300, 5, REMAINING, None));
        admission.record_response();
        admission.record_service_time(Duration::from_millis(20));
        assert!(!admission.has_capacity(4, 300, 5, REMAINING, None));
    }

    #[test]
    fn probe_refreshes_an_outdated_estimate() {
        let mut admission = busy_worker(500);
        assert!(!admission.has_capacity(4, 10, 5, REMAINING, None));
        admission.started_at -= PROBE_INTERVAL * 2;
        admission.record_response();
        assert!(admission.has_capacity(4, 10, 5, REMAINING, None));
        assert!(!admission.has_capacity(4, 10, 5, REMAINING, None), "only one probe is admitted");
        admission.record_service_time(Duration::from_millis(5));
        assert!(admission.has_capacity(4, 10, 5, REMAINING, None), "the probe replaced the estimate");
    }

    #[test]
    fn standing_queue_counts_as_overload() {
        let mut admission = busy_worker(20);
        assert!(admission.is_overloaded(1, None));
        admission.started_at -= UNRESPONSIVE_THRESHOLD * 2;
        assert!(!admission.is_overloaded(1, None), "the worker is unresponsive");
        admission.record_response();
        assert!(admission.is_overloaded(1, None));
        assert!(!admission.is_overloaded(0, None), "the queue is empty");
    }

    #[test]
    fn recently_empty_queue_is_not_overload() {
        let admission = busy_worker(20);
        assert!(admission.is_overloaded(1, None));
        admission.record_idle();
        assert!(!admission.is_overloaded(1, None));
    }

    #[test]
    fn standing_backlog_of_a_key_is_overload_although_the_pool_is_idle() {
        let admission = busy_worker(20);
        let now = tokio::time::Instant::now();
        admission.record_idle();
        let standing = |waiting| Some(Backlog { waiting, turns: 2, since: now - BURST_WINDOW });
        let burst = |waiting| Some(Backlog { waiting, turns: 2, since: now });
        // At 20 ms each with 2 turns, 50 statements take 0.5 s.
        assert!(admission.has_capacity(4, 0, 5, REMAINING, standing(40)));
        assert!(!admission.has_capacity(4, 0, 5, REMAINING, standing(60)));
        assert!(admission.has_capacity(4, 0, 5, REMAINING, burst(60)));
        assert!(admission.is_overloaded(0, standing(1)) && !admission.is_overloaded(0, burst(1)));
        assert!(!admission.is_overloaded(1, None), "other keys are not affected");
    }

    #[test]
    fn estimate_tracks_changes_in_service_time() {
        let admission = busy_worker(1);
        assert!(admission.has_capacity(4, 500, 5, REMAINING, None));
        (0..40).for_each(|_| admission.record_service_time(Duration::from_millis(50)));
        assert!(!admission.has_capacity(4, 500, 5, REMAINING, None));
        (0..100).for_each(|_| admission.record_service_time(Duration::from_millis(1)));
        assert!(admission.has_capacity(4, 500, 5, REMAINING, None));
    }
}
