//! The leader's failover state machine: decides the next change to a group's replication state.
//!
//! The decision depends only on the catalog's state and on observations that can be collected
//! again, so a new leader resumes in any phase. The leader sends no commands. Members receive the
//! state and act on it.
//!
//! A fence starts a new generation. A replica is fenced once it has persisted that generation and
//! runs detached (streaming from no primary), so that its WAL position is final. A fencing quorum
//! is N - W + 1 of the N in-sync replicas, for write quorum W.

use super::failure_detector::{SuspicionReason, detect_failure};
use super::in_sync::next_in_sync_change;
use super::isolated_primary;
use super::observations::{
    GroupObservations, ReceivedReport, count_fenceable, following_replicas, is_current_primary, is_fenceable,
    serving_primary_report,
};
use super::resize::next_resize_change;
use super::transition::ReplicationChange;
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{
    GroupPhase, MemberReport, PostgresState, ReplicaId, ReplicationState, RestoreNonce,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

// `FailoverTiming` scales all of these times.

/// Time limit for the `HandingOver` phase. The group is then fenced without a preferred candidate.
const HAND_OVER_TIMEOUT_MS: u64 = 2_000;
/// Replaces `HAND_OVER_TIMEOUT_MS` while the primary is still shutting down. It may be sending WAL
/// that no standby has, and the fencing quorum would form without it.
const SHUTDOWN_TIMEOUT_MS: u64 = 5_000;
/// Time limit, from the start of `Fencing`, for waiting on a better candidate although a fencing
/// quorum exists.
const STRAGGLER_TIMEOUT_MS: u64 = 3_000;
/// A candidate is abandoned after this long without a report.
const CANDIDATE_REPORT_TIMEOUT_MS: u64 = 1_500;
/// A candidate is abandoned if it has not become the primary after this long.
const PROMOTION_TIMEOUT_MS: u64 = 10_000;
/// A repair that writes depend on no longer waits for the replicas that have been absent for this long.
const REPAIR_WAIT_TIMEOUT_MS: u64 = 5_000;

/// The leader's next action for a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailoverStep {
    /// Propose this change to the catalog, conditional on the state's `changed_at`.
    Propose(ReplicationChange),
    /// Decide again after the next report or a short delay.
    Wait,
}

/// Returns the leader's next action for a group.
pub fn next_step(state: &ReplicationState, observed: &GroupObservations) -> FailoverStep {
    match state.phase {
        GroupPhase::Steady => steady_change(state, observed).map_or(FailoverStep::Wait, FailoverStep::Propose),
        GroupPhase::HandingOver { to } => handing_over_step(state, observed, to),
        GroupPhase::Fencing { preferred } => fencing_step(state, observed, preferred),
        GroupPhase::Promoting { candidate } => promoting_step(state, observed, candidate),
    }
}

/// Returns the most urgent change for a steady group: a failover, a switchover for a primary that
/// is shutting down, a step of a resize, a change of the in-sync set, a repair, or new restore nonces.
fn steady_change(state: &ReplicationState, observed: &GroupObservations) -> Option<ReplicationChange> {
    if let Some(reason) = detect_failure(&observed.evidence, observed.timing) {
        return fence_change(state, observed, reason);
    }
    if let Some(replacement) = isolated_primary::choose_replacement(state, observed) {
        return Some(ReplicationChange::Fence { preferred: Some(replacement) });
    }

    let report = serving_primary_report(state, observed)?;
    shutdown_hand_over(state, observed, report)
        .or_else(|| next_resize_change(state, observed, report))
        .or_else(|| in_sync_change(state, observed, report))
        .or_else(|| repair_change(state, observed, report))
        .or_else(|| nonce_change(state, observed))
}

/// Starts a failover from a suspected primary, if a fencing quorum is expected to form.
fn fence_change(
    state: &ReplicationState,
    observed: &GroupObservations,
    reason: SuspicionReason,
) -> Option<ReplicationChange> {
    // An unreachable or stalled primary is still running and has the longest WAL, so it could be
    // chosen again. Prefer a standby, which lets the standbys decide without it.
    let is_running = matches!(reason, SuspicionReason::Unreachable | SuspicionReason::Stalled);
    let preferred = if is_running { isolated_primary::most_advanced_follower(state, observed) } else { None };
    debug_assert_ne!(preferred, Some(state.primary), "a suspected primary is never preferred");

    // Fencing without a quorum would stop a primary that may be healthy, and could not replace
    // it. The primary counts towards the quorum unless the standbys have to decide without it.
    let excluded = preferred.map(|_| state.primary);
    let has_quorum = count_fenceable(state, observed, excluded) >= state.fencing_quorum();

    has_quorum.then_some(ReplicationChange::Fence { preferred })
}

