//! The simulated leaders and catalog. Leaders run the real `next_step`, and the catalog runs the
//! real `apply_change`.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

use super::world::{FailoverBug, FailoverMessage, FailoverWorld};
use crate::failover::{
    DisconnectTracker, FailoverStep, GroupObservations, PrimaryEvidence, ReceivedReport, ReplicationChange,
    ReportedStatus, apply_change, next_step,
};
use atoll_proto::internal::replication::{
    FailoverTiming, GroupPhase, MemberReport, PostgresState, ReplicaId, ReplicationState,
};
use atoll_proto::{CatalogVersion, Generation, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The interval for recording restore nonces (which detect restored data directories), scaled down
/// for a run of about 30 seconds.
const NONCE_INTERVAL_MS: u64 = 1_000;

/// A coordinator that acts as the leader, possibly after it was deposed. Times are in simulated
/// milliseconds.
pub(super) struct SimulatedLeader {
    /// This leader's copy of the replication state. A deposed leader's may be far behind.
    pub(super) view: Rc<ReplicationState>,
    view_since: u64,
    nonces_since: u64,
    /// Each worker's latest report, and the time at which it arrived.
    reports: BTreeMap<WorkerId, (MemberReport, u64)>,
    /// The time since which the primary has not reported that it is serving.
    down_since: Option<u64>,
    /// The time since which liveness probes of the primary have failed.
    failing_since: Option<u64>,
    /// The time since which the primary has reported each in-sync replica as not streaming.
    absent_since: BTreeMap<ReplicaId, u64>,
    disconnects: DisconnectTracker,
    /// True for a deposed leader, which rarely refreshes its view.
    pub(super) is_stale: bool,
}

impl SimulatedLeader {
    pub(super) fn new(view: Rc<ReplicationState>, now: u64) -> Self {
        Self {
            view,
            view_since: now,
            nonces_since: now,
            reports: BTreeMap::new(),
            down_since: None,
            failing_since: None,
            absent_since: BTreeMap::new(),
            disconnects: DisconnectTracker::default(),
            is_stale: false,
        }
    }

    fn refresh_view(&mut self, state: &Rc<ReplicationState>, now: u64) {
        if self.view.changed_at > state.changed_at || self.view == *state {
            return;
        }

        if self.view.primary != state.primary {
            self.down_since = None;
            self.failing_since = None;
            self.absent_since.clear();
        }
        if self.view.restore_nonces != state.restore_nonces {
            self.nonces_since = now;
        }
        if self.view.changed_at != state.changed_at {
            self.view_since = now;
        }

        self.view = state.clone();
    }

    pub(super) fn receive_report(&mut self, report: MemberReport, now: u64) {
        if report.replica == self.view.primary && report.server == PostgresState::Primary {
            self.absent_since.retain(|replica, _| !report.streaming.contains(replica));
            for replica in self.view.in_sync.iter().filter(|replica| !report.streaming.contains(replica)) {
                self.absent_since.entry(*replica).or_insert(now);
            }
        }

        self.reports.insert(report.replica.worker, (report, now));
        self.reports.retain(|worker, _| self.view.workers.contains(worker));
    }

    /// Updates the timers of the primary's failure, and returns the evidence about its health.
    fn observe_primary(&mut self, now: u64, probe_succeeded: bool) -> PrimaryEvidence {
        let primary =
            self.reports.get(&self.view.primary.worker).filter(|(report, _)| report.replica == self.view.primary);
        let is_serving = primary.is_some_and(|(report, _)| {
            report.server == PostgresState::Primary
                && report.position.is_some_and(|position| position.generation == self.view.generation)
        });
        let observed_at = primary.map_or(self.view_since, |(_, received_at)| (*received_at).max(self.view_since));

        self.down_since = if is_serving { None } else { self.down_since.or(Some(now)) };
        self.failing_since = if probe_succeeded { None } else { self.failing_since.or(Some(now)) };

        let age = |since: Option<u64>| since.map_or(0, |since| now - since);
        let reported = primary.map(|(report, _)| {
            if !is_serving {
                ReportedStatus::Down { for_ms: age(self.down_since) }
            } else if report.disk_stalled {
                ReportedStatus::Stalled
            } else {
                ReportedStatus::Serving
            }
        });

        let standbys = self.reports.values().filter(|(report, _)| report.replica != self.view.primary);
        let connected = primary.map(|(report, _)| report.streaming.clone()).unwrap_or_default();
        let disconnected = standbys.clone().filter(|(report, _)| !connected.contains(&report.replica)).count();

        PrimaryEvidence {
            reported,
            unobserved_ms: now - observed_at,
            probe_failing_ms: age(self.failing_since),
            probe_refused_ms: 0,
            disconnected_standbys: disconnected as u32,
            reporting_standbys: standbys.count() as u32,
        }
    }

    fn observations(&mut self, now: u64, probe_succeeded: bool) -> GroupObservations {
        let evidence = self.observe_primary(now, probe_succeeded);

        let reports = self.reports.iter().map(|(worker, (report, received_at))| {
            let received = ReceivedReport { report: report.clone(), age_ms: now - received_at };
            (*worker, received)
        });
        let reports: BTreeMap<WorkerId, ReceivedReport> = reports.collect();

        self.disconnects.observe(&self.view, &reports, now);
        GroupObservations {
            reports,
            phase_ms: now - self.view_since,
            evidence,
            absent_ms: self.absent_since.iter().map(|(replica, since)| (*replica, now - since)).collect(),
            disconnected_ms: self.disconnects.disconnected_ms(),
            nonces_due: now - self.nonces_since >= NONCE_INTERVAL_MS,
            timing: FailoverTiming::DEFAULT,
        }
    }
}

impl FailoverWorld {
    /// Runs one round of a random leader: it observes, decides, and sends the state to some
    /// members.
    pub(super) fn step_leader(&mut self) {
        if self.is_catalog_held() {
            return;
        }

        let leader = self.random_below(self.leaders.len() as u64) as usize;
        let refreshes = !self.leaders[leader].is_stale || self.one_in(20);
        let now = self.now;
        let newest = self.states.last().unwrap().clone();
        if refreshes {
            self.leaders[leader].refresh_view(&newest, now);
        }

        let node = self.leader_node(leader);
        let primary = self.index_of(self.leaders[leader].view.primary.worker);
        let probe_succeeded =
            self.members[primary].is_serving(now) && self.is_linked(node, primary) && self.is_linked(primary, node);
        let mut observed = self.leaders[leader].observations(now, probe_succeeded);

        let view = self.leaders[leader].view.clone();
        if let FailoverStep::Propose(change) = self.decide(&view, &mut observed) {
            self.send(FailoverMessage::Proposal { decided_at: view.changed_at, change });
        }

        for index in 0..self.members.len() {
            if view.workers.contains(&self.members[index].replica.worker) && self.one_in(2) {
                // Any coordinator may send the state, so some updates are several versions old.
                let versions_behind = if self.one_in(8) { 1 + self.random_below(4) as usize } else { 0 };
                let stale_state = self.states[self.states.len().saturating_sub(1 + versions_behind)].clone();
                let state = if versions_behind > 0 { stale_state } else { view.clone() };
                let confirmed = state == newest;
                self.send(FailoverMessage::StateUpdate { from: node, to: index, state, confirmed });
            }
        }
    }

    /// Runs `next_step`, with its input or output distorted by the injected bug.
    fn decide(&mut self, view: &ReplicationState, observed: &mut GroupObservations) -> FailoverStep {
        let mut view = view.clone();
        match self.bug {
            Some(FailoverBug::FencingQuorumTooSmall) if matches!(view.phase, GroupPhase::Fencing { .. }) => {
                view.write_quorum += 1;
            }
            Some(FailoverBug::WipeKeepsReplicaId) | None => {}
            Some(FailoverBug::LeastAdvancedPromoted) => return self.promote_least_advanced(&view, observed),
            Some(FailoverBug::PreferredAlwaysPromoted) => {
                let step = next_step(&view, observed);
                return match (&step, view.phase) {
                    (
                        FailoverStep::Propose(ReplicationChange::Promote { .. }),
                        GroupPhase::Fencing { preferred: Some(candidate) },
                    ) => FailoverStep::Propose(ReplicationChange::Promote { candidate }),
                    _ => step,
                };
            }
            Some(FailoverBug::LeavesInSyncSetFirst) => return leave_in_sync_set_first(&view, observed),
            Some(FailoverBug::StaleReportsCounted) if matches!(view.phase, GroupPhase::Fencing { .. }) => {
                for received in observed.reports.values_mut() {
                    if received.report.position.is_some() && received.report.server != PostgresState::Primary {
                        received.report.generation = view.generation;
                        received.report.server = PostgresState::Detached;
                    }
                }
            }
            Some(_) => {}
        }

        next_step(&view, observed)
    }

    /// Waits for a fencing quorum as usual, but chooses its least advanced replica.
    fn promote_least_advanced(&self, view: &ReplicationState, observed: &GroupObservations) -> FailoverStep {
        let step = next_step(view, observed);
        let FailoverStep::Propose(ReplicationChange::Promote { .. }) = step else { return step };

        let fenced = observed.reports.values().map(|received| &received.report).filter(|report| {
            report.generation == view.generation
                && report.server == PostgresState::Detached
                && view.in_sync.contains(&report.replica)
        });
        let candidate = fenced.min_by_key(|report| report.position).unwrap().replica;
        FailoverStep::Propose(ReplicationChange::Promote { candidate })
    }

    /// Applies a proposal to the catalog, unless the catalog rejects it.
    pub(super) fn propose(&mut self, decided_at: CatalogVersion, change: ReplicationChange) {
        if self.is_catalog_held() {
            return;
        }

        let mut state = self.states.last().unwrap().clone();
        let decided_at = if self.bug == Some(FailoverBug::NoVersionCheck) { state.changed_at } else { decided_at };
        if let (Some(FailoverBug::LeavesInSyncSetFirst), ReplicationChange::SetInSync { in_sync, .. }) =
            (self.bug, &change)
        {
            // Bypass the catalog's check that the new set covers the synchronous set.
            Rc::make_mut(&mut state).synchronous_set = in_sync.clone();
        }

        self.catalog_version += 1;
        let version = CatalogVersion(self.catalog_version);
        let Some(mut next) = apply_change(&state, decided_at, change.clone(), version) else { return };
        let fences_all = matches!(change, ReplicationChange::FenceAll { .. });
        if fences_all && self.bug == Some(FailoverBug::ForgottenGenerationReused) {
            next.generation = Generation(state.generation.0 + 1);
        }

        if let ReplicationChange::SetSynchronousQuorum { quorum } = change {
            match self.bug {
                Some(FailoverBug::RaisesWriteQuorumFirst) => next.write_quorum = quorum,
                // The catalog keeps its quorum, and only the primary's setting changes.
                Some(FailoverBug::LowersSynchronousQuorumFirst) if quorum < state.write_quorum => {
                    let primary = self.index_of(state.primary.worker);
                    self.members[primary].synchronous_quorum = quorum;
                    return;
                }
                _ => {}
            }
        }

        self.count_change(&state, change);
        self.oracle.on_state_change(&state, &next, self.now, &self.members);
        self.copies.record(&next);
        self.states.push(Rc::new(next));
    }

    /// Counts a change that the catalog has applied to `state`.
    fn count_change(&mut self, state: &ReplicationState, change: ReplicationChange) {
        match change {
            ReplicationChange::Fence { preferred: Some(_) } if state.phase == GroupPhase::Steady => {
                self.stats.isolations += 1;
            }
            ReplicationChange::FenceAll { .. } => self.stats.unverified_fences += 1,
            ReplicationChange::HandOver { .. } => self.stats.hand_overs += 1,
            ReplicationChange::Activate => self.stats.failovers += 1,
            ReplicationChange::SetInSync { in_sync, .. } if in_sync.is_superset(&state.in_sync) => {
                self.stats.joins += 1;
            }
            ReplicationChange::SetInSync { .. } => self.stats.leaves += 1,
            ReplicationChange::RecordNonces { .. } => self.stats.nonce_records += 1,
            ReplicationChange::RaiseWriteQuorum { .. } => self.stats.raised_quorums += 1,
            ReplicationChange::SetSynchronousQuorum { quorum } => {
                self.stats.lowered_quorums += u64::from(quorum < state.write_quorum);
            }
            ReplicationChange::RemoveWorker { .. } => self.stats.removed_workers += 1,
            ReplicationChange::Fence { .. }
            | ReplicationChange::RequestSize { .. }
            | ReplicationChange::BeginResize
            | ReplicationChange::Promote { .. }
            | ReplicationChange::SetSynchronousSet { .. }
            | ReplicationChange::AllowRepair { .. }
            | ReplicationChange::AcceptLoss { .. } => {}
        }
    }
}

/// Removes an absent standby from the in-sync set at once, while PostgreSQL may still count it.
fn leave_in_sync_set_first(view: &ReplicationState, observed: &GroupObservations) -> FailoverStep {
    match next_step(view, observed) {
        FailoverStep::Propose(ReplicationChange::SetSynchronousSet { replicas })
            if replicas.len() >= view.write_quorum as usize =>
        {
            let caught_up: BTreeSet<ReplicaId> = replicas.clone();
            FailoverStep::Propose(ReplicationChange::SetInSync { in_sync: replicas, caught_up })
        }
        other => other,
    }
}
