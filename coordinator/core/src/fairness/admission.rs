//! Admission control for one worker: rejects a search up front if it would miss its deadline in the
//! connection queue. Under overload, such searches would consume worker time and still fail.
//!
//! Like CoDel (RFC 8289), the controller distinguishes a burst from a standing queue. A burst is
//! likely to drain, so a search may spend most of its time waiting. A standing queue delays every
//! request, so it is kept short.
//!
//! A request may also wait behind its API key's [`Backlog`], which counts only against that key.

use super::queue::Backlog;
use std::time::Duration;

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

/// The queues in which one more statement would wait.
#[derive(Debug, Clone, Copy)]
pub struct PoolLoad {
    /// The pool size.
    pub connections: usize,
    /// The number of requests that wait for a connection.
    pub waiting: usize,
    /// The waiting statements of the request's key.
    pub backlog: Option<Backlog>,
}

impl PoolLoad {
    pub fn has_waiters(&self) -> bool {
        self.waiting > 0 || self.backlog.is_some()
    }
}

/// Estimates one worker's queueing delay from its recent responses. Times are relative to the
/// controller's creation.
#[derive(Debug, Default)]
pub struct AdmissionController {
    response_count: u64,
    last_response: Duration,
    /// The last time that a request arrived to an empty queue.
    last_idle: Duration,
    /// An exponentially weighted moving average (EWMA) of how long a search holds its connection.
    service_time_us: u64,
    /// The last time that `service_time_us` was updated.
    last_sample: Duration,
    /// The last time that a probe was admitted.
    last_probe: Duration,
}

impl AdmissionController {
    /// Returns true if `statements` more statements can finish within `remaining`.
    ///
    /// Also returns true if a probe is due, and counts the call as that probe.
    pub fn has_capacity(&mut self, statements: usize, load: PoolLoad, remaining: Duration, now: Duration) -> bool {
        if !load.has_waiters() {
            self.record_idle(now);
            return true;
        }
        if self.is_unresponsive(now) || self.fits(statements, load, remaining, now) {
            return true;
        }

        let is_probe = self.is_probe_due(now);
        if is_probe {
            self.last_probe = now;
        }
        is_probe
    }

    /// Like [`Self::has_capacity`] for one statement of a request that may not be a search. It
    /// therefore does not use up a due probe.
    pub fn has_capacity_for_one(&self, load: PoolLoad, remaining: Duration, now: Duration) -> bool {
        !load.has_waiters() || self.is_probe_due(now) || self.is_unresponsive(now) || self.fits(1, load, remaining, now)
    }

    /// Returns true if the worker responds but has a standing queue.
    pub fn is_overloaded(&self, load: PoolLoad, now: Duration) -> bool {
        !self.is_unresponsive(now) && self.has_standing_queue(load, now)
    }

