//! Validates the changes that an operator can request: a switchover, and accepting data loss.
//!
//! The checks use the member statuses that one coordinator polled in the last few seconds. The
//! catalog then validates the change against the current state. A stale status can cause an
//! unnecessary failover, but no data loss beyond what the operator accepted.
//!
//! A failover needs a fencing quorum: N - W + 1 of the N in-sync replicas, for write quorum W. The
//! survivor is the replica that becomes the primary when an operator accepts data loss.

use super::observations::is_current_primary;
use super::transition::ReplicationChange;
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{
    GroupPhase, MemberReport, MemberStatus, PostgresState, ReplicaId, ReplicationState,
};
use std::collections::{BTreeMap, BTreeSet};

/// The largest replay lag that a switchover target may have. Writes are paused until that WAL is
/// replayed.
pub const MAX_SWITCHOVER_LAG_BYTES: u64 = 64 * 1024 * 1024;
/// Stands for a replay lag that the primary does not report. Sorts after every known lag.
const UNKNOWN_LAG_BYTES: u64 = u64::MAX;

/// The recent status of each member. Members that did not respond are absent.
pub type MemberStatuses = BTreeMap<WorkerId, MemberStatus>;

/// The reason why an operator's request is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManualRejection {
    /// A failover or switchover is already in this phase.
    FailoverInProgress(GroupPhase),
    /// The worker does not belong to the group.
    NotAMember(WorkerId),
    AlreadyPrimary(WorkerId),
    /// The switchover target is not in the in-sync set, so it may lack acknowledged writes.
    NotInSync(WorkerId),
    /// The target and the primary do not both report that the target is streaming.
    NotFollowing(WorkerId),
    /// The target has this many bytes of WAL to replay, more than [`MAX_SWITCHOVER_LAG_BYTES`].
    Lagging(WorkerId, u64),
    /// The target is streaming, but the primary does not report its replay lag.
    LagUnknown(WorkerId),
    /// No in-sync standby is streaming from the primary.
    NoEligibleStandby,
    /// The primary does not report that it is serving. If it has failed, the leader replaces it
    /// automatically.
    PrimaryNotServing(WorkerId),
    /// This primary is available and has every acknowledged `quorum` write, so no other worker may
    /// be the survivor.
    PrimaryAvailable(WorkerId),
    /// Enough in-sync replicas are available for the group to recover without loss.
    QuorumAvailable,
    /// The survivor does not respond, or its data directory is incomplete.
    SurvivorUnusable(WorkerId),
    /// This in-sync worker's agent responds, but has no status yet because its server is starting
    /// or replaying WAL.
    StatusPending(WorkerId),
    /// This worker has a higher WAL position than the requested survivor.
    MoreAdvancedReplica(WorkerId),
}

/// Returns the change that starts a switchover to `to`. If `to` is `None`, the target is the
/// in-sync standby with the least replay lag.
///
/// # Errors
///
/// Fails unless the group is steady, the primary is serving, and the target is an in-sync standby
/// that streams with a lag of at most [`MAX_SWITCHOVER_LAG_BYTES`].
pub fn plan_switchover(
    state: &ReplicationState,
    statuses: &MemberStatuses,
    to: Option<WorkerId>,
) -> Result<ReplicationChange, ManualRejection> {
    match state.phase {
        GroupPhase::Steady => {}
        phase @ (GroupPhase::HandingOver { .. } | GroupPhase::Fencing { .. } | GroupPhase::Promoting { .. }) => {
            return Err(ManualRejection::FailoverInProgress(phase));
        }
    }
    match to {
        Some(to) if !state.workers.contains(&to) => return Err(ManualRejection::NotAMember(to)),
        Some(to) if to == state.primary.worker => return Err(ManualRejection::AlreadyPrimary(to)),
        Some(_) | None => {}
    }

    let not_serving = ManualRejection::PrimaryNotServing(state.primary.worker);
    let primary = statuses
        .get(&state.primary.worker)
        .filter(|status| is_serving_primary(state, &status.report))
        .ok_or(not_serving)?;

    let lag_bytes = |replica: &ReplicaId| {
        let report = &statuses.get(&replica.worker)?.report;
        let both_agree = report.server == PostgresState::Following { worker: state.primary.worker }
            && report.replica == *replica
            && primary.report.streaming.contains(replica);
        both_agree.then(|| primary.lags.get(&replica.worker).map_or(UNKNOWN_LAG_BYTES, |lag| lag.bytes))
    };
    let (replica, bytes) = match to {
        Some(to) => {
            let standby =
                state.in_sync.iter().find(|replica| replica.worker == to).ok_or(ManualRejection::NotInSync(to))?;
            let bytes = lag_bytes(standby).ok_or(ManualRejection::NotFollowing(to))?;
            (*standby, bytes)
        }
        None => {
            let eligible = state.in_sync_standbys().filter_map(|replica| Some((replica, lag_bytes(&replica)?)));
            eligible.min_by_key(|(replica, bytes)| (*bytes, *replica)).ok_or(ManualRejection::NoEligibleStandby)?
        }
    };
    debug_assert!(state.in_sync_standbys().any(|standby| standby == replica), "the target is an in-sync standby");

    match bytes {
        0..=MAX_SWITCHOVER_LAG_BYTES => Ok(ReplicationChange::HandOver { to: replica }),
        UNKNOWN_LAG_BYTES => Err(ManualRejection::LagUnknown(replica.worker)),
        _ => Err(ManualRejection::Lagging(replica.worker, bytes)),
    }
}

