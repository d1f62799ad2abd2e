//! Measures each standby's replay lag, in bytes and in time.
//!
//! PostgreSQL's `replay_lag` holds the last measurement, so it stays small while a standby is
//! stalled. The agent instead samples the primary's LSN over time, and reports the age of the
//! oldest sample that the standby has not replayed. A staleness bound needs the opposite rounding:
//! the age of the newest sample that the standby has replayed.

use atoll_proto::internal::replication::{ReplayLag, ReplicaId};
use atoll_proto::{Lsn, WorkerId};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Minimum time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The number of samples retained. They cover about an hour or more.
const MAX_SAMPLES: usize = 7_200;

/// The recent LSN history of a primary, and the replay positions of its standbys.
#[derive(Debug)]
pub(super) struct LagTracker {
    primary_lsn: Lsn,
    /// Samples of the primary's LSN, oldest first. The LSNs strictly increase.
    samples: VecDeque<(Instant, Lsn)>,
    /// Each standby's last known replay LSN, which is retained after it disconnects.
    replayed: BTreeMap<ReplicaId, Lsn>,
    /// The last observation in which each standby had replayed everything. An idle primary adds no samples.
    caught_up: BTreeMap<WorkerId, (Instant, Lsn)>,
}

impl Default for LagTracker {
    fn default() -> Self {
        Self { primary_lsn: Lsn(0), samples: VecDeque::new(), replayed: BTreeMap::new(), caught_up: BTreeMap::new() }
    }
}

impl LagTracker {
    /// Records the primary's LSN and the replay LSN of each connected standby. `at` must precede the query
    /// that read them.
    pub(super) fn record(&mut self, at: Instant, primary_lsn: Lsn, replayed: impl Iterator<Item = (ReplicaId, Lsn)>) {
        self.primary_lsn = primary_lsn;

        let is_due = |(sampled_at, sampled_lsn): &(Instant, Lsn)| {
            at.duration_since(*sampled_at) >= SAMPLE_INTERVAL && *sampled_lsn < primary_lsn
        };
        if self.samples.back().is_none_or(is_due) {
            self.samples.push_back((at, primary_lsn));
        }
        if self.samples.len() > MAX_SAMPLES {
            self.samples.pop_front();
        }

        for (id, lsn) in replayed {
            // A new incarnation (data directory) replaces the worker's previous replica.
            self.replayed.retain(|other, _| other.worker != id.worker || *other == id);
            self.replayed.insert(id, lsn);
        }

        for (id, _) in self.replayed.iter().filter(|(_, lsn)| **lsn >= primary_lsn) {
            self.caught_up.insert(id.worker, (at, primary_lsn));
        }
    }

    /// Returns each standby's lag as of `now`.
    pub(super) fn lags_at(&self, now: Instant) -> BTreeMap<WorkerId, ReplayLag> {
        debug_assert!(
            self.replayed.keys().all(|id| self.replayed.keys().all(|other| other == id || other.worker != id.worker)),
            "a worker has one replica"
        );

        self.replayed.iter().map(|(id, replayed)| (id.worker, self.lag(id.worker, *replayed, now))).collect()
    }