    /// Returns true if the worker has not responded within `UNRESPONSIVE_THRESHOLD`.
    pub fn is_unresponsive(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_response) > UNRESPONSIVE_THRESHOLD
    }

    pub fn response_count(&self) -> u64 {
        self.response_count
    }

    /// Records a response from the server, whether a result or an error.
    pub fn record_response(&mut self, now: Duration) {
        self.response_count += 1;
        self.last_response = now;
    }

    /// Records that a request arrived to an empty queue.
    pub fn record_idle(&mut self, now: Duration) {
        self.last_idle = now;
    }

    /// Records how long a search held its connection. Other statements are not sampled, because
    /// lock waits and bulk loads make them poor predictors.
    ///
    /// The average starts at zero and not at the first sample, which comes from a backend with cold
    /// caches.
    pub fn record_service_time(&mut self, time: Duration, now: Duration) {
        let old = self.service_time_us;
        let new = time.as_micros() as u64;

        // The first sample after a probe replaces the outdated average.
        let is_outdated = self.last_probe > self.last_sample;
        self.service_time_us = if is_outdated { new } else { old - (old >> EWMA_SHIFT) + (new >> EWMA_SHIFT) };
        self.last_sample = now;
    }

    fn fits(&self, statements: usize, load: PoolLoad, remaining: Duration, now: Duration) -> bool {
        let ahead = load.waiting + load.backlog.map_or(0, |backlog| backlog.waiting);
        let concurrency = load.backlog.map_or(load.connections, |backlog| load.connections.min(backlog.share));
        let rounds = (ahead + statements) / concurrency.max(1);

        let service_time = Duration::from_micros(self.service_time_us);
        let wait = service_time.saturating_mul(u32::try_from(rounds).unwrap_or(u32::MAX));

        let max_fraction = if self.has_standing_queue(load, now) { MAX_WAIT_FRACTION } else { MAX_BURST_WAIT_FRACTION };
        wait <= remaining.mul_f64(max_fraction) && wait + service_time * RESERVED_SERVICE_TIMES <= remaining
    }

    fn has_standing_queue(&self, load: PoolLoad, now: Duration) -> bool {
        let is_standing = |last_empty| now.saturating_sub(last_empty) >= BURST_WINDOW;
        (load.waiting > 0 && is_standing(self.last_idle))
            || load.backlog.is_some_and(|backlog| is_standing(backlog.since))
    }

    /// Returns true if the next search should be admitted to refresh the estimate.
    fn is_probe_due(&self, now: Duration) -> bool {
        now.saturating_sub(self.last_sample.max(self.last_probe)) > PROBE_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REMAINING: Duration = Duration::from_secs(1);
    const NOW: Duration = Duration::from_secs(10);

    /// Returns the load of a pool of 5 connections.
    fn queued(waiting: usize) -> PoolLoad {
        PoolLoad { connections: 5, waiting, backlog: None }
    }

    fn record_searches(admission: &mut AdmissionController, count: usize, service_time_ms: u64, now: Duration) {
        for _ in 0..count {
            admission.record_service_time(Duration::from_millis(service_time_ms), now);
        }
    }

    /// Returns the controller of a responsive worker with a standing queue.
    fn busy_worker(service_time_ms: u64) -> AdmissionController {
        let mut admission = AdmissionController::default();
        record_searches(&mut admission, 100, service_time_ms, NOW);
        admission.record_response(NOW);
        admission
    }

    #[test]
    fn search_is_admitted_if_the_queue_drains_in_time() {
        // At 20 ms each on 5 connections, 125 statements take 0.5 s.
        assert!(busy_worker(20).has_capacity(4, queued(100), REMAINING, NOW));
        assert!(!busy_worker(20).has_capacity(4, queued(150), REMAINING, NOW));
        assert!(
            !busy_worker(20).has_capacity(4, queued(100), REMAINING / 2, NOW),
            "a shorter deadline is rejected sooner"
        );
        assert!(busy_worker(2).has_capacity(4, queued(1_000), REMAINING, NOW));
    }

    #[test]
    fn burst_may_use_most_of_the_remaining_time() {
        let mut admission = busy_worker(20);
        assert!(!admission.has_capacity(4, queued(200), REMAINING, NOW));
        assert!(admission.has_capacity(4, queued(0), REMAINING, NOW));

        // At 20 ms each on 5 connections, 212 statements take 0.85 s.
        assert!(admission.has_capacity(4, queued(200), REMAINING, NOW));
        assert!(!admission.has_capacity(4, queued(215), REMAINING, NOW));

        admission.last_idle = NOW - BURST_WINDOW;
        assert!(!admission.has_capacity(4, queued(200), REMAINING, NOW));
    }

    #[test]
    fn search_is_admitted_without_a_queue_or_samples() {
        assert!(busy_worker(30_000).has_capacity(12, queued(0), REMAINING, NOW));

        let mut admission = AdmissionController::default();
        assert!(admission.has_capacity(4, queued(1_000), REMAINING, Duration::ZERO), "there are no samples yet");
    }

    #[test]
    fn slow_first_search_does_not_cause_rejections() {
        let mut admission = AdmissionController::default();
        let now = Duration::ZERO;

        // Each search reads 6 shards.
        record_searches(&mut admission, 6, 500, now);
        admission.record_response(now);
        assert!(admission.has_capacity(6, queued(1), REMAINING, now));

        record_searches(&mut admission, 3 * 6, 500, now);
        assert!(!admission.has_capacity(6, queued(1), REMAINING, now), "the worker is persistently slow");
    }

    #[test]
    fn unresponsive_worker_is_not_treated_as_busy() {
        let mut admission = busy_worker(20);
        assert!(!admission.has_capacity(4, queued(300), REMAINING, NOW));

        let later = NOW + UNRESPONSIVE_THRESHOLD * 2;
        assert!(admission.has_capacity(4, queued(300), REMAINING, later));

        admission.record_response(later);
        record_searches(&mut admission, 1, 20, later);
        assert!(!admission.has_capacity(4, queued(300), REMAINING, later));
    }

    #[test]
    fn probe_refreshes_an_outdated_estimate() {
        let mut admission = busy_worker(500);
        assert!(!admission.has_capacity(4, queued(10), REMAINING, NOW));
        assert!(!admission.has_capacity_for_one(queued(10), REMAINING, NOW));

        let later = NOW + PROBE_INTERVAL * 2;
        admission.record_response(later);
        assert!(admission.has_capacity_for_one(queued(10), REMAINING, later), "the probe must reach the search");
        assert!(admission.has_capacity(4, queued(10), REMAINING, later));
        assert!(!admission.has_capacity(4, queued(10), REMAINING, later), "only one probe is admitted");

        record_searches(&mut admission, 1, 5, later);
        assert!(admission.has_capacity(4, queued(10), REMAINING, later), "the probe replaced the estimate");
    }

    #[test]
    fn standing_queue_counts_as_overload() {
        let mut admission = busy_worker(20);
        assert!(admission.is_overloaded(queued(1), NOW));

        let later = NOW + UNRESPONSIVE_THRESHOLD * 2;
        assert!(!admission.is_overloaded(queued(1), later), "the worker is unresponsive");

        admission.record_response(later);
        assert!(admission.is_overloaded(queued(1), later));
        assert!(!admission.is_overloaded(queued(0), later), "the queue is empty");
    }

    #[test]
    fn recently_empty_queue_is_not_overload() {
        let mut admission = busy_worker(20);
        assert!(admission.is_overloaded(queued(1), NOW));

        admission.record_idle(NOW);
        assert!(!admission.is_overloaded(queued(1), NOW));
    }

    #[test]
    fn standing_backlog_of_a_key_is_overload_although_the_pool_is_idle() {
        let mut admission = busy_worker(20);
        admission.record_idle(NOW);
        let backlog = |waiting, since| PoolLoad { backlog: Some(Backlog { waiting, share: 2, since }), ..queued(0) };
        let standing = |waiting| backlog(waiting, NOW - BURST_WINDOW);
        let burst = |waiting| backlog(waiting, NOW);

        // At 20 ms each with a share of 2, 50 statements take 0.5 s.
        assert!(admission.has_capacity(4, standing(40), REMAINING, NOW));
        assert!(!admission.has_capacity(4, standing(60), REMAINING, NOW));
        assert!(admission.has_capacity(4, burst(60), REMAINING, NOW));

        assert!(admission.is_overloaded(standing(1), NOW) && !admission.is_overloaded(burst(1), NOW));
        assert!(!admission.is_overloaded(queued(1), NOW), "other keys are not affected");
    }

    #[test]
    fn estimate_tracks_changes_in_service_time() {
        let mut admission = busy_worker(1);
        assert!(admission.has_capacity(4, queued(500), REMAINING, NOW));

        record_searches(&mut admission, 40, 50, NOW);
        assert!(!admission.has_capacity(4, queued(500), REMAINING, NOW));

        record_searches(&mut admission, 100, 1, NOW);
        assert!(admission.has_capacity(4, queued(500), REMAINING, NOW));
    }
}