fn in_sync_change(
    state: &ReplicationState,
    observed: &GroupObservations,
    primary: &MemberReport,
) -> Option<ReplicationChange> {
    let following = following_replicas(state, observed);
    let unwanted = unwanted_standbys(state, observed);

    next_in_sync_change(state, primary, &observed.absent_ms, &following, &unwanted, observed.timing)
}

/// Returns the standbys that are leaving the group, or report that they could not be fenced or promoted.
fn unwanted_standbys(state: &ReplicationState, observed: &GroupObservations) -> BTreeSet<ReplicaId> {
    let reports = observed.reports.values().map(|received| &received.report);
    let unpromotable = reports.clone().filter(|report| report.unpromotable).map(|report| report.replica);

    let known = reports.map(|report| report.replica).chain(state.in_sync.iter().copied());
    let leaving = known.filter(|replica| state.size.leaving.contains(&replica.worker));

    unpromotable.chain(leaving).filter(|replica| *replica != state.primary).collect()
}

/// Starts a switchover if the primary's agent is shutting down. The target is the most advanced
/// in-sync standby that is streaming and is not shutting down too.
fn shutdown_hand_over(
    state: &ReplicationState,
    observed: &GroupObservations,
    primary: &MemberReport,
) -> Option<ReplicationChange> {
    if !primary.shutting_down {
        return None;
    }

    let following = PostgresState::Following { worker: state.primary.worker };
    let eligible_position = |replica: &ReplicaId| {
        let ReceivedReport { report, age_ms } = observed.report_of(*replica)?;
        let is_streaming = report.server == following && primary.streaming.contains(replica);
        let is_eligible = is_streaming && !report.shutting_down && *age_ms < observed.report_ttl_ms();
        is_eligible.then_some((report.position?, *replica))
    };

    let eligible = state.in_sync.iter().filter_map(eligible_position);
    let (_, to) = eligible.max_by_key(|(position, replica)| (*position, Reverse(*replica)))?;
    Some(ReplicationChange::HandOver { to })
}

/// Grants or ends the permission for one in-sync standby to discard its data for a repair.
///
/// Permission requires that the other in-sync replicas can form a fencing quorum, or that the group
/// has long been unable to acknowledge writes. A standby that can leave the in-sync set does so
/// first, and then needs no permission.
fn repair_change(
    state: &ReplicationState,
    observed: &GroupObservations,
    primary: &MemberReport,
) -> Option<ReplicationChange> {
    if let Some(replica) = state.repairing {
        // A base backup, for example after a failed `pg_rewind`, gives the worker a new replica ID.
        let is_replaced =
            observed.reports.get(&replica.worker).is_some_and(|received| received.report.replica != replica);
        let has_ended = is_replaced || primary.streaming.contains(&replica);
        return has_ended.then_some(ReplicationChange::AllowRepair { replica: None });
    }

    let may_repair = |replica: &ReplicaId| {
        let received = observed.report_of(*replica);
        // `Stopped` qualifies because a server with damaged data does not start.
        let is_idle =
            |report: &MemberReport| matches!(report.server, PostgresState::Detached | PostgresState::Stopped { .. });
        let needs_repair = received.is_some_and(|ReceivedReport { report, .. }| report.needs_repair && is_idle(report));
        let allows_failover = count_fenceable(state, observed, Some(*replica)) >= state.fencing_quorum();
        needs_repair && (allows_failover || has_long_lacked_write_quorum(state, observed))
    };

    state.in_sync_standbys().find(may_repair).map(|replica| ReplicationChange::AllowRepair { replica: Some(replica) })
}