/// Returns the change that continues with only `survivor`'s data, which may lack acknowledged
/// writes.
///
/// This is for a group that has no primary and no fencing quorum, or a primary and no write quorum.
/// `responsive_agents` includes the agents that have no status for their server yet.
/// `is_verified` is false while the leader waits for more members to confirm its catalog, and therefore
/// starts no failover.
///
/// # Errors
///
/// Fails if the group can recover without loss, if that cannot be determined yet, or if `survivor`
/// is not the best available replica.
pub fn plan_accept_loss(
    state: &ReplicationState,
    statuses: &MemberStatuses,
    responsive_agents: &BTreeSet<WorkerId>,
    is_verified: bool,
    survivor: WorkerId,
) -> Result<ReplicationChange, ManualRejection> {
    if !state.workers.contains(&survivor) {
        return Err(ManualRejection::NotAMember(survivor));
    }

    let usable = statuses.values().map(|status| &status.report).filter(|report| is_usable(report));
    let usable: BTreeMap<ReplicaId, &MemberReport> = usable.map(|report| (report.replica, report)).collect();
    let is_available = |replica: &ReplicaId| usable.get(replica).is_some_and(|report| !report.restored);

    let has_primary = state.phase == GroupPhase::Steady && is_available(&state.primary);
    if has_primary && survivor != state.primary.worker {
        return Err(ManualRejection::PrimaryAvailable(state.primary.worker));
    }

    // With a primary, the group needs a write quorum to make progress: the missing replicas may be
    // lost permanently while still in the in-sync set. Without one, it needs a fencing quorum.
    let quorum = if has_primary || !is_verified { state.write_quorum as usize } else { state.fencing_quorum() };
    let available: Vec<&ReplicaId> = state.in_sync.iter().filter(|replica| is_available(replica)).collect();
    // A replica that needs repair acknowledges nothing, and may not start the repair unless the
    // others form a fencing quorum.
    let is_repair_blocked =
        |replica: &ReplicaId| usable[replica].needs_repair && available.len() <= state.fencing_quorum();
    let usable_count = available.iter().filter(|replica| !(has_primary && is_repair_blocked(replica))).count();
    // While a group resizes, only its primary can verify the catalog.
    let awaits_lost_primary = !is_verified && !has_primary && state.is_resizing();
    if usable_count >= quorum && !awaits_lost_primary {
        return Err(ManualRejection::QuorumAvailable);
    }

    // A replica that has not reported yet may hold every acknowledged write.
    let is_status_pending = |worker: &WorkerId| responsive_agents.contains(worker) && !statuses.contains_key(worker);
    let pending = state.in_sync.iter().map(|replica| replica.worker).find(is_status_pending);
    if !has_primary && let Some(worker) = pending {
        return Err(ManualRejection::StatusPending(worker));
    }

    let survivor_entry = usable.iter().find(|(replica, _)| replica.worker == survivor);
    let (replica, report) = survivor_entry.ok_or(ManualRejection::SurvivorUnusable(survivor))?;

    // Restored replicas are compared too. They have lost WAL, but may still have more than any
    // other.
    let ahead = usable.iter().filter(|(_, other)| other.position > report.position);
    if let Some((best, _)) = ahead.max_by_key(|(_, other)| other.position) {
        return Err(ManualRejection::MoreAdvancedReplica(best.worker));
    }

    Ok(ReplicationChange::AcceptLoss { survivor: *replica })
}

/// Returns true if the primary and enough standbys for a write quorum are all unresponsive.
///
/// If they are partitioned and not lost, the standbys renew the primary's lease, and a coordinator on
/// their side keeps acknowledging writes. Accepting a loss would then create a second primary.
pub fn may_serve_behind_partition(state: &ReplicationState, responsive_agents: &BTreeSet<WorkerId>) -> bool {
    let is_unresponsive = |replica: &ReplicaId| !responsive_agents.contains(&replica.worker);
    let unresponsive_standbys = state.in_sync_standbys().filter(is_unresponsive).count();
    is_unresponsive(&state.primary) && unresponsive_standbys + 1 >= state.write_quorum as usize
}

/// Returns true if `report` comes from the group's primary and shows it serving at the current
/// generation.
pub fn is_serving_primary(state: &ReplicationState, report: &MemberReport) -> bool {
    report.replica == state.primary && is_current_primary(state, report)
}

fn is_usable(report: &MemberReport) -> bool {
    match report.server {
        PostgresState::Stopped { .. }
        | PostgresState::Detached
        | PostgresState::Following { .. }
        | PostgresState::Primary => true,
        PostgresState::Unusable { .. } => false,
    }
}

#[cfg(test)]
#[path = "manual_tests.rs"]
mod tests;
