//! Accumulates member reports and probe results for one group, and converts them into the
//! `GroupObservations` that the failover state machine takes as input. This state is in memory
//! only, so every new leader starts from scratch.

use super::probe::ProbeResult;
use atoll_core::failover::{
    DisconnectTracker, GroupObservations, PrimaryEvidence, ReceivedReport, ReportedStatus, is_serving_primary,
};
use atoll_proto::internal::replication::{
    FailoverTiming, GroupPhase, MemberReport, PostgresState, ReplicaId, ReplicationState, RestoreNonce,
};
use atoll_proto::{CatalogVersion, Generation, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

// `FailoverTiming` scales all of these times.

/// A standby counts as reporting for this long after its latest report.
const STANDBY_REPORT_TTL: Duration = Duration::from_millis(2_000);
/// The leader polls the members faster for this long after the primary's first "not serving"
/// report. By then, the primary is either suspected of having failed or serving again.
const DOWN_DECISION_WINDOW: Duration = Duration::from_millis(1_000);
/// If a failover makes no progress within this time, members are missing and fast polling does not
/// help.
const FAILOVER_DECISION_WINDOW: Duration = Duration::from_secs(5);
/// The leader probes the primary directly once the agent has not observed it for this long.
const PROBE_THRESHOLD: Duration = Duration::from_millis(300);

/// The leader's observations of one group's members.
#[derive(Debug)]
pub(super) struct GroupObserver {
    timing: FailoverTiming,
    reports: BTreeMap<WorkerId, TimedReport>,
    /// The members that did not respond to the leader's latest direct request.
    unresponsive: BTreeSet<WorkerId>,
    /// The members that responded through another coordinator while in `unresponsive`. Only a
    /// direct response removes a member, even if the relayed responses have stopped.
    relayed_only: BTreeSet<WorkerId>,
    /// The start of this leader's current period of uninterrupted observation.
    observing_since: Instant,
    last_observed_at: Instant,
    /// The latest observed version of the replication state, and the time at which it was first
    /// observed.
    state_version: Option<(CatalogVersion, Instant)>,
    /// The primary and generation that the next four fields refer to.
    tracked_primary: Option<(ReplicaId, Generation)>,
    /// The time of the first of the primary's consecutive "not serving" reports.
    down_since: Option<Instant>,
    /// The starts of the current runs of failed probes and of refused probes.
    probe_failing_since: Option<Instant>,
    probe_refused_since: Option<Instant>,
    /// The time since which each in-sync standby has not been streaming, according to the primary.
    absent_since: BTreeMap<ReplicaId, Instant>,
    /// Tracks how long each standby has been disconnected, according to its own reports.
    disconnects: DisconnectTracker,
    /// The restore nonces in the catalog, and the time at which this leader first observed them.
    /// New nonces are due `nonce_interval` later. A restore nonce is a random value that a replica
    /// stores with its data, so that a restore from an older snapshot can be detected.
    nonces: BTreeMap<WorkerId, RestoreNonce>,
    nonces_changed_at: Instant,
    nonce_interval: Duration,
    /// The origin of the millisecond clock that is passed to `disconnects`.
    started_at: Instant,
}

/// A member's report with its timestamps on the leader's clock.
#[derive(Debug)]
struct TimedReport {
    report: MemberReport,
    requested_at: Instant,
    /// `requested_at` minus the report's own age: the agent observed the server no earlier than
    /// this.
    observed_at: Instant,
}

impl GroupObserver {
    /// Creates an observer without any reports. Restore nonces become due once per
    /// `nonce_interval`.
    pub(super) fn new(now: Instant, nonce_interval: Duration, timing: FailoverTiming) -> Self {
        Self {
            timing,
            reports: BTreeMap::new(),
            unresponsive: BTreeSet::new(),
            relayed_only: BTreeSet::new(),
            observing_since: now,
            last_observed_at: now,
            state_version: None,
            tracked_primary: None,
            down_since: None,
            probe_failing_since: None,
            probe_refused_since: None,
            absent_since: BTreeMap::new(),
            disconnects: DisconnectTracker::new(timing),
            nonces: BTreeMap::new(),
            nonces_changed_at: now,
            nonce_interval,
            started_at: now,
        }
    }

    /// Records a worker's direct response. Responses may arrive out of order.
    pub(super) fn record_report(&mut self, worker: WorkerId, report: MemberReport, requested_at: Instant) {
        self.unresponsive.remove(&worker);
        self.relayed_only.remove(&worker);
        self.store_if_newer(worker, report, requested_at);
    }

    /// Records a response that came through another coordinator. Returns true if the worker has
    /// just turned out to be reachable only that way.
    pub(super) fn record_relayed_report(
        &mut self,
        worker: WorkerId,
        report: MemberReport,
        requested_at: Instant,
    ) -> bool {
        self.store_if_newer(worker, report, requested_at);
        self.unresponsive.contains(&worker) && self.relayed_only.insert(worker)
    }

    fn store_if_newer(&mut self, worker: WorkerId, report: MemberReport, requested_at: Instant) {
        if self.reports.get(&worker).is_some_and(|previous| previous.requested_at > requested_at) {
            return;
        }

        let observed_at = requested_at.checked_sub(Duration::from_millis(report.age_ms)).unwrap_or(requested_at);
        self.reports.insert(worker, TimedReport { report, requested_at, observed_at });
    }

    /// Records that a worker did not respond. Returns true for the first failure in a row.
    pub(super) fn record_no_response(&mut self, worker: WorkerId) -> bool {
        self.unresponsive.insert(worker)
    }

    /// Returns true if the worker did not respond to the leader's latest direct request.
    pub(super) fn is_unresponsive(&self, worker: WorkerId) -> bool {
        self.unresponsive.contains(&worker)
    }

    /// Returns true if the leader should probe the primary: its agent is unresponsive or has not
    /// observed it recently, or all standbys are disconnected from it.
    ///
    /// Returns false while the primary is in `relayed_only`, because a probe would then only test
    /// this leader's network.
    pub(super) fn should_probe(&self, state: &ReplicationState, now: Instant) -> bool {
        if self.relayed_only.contains(&state.primary.worker) {
            return false;
        }

        let primary = self.reports.get(&state.primary.worker);
        let is_stale = |latest: &TimedReport| {
            now.saturating_duration_since(latest.observed_at) >= self.timing.scale(PROBE_THRESHOLD)
        };
        let is_unobserved = primary.is_none_or(is_stale) || self.unresponsive.contains(&state.primary.worker);

        let (disconnected, standbys) = self.count_standbys(state, now);
        is_unobserved || (standbys > 0 && disconnected == standbys)
    }

    /// Returns true if the next reports are likely to decide a failover step: the primary has just
    /// started to report that it is not serving, or a failover is in progress and has not stalled.
    pub(super) fn is_decision_pending(&self, state: &ReplicationState, now: Instant) -> bool {
        let is_recent = |since: Instant, window| now.saturating_duration_since(since) < self.timing.scale(window);
        if self.down_since.is_some_and(|since| is_recent(since, DOWN_DECISION_WINDOW)) {
            return true;
        }

        let is_failing_over = state.phase != GroupPhase::Steady;
        is_failing_over && self.state_version.is_none_or(|(_, since)| is_recent(since, FAILOVER_DECISION_WINDOW))
    }

    /// Records the result of a liveness probe. Ignores it if `replica` is no longer the primary.
    pub(super) fn record_probe(&mut self, replica: ReplicaId, result: ProbeResult, sent_at: Instant) {
        if self.tracked_primary.is_none_or(|(primary, _)| primary != replica) {
            return;
        }

        let since = |matches: bool, since: Option<Instant>| matches.then(|| since.unwrap_or(sent_at));
        self.probe_failing_since = since(result != ProbeResult::Responded, self.probe_failing_since);
        self.probe_refused_since = since(result == ProbeResult::Refused, self.probe_refused_since);
    }

    /// Updates the timers from the current replication state and the primary's latest report.
    /// Returns true if the state's version is new. Recording restore nonces does not change the
    /// version.
    pub(super) fn observe(&mut self, state: &ReplicationState, now: Instant) -> bool {
        let pause_ms = millis(now.duration_since(self.last_observed_at));
        if pause_ms >= self.timing.leader_pause_threshold_ms() {
            self.observing_since = now;
        }
        self.last_observed_at = now;

        self.reports.retain(|worker, _| state.workers.contains(worker));
        self.observe_primary(state, now);

        let reports = self.received_reports(now);
        let now_ms = millis(now.saturating_duration_since(self.started_at));
        self.disconnects.observe(state, &reports, now_ms);

        if self.nonces != state.restore_nonces {
            self.nonces = state.restore_nonces.clone();
            self.nonces_changed_at = now;
        }

        let is_new = self.state_version.is_none_or(|(version, _)| version != state.changed_at);
        if is_new {
            self.state_version = Some((state.changed_at, now));
        }

        is_new
    }

    /// Records that the leader has no Raft majority. It may be the partitioned one, so the reports that it
    /// has missed so far do not count against the primary, as after a pause.
    pub(super) fn record_lost_quorum(&mut self, now: Instant) {
        self.observing_since = now;
    }

    /// Updates the timers that refer to the current primary, and restarts them for a new one.
    fn observe_primary(&mut self, state: &ReplicationState, now: Instant) {
        let primary = Some((state.primary, state.generation));
        if self.tracked_primary != primary {
            self.tracked_primary = primary;
            self.down_since = None;
            self.probe_failing_since = None;
            self.probe_refused_since = None;
            self.absent_since.clear();
        }

        if let Some(latest) = self.reports.get(&state.primary.worker) {
            if is_serving_primary(state, &latest.report) {
                self.down_since = None;
                update_absent_since(&mut self.absent_since, state, latest);
            } else {
                self.down_since = self.down_since.or(Some(latest.requested_at))
            }
        }

        // A primary that appears healthy is not probed, so earlier probe results are stale.
        if !self.should_probe(state, now) {
            self.probe_failing_since = None;
            self.probe_refused_since = None;
        }
    }

    /// Returns the input of the failover state machine. `state` must be the one that was last
    /// passed to `observe`.
    pub(super) fn observations(&self, state: &ReplicationState, now: Instant) -> GroupObservations {
        debug_assert!(
            self.state_version.is_some_and(|(version, _)| version == state.changed_at),
            "the timers refer to the last observed state"
        );

        let reported_at = self.reports.get(&state.primary.worker).map(|latest| latest.requested_at);
        // An absence is measured only up to the primary's latest report. The time since then counts
        // against the primary instead, in `evidence`.
        let reported_ms = |since: &Instant| reported_at.map_or(0, |at| millis(at.saturating_duration_since(*since)));

        GroupObservations {
            reports: self.received_reports(now),
            phase_ms: self.state_version.map_or(0, |(_, since)| millis(now.saturating_duration_since(since))),
            evidence: self.evidence(state, now),
            absent_ms: self.absent_since.iter().map(|(replica, since)| (*replica, reported_ms(since))).collect(),
            disconnected_ms: self.disconnects.disconnected_ms(),
            nonces_due: now.saturating_duration_since(self.nonces_changed_at) >= self.nonce_interval,
            timing: self.timing,
        }
    }

    fn received_reports(&self, now: Instant) -> BTreeMap<WorkerId, ReceivedReport> {
        let reports = self.reports.iter().map(|(worker, latest)| {
            let age_ms = millis(now.saturating_duration_since(latest.requested_at));
            (*worker, ReceivedReport { report: latest.report.clone(), age_ms })
        });

        reports.collect()
    }

    fn evidence(&self, state: &ReplicationState, now: Instant) -> PrimaryEvidence {
        let primary = self.reports.get(&state.primary.worker);
        let reported = primary.map(|latest| match self.down_since {
            Some(since) => {
                ReportedStatus::Down { for_ms: millis(latest.requested_at.saturating_duration_since(since)) }
            }
            None if latest.report.disk_stalled => ReportedStatus::Stalled,
            None => ReportedStatus::Serving,
        });

        let unobserved_since =
            primary.map_or(self.observing_since, |latest| latest.observed_at.max(self.observing_since));
        let since = |since: Option<Instant>| since.map_or(0, |since| millis(now.saturating_duration_since(since)));
        let (disconnected_standbys, reporting_standbys) = self.count_standbys(state, now);

        PrimaryEvidence {
            reported,
            unobserved_ms: millis(now.saturating_duration_since(unobserved_since)),
            probe_failing_ms: since(self.probe_failing_since),
            probe_refused_ms: since(self.probe_refused_since),
            disconnected_standbys,
            reporting_standbys,
        }
    }

    /// Returns the number of reporting standbys that the primary does not list as streaming, and
    /// the total number of reporting standbys.
    fn count_standbys(&self, state: &ReplicationState, now: Instant) -> (u32, u32) {
        // A new primary's agent does not refresh its report while it applies the synchronous set. That
        // report predates the standbys' connections, so it is no evidence of a failure.
        let primary = self.reports.get(&state.primary.worker);
        let primary = primary.filter(|latest| latest.report.synchronous_set_version.is_some());

        let following = PostgresState::Following { worker: state.primary.worker };
        let is_reporting = |latest: &&TimedReport| {
            latest.report.server == following
                && now.saturating_duration_since(latest.requested_at) < self.timing.scale(STANDBY_REPORT_TTL)
        };

        let standbys: Vec<ReplicaId> =
            self.reports.values().filter(is_reporting).map(|latest| latest.report.replica).collect();
        let is_disconnected =
            |replica: &&ReplicaId| primary.is_some_and(|latest| !latest.report.streaming.contains(replica));
        let disconnected = standbys.iter().filter(is_disconnected).count();

        (disconnected as u32, standbys.len() as u32)
    }
}

fn update_absent_since(absent: &mut BTreeMap<ReplicaId, Instant>, state: &ReplicationState, primary: &TimedReport) {
    let is_absent = |replica: &ReplicaId| *replica != state.primary && !primary.report.streaming.contains(replica);
    absent.retain(|replica, _| state.in_sync.contains(replica) && is_absent(replica));

    for replica in state.in_sync.iter().filter(|replica| is_absent(replica)) {
        absent.entry(*replica).or_insert(primary.requested_at);
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
#[path = "observations_tests.rs"]
mod tests;