/// Returns true if fewer than a write quorum of the in-sync replicas have streamed recently.
fn has_long_lacked_write_quorum(state: &ReplicationState, observed: &GroupObservations) -> bool {
    let timeout_ms = observed.timing.scale_ms(REPAIR_WAIT_TIMEOUT_MS);
    let is_absent = |replica: &ReplicaId| observed.absent_ms.get(replica).is_some_and(|ms| *ms >= timeout_ms);

    let present_standbys = state.in_sync_standbys().filter(|replica| !is_absent(replica)).count();
    present_standbys + 1 < state.write_quorum as usize
}

/// Records the in-sync replicas' restore nonces, if that is due and any is newer than the
/// catalog's.
fn nonce_change(state: &ReplicationState, observed: &GroupObservations) -> Option<ReplicationChange> {
    let new_nonce = |replica: &ReplicaId| {
        let received = observed.report_of(*replica).filter(|received| !received.report.restored)?;
        let nonce = received.report.restore_nonce?;
        state.is_newer_nonce(*replica, nonce).then_some((replica.worker, nonce))
    };

    let nonces: Vec<(WorkerId, RestoreNonce)> = state.in_sync.iter().filter_map(new_nonce).collect();
    (observed.nonces_due && !nonces.is_empty()).then_some(ReplicationChange::RecordNonces { nonces })
}

/// Starts the fence once the switchover's target has all WAL, or once the time limit has elapsed.
fn handing_over_step(state: &ReplicationState, observed: &GroupObservations, to: ReplicaId) -> FailoverStep {
    if has_complete_wal(state, observed, to) {
        return FailoverStep::Propose(ReplicationChange::Fence { preferred: Some(to) });
    }

    // The target has not caught up. A preferred candidate would let the standbys decide alone, and a
    // switchover must not discard WAL that only the old primary has.
    if observed.phase_exceeds(hand_over_timeout_ms(state, observed)) {
        return FailoverStep::Propose(ReplicationChange::Fence { preferred: None });
    }

    FailoverStep::Wait
}

/// Returns the time limit for the `HandingOver` phase. The primary counts as stopping while its
/// agent responds and has not reported a detached standby. `report.age_ms` is ignored, because the
/// agent does not refresh its report during the shutdown.
fn hand_over_timeout_ms(state: &ReplicationState, observed: &GroupObservations) -> u64 {
    let is_stopping = |received: &ReceivedReport| {
        received.age_ms < observed.report_ttl_ms() && received.report.server != PostgresState::Detached
    };

    if observed.reports.get(&state.primary.worker).is_some_and(is_stopping) {
        SHUTDOWN_TIMEOUT_MS
    } else {
        HAND_OVER_TIMEOUT_MS
    }
}

/// Returns true if the old primary has restarted as a detached standby, so that its WAL is final,
/// and `to` has reached the end of that WAL.
fn has_complete_wal(state: &ReplicationState, observed: &GroupObservations, to: ReplicaId) -> bool {
    let position = |replica: ReplicaId| {
        let report = &observed.report_of(replica)?.report;
        Some((report.server, report.position?))
    };

    match (position(state.primary), position(to)) {
        (Some((PostgresState::Detached, wal_end)), Some((_, standby_position))) => standby_position >= wal_end,
        (Some(_) | None, Some(_) | None) => false,
    }
}

/// Promotes a candidate once a fencing quorum exists, unless a better one is about to report.
fn fencing_step(state: &ReplicationState, observed: &GroupObservations, preferred: Option<ReplicaId>) -> FailoverStep {
    let Some(candidate) = choose_candidate(state, observed, preferred) else { return FailoverStep::Wait };
    debug_assert!(state.in_sync.contains(&candidate), "only an in-sync replica is promoted");

    let should_wait = match preferred {
        // More reports may change the result in favor of the preferred candidate. The old primary,
        // for example, may only have been quicker to report.
        Some(preferred) => preferred != candidate && awaits_standbys(state, observed),
        None => awaits_old_primary(state, observed, candidate),
    };
    if should_wait {
        return FailoverStep::Wait;
    }

    FailoverStep::Propose(ReplicationChange::Promote { candidate })
}

