//! Measures how long each standby has been disconnected from the primary, from the standbys' own
//! reports. The result is used to detect an isolated primary: one that serves, but that too few
//! standbys reach. A group's generation increases with each attempt to choose a primary.

use super::observations::{ReceivedReport, follows_at_generation};
use atoll_proto::internal::replication::{FailoverTiming, ReplicaId, ReplicationState};
use atoll_proto::{Generation, WorkerId};
use std::collections::BTreeMap;

/// A new leader has not observed earlier connections. During this initial period it assumes that a
/// standby was connected if the standby's WAL contains the current generation.
const STARTUP_WINDOW_MS: u64 = 2_000;

/// Tracks the standbys that were connected at the current generation and have sent fresh reports
/// ever since.
#[derive(Debug, Default)]
pub struct DisconnectTracker {
    timing: FailoverTiming,
    /// The primary and generation that `outages` refers to.
    tracked_primary: Option<(ReplicaId, Generation)>,
    tracking_since_ms: u64,
    /// True if the tracker was already running when this generation began, and so has observed the
    /// connections to its primary.
    saw_generation_start: bool,
    /// The times at which each tracked standby was first and last observed disconnected, in
    /// milliseconds on the caller's clock. `None` while the standby is connected.
    outages: BTreeMap<ReplicaId, Option<(u64, u64)>>,
}

impl DisconnectTracker {
    pub fn new(timing: FailoverTiming) -> Self {
        Self { timing, ..Self::default() }
    }

    /// Updates the tracker with the latest reports.
    ///
    /// A standby is dropped from tracking if its report is stale, or if it no longer follows the
    /// primary at the current generation. It must then reconnect before it is tracked again.
    pub fn observe(&mut self, state: &ReplicationState, reports: &BTreeMap<WorkerId, ReceivedReport>, now_ms: u64) {
        let current_primary = Some((state.primary, state.generation));
        if self.tracked_primary != current_primary {
            self.saw_generation_start = self.tracked_primary.is_some();
            self.tracked_primary = current_primary;
            self.tracking_since_ms = now_ms;
            self.outages = BTreeMap::new();
        }

        let timing = self.timing;
        let is_follower = |received: &&ReceivedReport| follows_at_generation(state, received, timing);
        self.outages.retain(|replica, _| {
            let received = reports.get(&replica.worker).filter(is_follower);
            received.is_some_and(|received| received.report.replica == *replica)
        });

        let tracked_ms = now_ms.saturating_sub(self.tracking_since_ms);
        let in_startup_window = !self.saw_generation_start && tracked_ms < timing.scale_ms(STARTUP_WINDOW_MS);

        for ReceivedReport { report, age_ms } in reports.values().filter(is_follower) {
            if !report.disconnected {
                self.outages.insert(report.replica, None);
                continue;
            }

            let observed_at_ms = now_ms.saturating_sub(age_ms.saturating_add(report.age_ms));
            let was_connected = report.position.is_some_and(|position| position.generation == state.generation);
            match self.outages.get_mut(&report.replica) {
                Some(Some((_, last_ms))) => *last_ms = observed_at_ms.max(*last_ms),
                Some(outage @ None) => *outage = Some((observed_at_ms, observed_at_ms)),
                None if in_startup_window && was_connected => {
                    self.outages.insert(report.replica, Some((observed_at_ms, observed_at_ms)));
                }
                None => {}
            }
        }
    }

