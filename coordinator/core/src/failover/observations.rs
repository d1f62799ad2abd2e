//! The leader's observations of a group, and the predicates on its members' reports.

use super::failure_detector::PrimaryEvidence;
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{FailoverTiming, MemberReport, PostgresState, ReplicaId, ReplicationState};
use std::collections::{BTreeMap, BTreeSet};

/// A report counts as fresh for this long. [`FailoverTiming`] scales it.
pub(super) const REPORT_TTL_MS: u64 = 2_000;

/// A member's report and its age at the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceivedReport {
    pub report: MemberReport,
    /// The time since the leader obtained the report. This excludes `report.age_ms`, the age that
    /// it had when it was sent.
    pub age_ms: u64,
}

/// The leader's in-memory observations of one group. The input of [`next_step`](super::next_step).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupObservations {
    /// The latest report of each worker.
    pub reports: BTreeMap<WorkerId, ReceivedReport>,
    /// The time since this leader first observed the current version of the replication state.
    pub phase_ms: u64,
    pub evidence: PrimaryEvidence,
    /// The time for which each in-sync standby has not been streaming, according to the primary.
    pub absent_ms: BTreeMap<ReplicaId, u64>,
    /// The time for which each standby has been disconnected, according to its own reports. Covers
    /// only standbys that were connected at the current generation and have reported ever since.
    pub disconnected_ms: BTreeMap<ReplicaId, u64>,
    /// True if the interval for recording restore nonces, which detect restored data directories,
    /// has elapsed.
    pub nonces_due: bool,
    pub timing: FailoverTiming,
}

impl GroupObservations {
    /// Returns true if the phase has lasted for `default_ms`, scaled by the timing.
    pub(super) fn phase_exceeds(&self, default_ms: u64) -> bool {
        self.phase_ms >= self.timing.scale_ms(default_ms)
    }

    pub(super) fn report_ttl_ms(&self) -> u64 {
        self.timing.scale_ms(REPORT_TTL_MS)
    }

    /// Returns the latest report of the replica's worker, unless it is about another data directory.
    pub(super) fn report_of(&self, replica: ReplicaId) -> Option<&ReceivedReport> {
        self.reports.get(&replica.worker).filter(|received| received.report.replica == replica)
    }
}

/// Returns the primary's report if it arrived recently and shows it serving at the current
/// generation.
pub(super) fn serving_primary_report<'a>(
    state: &ReplicationState,
    observed: &'a GroupObservations,
) -> Option<&'a MemberReport> {
    let ReceivedReport { report, age_ms } = observed.reports.get(&state.primary.worker)?;
    let is_serving =
        *age_ms < observed.report_ttl_ms() && report.replica == state.primary && is_current_primary(state, report);
    is_serving.then_some(report)
}

/// Returns true if the report shows a primary whose WAL contains the current generation, and whose
/// data was not restored from a snapshot.
pub(super) fn is_current_primary(state: &ReplicationState, report: &MemberReport) -> bool {
    let at_generation = report.position.is_some_and(|position| position.generation == state.generation);
    report.server == PostgresState::Primary && at_generation && !report.restored
}

/// Returns the replicas with a fresh report of following the primary.
pub(super) fn following_replicas(state: &ReplicationState, observed: &GroupObservations) -> BTreeSet<ReplicaId> {
    let followers = observed.reports.values().filter(|received| is_following(state, received, observed.timing));
    followers.map(|received| received.report.replica).collect()
}

/// Returns true if the report is fresh and shows the member following the primary.
fn is_following(state: &ReplicationState, received: &ReceivedReport, timing: FailoverTiming) -> bool {
    received.report.server == PostgresState::Following { worker: state.primary.worker } && is_fresh(received, timing)
}

/// Like `is_following`, but the member must also have persisted the current generation.
pub(super) fn follows_at_generation(
    state: &ReplicationState,
    received: &ReceivedReport,
    timing: FailoverTiming,
) -> bool {
    is_following(state, received, timing) && received.report.generation == state.generation
}

/// Returns true if the report describes a recent observation. Both ages count, because an agent
/// whose server hangs keeps resending its last report.
pub(super) fn is_fresh(ReceivedReport { report, age_ms }: &ReceivedReport, timing: FailoverTiming) -> bool {
    age_ms.saturating_add(report.age_ms) < timing.scale_ms(REPORT_TTL_MS)
}

/// Returns true if the report is fresh and shows a working disk, and data that is complete and was not
/// restored from a snapshot.
pub(super) fn can_complete_fence(received: &ReceivedReport, timing: FailoverTiming) -> bool {
    let report = &received.report;
    let is_usable = !matches!(report.server, PostgresState::Unusable { .. });
    is_usable && !report.disk_stalled && !report.restored && is_fresh(received, timing)
}

/// Counts the in-sync replicas, other than `excluded`, that are expected to complete a fence.
pub(super) fn count_fenceable(
    state: &ReplicationState,
    observed: &GroupObservations,
    excluded: Option<ReplicaId>,
) -> usize {
    state.in_sync.iter().filter(|replica| Some(**replica) != excluded && is_fenceable(observed, **replica)).count()
}

/// Returns true if the replica has a report that satisfies [`can_complete_fence`].
pub(super) fn is_fenceable(observed: &GroupObservations, replica: ReplicaId) -> bool {
    observed.report_of(replica).is_some_and(|received| can_complete_fence(received, observed.timing))
}