/// Returns the fenced in-sync replica with the highest WAL position, or `None` until a fencing
/// quorum is fenced. A tie goes to `preferred`, then to the lowest ID.
///
/// Every fencing quorum includes a holder of each acknowledged `quorum` write, so any quorum is
/// safe. If `preferred` is a standby and the standbys form a quorum alone, the old primary is
/// ignored. WAL that only the old primary has is then discarded, and contains no acknowledged
/// `quorum` write.
fn choose_candidate(
    state: &ReplicationState,
    observed: &GroupObservations,
    preferred: Option<ReplicaId>,
) -> Option<ReplicaId> {
    let mut fenced = BTreeMap::new();
    // The age of a report is irrelevant: a fenced replica's position is final for this phase, and
    // no earlier fence used this generation.
    for ReceivedReport { report, age_ms: _ } in observed.reports.values() {
        let is_fenced = report.generation == state.generation && report.server == PostgresState::Detached;
        let is_counted = is_fenced && !report.restored && state.in_sync.contains(&report.replica);
        if is_counted && let Some(position) = report.position {
            fenced.insert(report.replica, position);
        }
    }

    let others = fenced.keys().filter(|replica| **replica != state.primary).count();
    if preferred.is_some_and(|preferred| preferred != state.primary) && others >= state.fencing_quorum() {
        fenced.remove(&state.primary);
    }
    if fenced.len() < state.fencing_quorum() {
        return None;
    }

    let best = *fenced.values().max()?;
    let mut tied = fenced.iter().filter(|(_, position)| **position == best).map(|(replica, _)| *replica);
    let preferred_if_best = preferred.filter(|preferred| fenced.get(preferred) == Some(&best));
    preferred_if_best.or_else(|| tied.next())
}

/// Returns true if an in-sync standby is expected to complete the fence but has not yet, and
/// `STRAGGLER_TIMEOUT_MS` has not elapsed.
fn awaits_standbys(state: &ReplicationState, observed: &GroupObservations) -> bool {
    let is_fenced = |received: &ReceivedReport| {
        received.report.generation == state.generation && received.report.server == PostgresState::Detached
    };
    let is_awaited = |replica: ReplicaId| {
        is_fenceable(observed, replica) && !observed.reports.get(&replica.worker).is_some_and(is_fenced)
    };

    !observed.phase_exceeds(STRAGGLER_TIMEOUT_MS) && state.in_sync_standbys().any(is_awaited)
}

/// Returns true if the old primary is already detached and ahead of `candidate`, and
/// `STRAGGLER_TIMEOUT_MS` has not elapsed. It is about to report the current generation, and
/// waiting for that preserves the WAL that only it has.
fn awaits_old_primary(state: &ReplicationState, observed: &GroupObservations, candidate: ReplicaId) -> bool {
    let position = observed.reports.get(&candidate.worker).and_then(|received| received.report.position);
    let is_ahead = |ReceivedReport { report, .. }: &ReceivedReport| {
        report.server == PostgresState::Detached && report.position > position
    };
    let may_count = state.in_sync.contains(&state.primary) && is_fenceable(observed, state.primary);

    !observed.phase_exceeds(STRAGGLER_TIMEOUT_MS)
        && may_count
        && observed.reports.get(&state.primary.worker).is_some_and(is_ahead)
}

/// Activates the candidate once it is the primary of this generation, or abandons it. A generation
/// never gets a second candidate, so abandoning one starts a new fence.
fn promoting_step(state: &ReplicationState, observed: &GroupObservations, candidate: ReplicaId) -> FailoverStep {
    let received = observed.report_of(candidate);
    if received.is_some_and(|received| is_current_primary(state, &received.report)) {
        return FailoverStep::Propose(ReplicationChange::Activate);
    }

    // A candidate with a full disk crashes repeatedly while its agent keeps reporting, so the
    // report timeout would not catch it. The survivor of an `AcceptLoss` may also be stopped
    // briefly, which only costs one more generation.
    let has_died = received.is_some_and(|ReceivedReport { report, .. }| {
        report.generation == state.generation && matches!(report.server, PostgresState::Stopped { .. })
    });
    let report_age_ms = received.map_or(observed.phase_ms, |received| received.age_ms.min(observed.phase_ms));
    let is_unresponsive = report_age_ms >= observed.timing.scale_ms(CANDIDATE_REPORT_TIMEOUT_MS);
    if has_died || is_unresponsive || observed.phase_exceeds(PROMOTION_TIMEOUT_MS) {
        return FailoverStep::Propose(ReplicationChange::Fence { preferred: None });
    }

    FailoverStep::Wait
}

#[cfg(test)]
#[path = "step_tests.rs"]
mod tests;