    /// Returns the duration of each disconnected standby's outage. The duration ends at the
    /// standby's latest report, so it does not grow while reports are missing.
    pub fn disconnected_ms(&self) -> BTreeMap<ReplicaId, u64> {
        let outage = self.outages.iter().filter_map(|(replica, outage)| {
            let (since_ms, last_ms) = (*outage)?;
            Some((*replica, last_ms - since_ms))
        });
        outage.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{replica, report};
    use super::*;
    use atoll_proto::CatalogVersion;
    use atoll_proto::internal::replication::{MemberReport, PostgresState};

    fn state() -> ReplicationState {
        let initial = ReplicationState::initial(replica(1), (1..=3).map(WorkerId).collect(), 3, CatalogVersion(5));
        ReplicationState { generation: Generation(4), ..initial }
    }

    fn received(member_report: MemberReport, age_ms: u64) -> BTreeMap<WorkerId, ReceivedReport> {
        BTreeMap::from([(member_report.replica.worker, ReceivedReport { report: member_report, age_ms })])
    }

    fn follower(disconnected: bool) -> MemberReport {
        MemberReport { disconnected, ..report(2, PostgresState::Following { worker: WorkerId(1) }, (4, 9)) }
    }

    fn tracker_at_generation_start() -> DisconnectTracker {
        let previous = ReplicationState { generation: Generation(3), ..state() };
        let mut tracker = DisconnectTracker::default();
        tracker.observe(&previous, &BTreeMap::new(), 0);
        tracker
    }

    #[test]
    fn outage_spans_first_to_last_disconnected_report() {
        let state = state();
        let mut tracker = tracker_at_generation_start();
        tracker.observe(&state, &received(follower(false), 0), 1_000);
        assert!(tracker.disconnected_ms().is_empty(), "the standby is connected");
        tracker.observe(&state, &received(follower(true), 100), 2_000);
        tracker.observe(&state, &received(follower(true), 0), 2_500);
        assert_eq!(tracker.disconnected_ms(), BTreeMap::from([(replica(2), 600)]));
        tracker.observe(&state, &received(follower(true), 900), 3_400);
        assert_eq!(
            tracker.disconnected_ms(),
            BTreeMap::from([(replica(2), 600)]),
            "the report is not newer than the previous one"
        );
        tracker.observe(&state, &received(follower(false), 0), 3_500);
        assert!(tracker.disconnected_ms().is_empty(), "the standby has reconnected");
    }

    #[test]
    fn standby_is_ignored_if_never_connected_or_reports_lapse() {
        let stopped = report(2, PostgresState::Stopped { standby: true }, (4, 9));
        let other_primary = report(2, PostgresState::Following { worker: WorkerId(3) }, (4, 9));
        for interruption in
            [received(stopped, 0), received(other_primary, 0), received(follower(true), 2_000), BTreeMap::new()]
        {
            let state = state();
            let mut tracker = tracker_at_generation_start();
            tracker.observe(&state, &received(follower(true), 0), 500);
            tracker.observe(&state, &received(follower(true), 0), 900);
            assert!(tracker.disconnected_ms().is_empty(), "the standby was never connected");
            tracker.observe(&state, &received(follower(false), 0), 1_000);
            tracker.observe(&state, &interruption, 2_000);
            tracker.observe(&state, &received(follower(true), 0), 3_000);
            tracker.observe(&state, &received(follower(true), 0), 9_000);
            assert!(tracker.disconnected_ms().is_empty(), "{interruption:?}");
        }
    }

    #[test]
    fn new_generation_resets_tracking() {
        let state = state();
        let mut tracker = tracker_at_generation_start();
        tracker.observe(&state, &received(follower(false), 0), 1_000);
        let next = ReplicationState { generation: Generation(5), ..state };
        let disconnected = MemberReport { generation: Generation(5), ..follower(true) };
        tracker.observe(&next, &received(disconnected.clone(), 0), 2_000);
        tracker.observe(&next, &received(disconnected, 0), 2_500);
        assert!(tracker.disconnected_ms().is_empty());
    }

    #[test]
    fn new_leader_infers_past_connection_from_wal_generation() {
        let old_position =
            MemberReport { position: report(2, PostgresState::Detached, (3, 9)).position, ..follower(true) };
        for (member_report, first_ms, is_counted) in
            [(follower(true), 100, true), (follower(true), 2_100, false), (old_position, 100, false)]
        {
            let state = state();
            let mut tracker = DisconnectTracker::default();
            tracker.observe(&state, &BTreeMap::new(), 0);
            tracker.observe(&state, &received(member_report.clone(), 0), first_ms);
            tracker.observe(&state, &received(member_report, 0), first_ms + 700);
            assert_eq!(
                tracker.disconnected_ms().get(&replica(2)).is_some_and(|ms| *ms == 700),
                is_counted,
                "{first_ms}"
            );
        }
    }

    #[test]
    fn report_of_older_generation_does_not_prove_a_connection() {
        let state = state();
        let mut tracker = tracker_at_generation_start();
        tracker.observe(&state, &received(MemberReport { generation: Generation(3), ..follower(false) }, 0), 1_000);
        tracker.observe(&state, &received(follower(true), 0), 2_000);
        tracker.observe(&state, &received(follower(true), 0), 3_000);
        assert!(tracker.disconnected_ms().is_empty());
    }
}