    fn lag(&self, standby: WorkerId, replayed: Lsn, now: Instant) -> ReplayLag {
        let bytes = self.primary_lsn.0.saturating_sub(replayed.0);
        let age_ms = |(at, _): &(Instant, Lsn)| now.saturating_duration_since(*at).as_millis() as u64;

        // Find the first sample beyond the standby's position. WAL written after the last sample
        // counts as no time lag.
        let next = self.samples.partition_point(|(_, lsn)| *lsn <= replayed);
        let ms = self.samples.get(next).map_or(0, age_ms);

        let replayed_sample = self.samples.range(..next).next_back();
        let caught_up = self.caught_up.get(&standby).filter(|(_, lsn)| *lsn <= replayed);
        ReplayLag { bytes, ms, staleness_ms: replayed_sample.max(caught_up).map(age_ms) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::internal::replication::Incarnation;

    fn replica(worker: u64, incarnation: u64) -> ReplicaId {
        ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(incarnation) }
    }

    fn lag(bytes: u64, ms: u64, staleness_ms: u64) -> ReplayLag {
        ReplayLag { bytes, ms, staleness_ms: Some(staleness_ms) }
    }

    /// Simulates WAL that grows by 100 bytes per second and is observed every 100 ms. The standby
    /// replays it up to `standby_stops_at`.
    fn simulate(start: Instant, seconds: u64, standby_stops_at: Lsn) -> LagTracker {
        let mut tracker = LagTracker::default();
        for tenth in 0..=seconds * 10 {
            let primary_lsn = Lsn(1_000 + tenth * 10);
            tracker.record(
                start + Duration::from_millis(tenth * 100),
                primary_lsn,
                [(replica(2, 1), primary_lsn.min(standby_stops_at))].into_iter(),
            );
        }
        tracker
    }

    #[test]
    fn caught_up_standby_has_no_lag() {
        let start = Instant::now();
        let tracker = simulate(start, 10, Lsn(9_999));
        assert_eq!(
            tracker.lags_at(start + Duration::from_secs(100)),
            BTreeMap::from([(WorkerId(2), lag(0, 0, 90_000))])
        );
    }

    #[test]
    fn stalled_standby_lag_grows_with_time() {
        let start = Instant::now();
        let tracker = simulate(start, 10, Lsn(1_200));
        // The primary reached LSN 1,200 at 2 s, and the next sample was taken at 2.5 s.
        assert_eq!(tracker.lags_at(start + Duration::from_secs(10))[&WorkerId(2)], lag(800, 7_500, 8_000));
        assert_eq!(
            tracker.lags_at(start + Duration::from_secs(30))[&WorkerId(2)],
            lag(800, 27_500, 28_000),
            "the lag grows even without writes"
        );
    }

    #[test]
    fn disconnected_standby_is_tracked_until_replaced() {
        let start = Instant::now();
        let mut tracker = simulate(start, 2, Lsn(1_200));
        tracker.record(start + Duration::from_secs(4), Lsn(1_500), [].into_iter());
        assert_eq!(tracker.lags_at(start + Duration::from_secs(5))[&WorkerId(2)], lag(300, 1_000, 3_000));
        tracker.record(start + Duration::from_secs(5), Lsn(1_500), [(replica(2, 2), Lsn(1_500))].into_iter());
        assert_eq!(tracker.lags_at(start + Duration::from_secs(5)), BTreeMap::from([(WorkerId(2), lag(0, 0, 0))]));
    }

    #[test]
    fn staleness_covers_every_write_that_a_standby_lacks() {
        let start = Instant::now();
        for stopped_ms in (0..2_000).step_by(10) {
            let tracker = simulate(start, 10, Lsn(1_000 + stopped_ms / 10));
            let lag = tracker.lags_at(start + Duration::from_secs(10))[&WorkerId(2)];

            let true_ms = 10_000 - stopped_ms;
            assert!(lag.staleness_ms.is_some_and(|ms| (true_ms..true_ms + 100).contains(&ms)), "{stopped_ms}: {lag:?}");
        }
    }

    #[test]
    fn staleness_is_unknown_until_the_standby_reaches_a_sample() {
        let start = Instant::now();
        let mut tracker = LagTracker::default();
        let mut observe = |second, primary_lsn, replayed| {
            let at = start + Duration::from_secs(second);
            tracker.record(at, Lsn(primary_lsn), [(replica(2, 1), Lsn(replayed))].into_iter());
            tracker.lags_at(at)[&WorkerId(2)].staleness_ms
        };

        assert_eq!(observe(0, 100, 10), None, "the lag began before the agent started");
        assert_eq!(observe(1, 200, 150), Some(1_000));
        assert_eq!(observe(60, 200, 200), Some(0));
        assert_eq!(observe(61, 300, 200), Some(1_000), "the primary's idle time does not count");
        assert_eq!(observe(62, 300, 10), None, "a restarted standby replays its WAL again");
    }

    #[test]
    fn sample_count_is_bounded() {
        let start = Instant::now();
        let tracker = simulate(start, 4_000, Lsn(0));
        assert_eq!(tracker.samples.len(), MAX_SAMPLES);
        let hour = tracker.lags_at(start + Duration::from_secs(4_000))[&WorkerId(2)];
        assert_eq!(hour, ReplayLag { bytes: 401_000, ms: 3_599_500, staleness_ms: None });
    }
}
