//! Tests for switchovers and for accepting data loss. The write quorum is 2, and so is the fencing
//! quorum: the number of in-sync replicas that a failover needs.

use super::*;
use crate::failover::testing::{replica, replica_set, report};
use atoll_proto::internal::replication::{Incarnation, ReplayLag, WalPosition};
use atoll_proto::{CatalogVersion, Generation, Lsn};

/// Returns a group of 4 workers at generation 4. Workers 1 to 3 are in sync, and 1 is the primary.
fn state(phase: GroupPhase) -> ReplicationState {
    let initial = ReplicationState::initial(replica(1), (1..=4).map(WorkerId).collect(), 2, CatalogVersion(5));
    let generation = Generation(4);
    ReplicationState {
        in_sync: replica_set(&[1, 2, 3]),
        synchronous_set: replica_set(&[1, 2, 3]),
        generation,
        phase,
        ..initial
    }
}

fn status(worker: u64, server: PostgresState, lsn: u64) -> MemberStatus {
    MemberStatus { report: report(worker, server, (4, lsn)), lags: BTreeMap::new() }
}

fn follower(worker: u64) -> MemberStatus {
    status(worker, PostgresState::Following { worker: WorkerId(1) }, 90)
}

/// Returns the status of a primary whose standbys have these `(worker, bytes)` replay lags.
fn primary(lags: &[(u64, u64)]) -> MemberStatus {
    let mut primary = status(1, PostgresState::Primary, 99);
    primary.report.streaming = lags.iter().map(|(worker, _)| replica(*worker)).collect();
    primary.lags = lags
        .iter()
        .map(|(worker, bytes)| (WorkerId(*worker), ReplayLag { bytes: *bytes, ..ReplayLag::default() }))
        .collect();
    primary
}

fn statuses(members: &[MemberStatus]) -> MemberStatuses {
    members.iter().map(|member| (member.report.replica.worker, member.clone())).collect()
}

fn healthy() -> MemberStatuses {
    statuses(&[primary(&[(2, 300), (3, 200), (4, 0)]), follower(2), follower(3), follower(4)])
}

/// Plans with a status for every responsive agent.
fn plan_accept_loss(
    state: &ReplicationState,
    members: &MemberStatuses,
    survivor: WorkerId,
) -> Result<ReplicationChange, ManualRejection> {
    super::plan_accept_loss(state, members, &members.keys().copied().collect(), true, survivor)
}

fn hand_over_to(worker: u64) -> ReplicationChange {
    ReplicationChange::HandOver { to: replica(worker) }
}

#[test]
fn switchover_picks_requested_or_least_lagging_standby() {
    let steady = state(GroupPhase::Steady);
    assert_eq!(plan_switchover(&steady, &healthy(), Some(WorkerId(2))), Ok(hand_over_to(2)));
    assert_eq!(plan_switchover(&steady, &healthy(), None), Ok(hand_over_to(3)), "worker 4 is not in sync");
    let equal = statuses(&[primary(&[(2, 5), (3, 5)]), follower(2), follower(3)]);
    assert_eq!(plan_switchover(&steady, &equal, None), Ok(hand_over_to(2)));
}

#[test]
fn ineligible_switchover_target_is_rejected_with_reason() {
    let steady = state(GroupPhase::Steady);
    let to = |worker| plan_switchover(&steady, &healthy(), Some(WorkerId(worker)));
    assert_eq!(to(9), Err(ManualRejection::NotAMember(WorkerId(9))));
    assert_eq!(to(1), Err(ManualRejection::AlreadyPrimary(WorkerId(1))));
    assert_eq!(to(4), Err(ManualRejection::NotInSync(WorkerId(4))));
    let fencing = GroupPhase::Fencing { preferred: None };
    assert_eq!(plan_switchover(&state(fencing), &healthy(), None), Err(ManualRejection::FailoverInProgress(fencing)));
    let excessive = MAX_SWITCHOVER_LAG_BYTES + 1;
    let lagging = statuses(&[primary(&[(2, excessive), (3, MAX_SWITCHOVER_LAG_BYTES)]), follower(2), follower(3)]);
    assert_eq!(
        plan_switchover(&steady, &lagging, Some(WorkerId(2))),
        Err(ManualRejection::Lagging(WorkerId(2), excessive))
    );
    assert_eq!(plan_switchover(&steady, &lagging, Some(WorkerId(3))), Ok(hand_over_to(3)));
}

#[test]
fn standby_with_unknown_lag_is_not_a_switchover_target() {
    let steady = state(GroupPhase::Steady);
    let mut partial = primary(&[(2, 0), (3, 5)]);
    partial.lags.remove(&WorkerId(2));
    let members = statuses(&[partial, follower(2), follower(3)]);
    assert_eq!(plan_switchover(&steady, &members, Some(WorkerId(2))), Err(ManualRejection::LagUnknown(WorkerId(2))));
    assert_eq!(plan_switchover(&steady, &members, None), Ok(hand_over_to(3)));
}

#[test]
fn switchover_requires_both_sides_to_report_streaming() {
    let steady = state(GroupPhase::Steady);
    let to_two = |members: &[MemberStatus]| plan_switchover(&steady, &statuses(members), Some(WorkerId(2)));
    let not_following = Err(ManualRejection::NotFollowing(WorkerId(2)));
    let streaming_primary = primary(&[(2, 0)]);
    assert_eq!(to_two(&[streaming_primary.clone(), follower(2)]), Ok(hand_over_to(2)));
    assert_eq!(to_two(std::slice::from_ref(&streaming_primary)), not_following, "the target does not respond");
    assert_eq!(to_two(&[streaming_primary.clone(), status(2, PostgresState::Detached, 90)]), not_following);
    assert_eq!(to_two(&[primary(&[]), follower(2)]), not_following, "the primary does not list the target");
    let mut other = follower(2);
    other.report.replica.incarnation = Incarnation(2);
    assert_eq!(to_two(&[streaming_primary.clone(), other]), not_following, "the target is a new incarnation");
    assert_eq!(
        plan_switchover(&steady, &statuses(&[streaming_primary]), None),
        Err(ManualRejection::NoEligibleStandby)
    );
}

#[test]
fn switchover_is_rejected_if_primary_is_not_serving() {
    let steady = state(GroupPhase::Steady);
    let not_serving = Err(ManualRejection::PrimaryNotServing(WorkerId(1)));
    let others = [follower(2), follower(3)];
    assert_eq!(plan_switchover(&steady, &statuses(&others), None), not_serving);
    let mut old = primary(&[(2, 0)]);
    old.report.position = Some(WalPosition { generation: Generation(3), lsn: Lsn(99) });
    assert_eq!(plan_switchover(&steady, &statuses(&[old, follower(2)]), None), not_serving);
}

#[test]
fn loss_is_accepted_only_without_a_fencing_quorum() {
    let steady = state(GroupPhase::Steady);
    let accept = |members: &[MemberStatus]| plan_accept_loss(&steady, &self::statuses(members), WorkerId(2));
    let accepted = Ok(ReplicationChange::AcceptLoss { survivor: replica(2) });
    assert_eq!(accept(&[follower(2)]), accepted);
    assert_eq!(accept(&[follower(2), follower(4)]), accepted, "worker 4 is not in sync");
    assert_eq!(accept(&[follower(2), follower(3)]), Err(ManualRejection::QuorumAvailable));
    assert_eq!(accept(&[primary(&[]), follower(2)]), Err(ManualRejection::PrimaryAvailable(WorkerId(1))));
    assert_eq!(accept(&[]), Err(ManualRejection::SurvivorUnusable(WorkerId(2))));
    assert_eq!(
        accept(&[status(2, PostgresState::Unusable { can_rewind: true }, 1)]),
        Err(ManualRejection::SurvivorUnusable(WorkerId(2)))
    );
    assert_eq!(plan_accept_loss(&steady, &healthy(), WorkerId(9)), Err(ManualRejection::NotAMember(WorkerId(9))));
}

#[test]
fn fencing_quorum_does_not_prevent_accepting_loss_while_the_leader_starts_no_failover() {
    let pair = ReplicationState { in_sync: [1, 2].map(replica).into(), ..state(GroupPhase::Steady) };
    let members = statuses(&[follower(2)]);
    let accept =
        |is_verified| super::plan_accept_loss(&pair, &members, &[WorkerId(2)].into(), is_verified, WorkerId(2));

    assert_eq!(accept(true), Err(ManualRejection::QuorumAvailable));
    assert_eq!(accept(false), Ok(ReplicationChange::AcceptLoss { survivor: replica(2) }));
}

#[test]
fn primary_without_write_quorum_may_be_the_survivor() {
    let steady = state(GroupPhase::Steady);
    let accept = |members: &[MemberStatus]| plan_accept_loss(&steady, &self::statuses(members), WorkerId(1));
    let accepted = Ok(ReplicationChange::AcceptLoss { survivor: replica(1) });
    assert_eq!(accept(&[primary(&[])]), accepted);
    assert_eq!(
        accept(&[primary(&[]), follower(4)]),
        accepted,
        "worker 4 is not in sync yet, and cannot replace the primary"
    );
    assert_eq!(accept(&[primary(&[]), follower(2)]), Err(ManualRejection::QuorumAvailable));
    let mut diverged = status(2, PostgresState::Detached, 50);
    diverged.report.needs_repair = true;
    assert_eq!(
        accept(&[primary(&[]), diverged.clone()]),
        accepted,
        "the repair is blocked: the others do not form a fencing quorum"
    );
    assert_eq!(accept(&[primary(&[]), diverged, follower(3)]), Err(ManualRejection::QuorumAvailable));
}

#[test]
fn survivor_must_have_the_highest_position() {
    let steady = state(GroupPhase::Steady);
    let ahead = status(4, PostgresState::Detached, 91);
    let remaining = statuses(&[follower(2), ahead]);
    assert_eq!(
        plan_accept_loss(&steady, &remaining, WorkerId(2)),
        Err(ManualRejection::MoreAdvancedReplica(WorkerId(4)))
    );
    assert_eq!(
        plan_accept_loss(&steady, &remaining, WorkerId(4)),
        Ok(ReplicationChange::AcceptLoss { survivor: replica(4) })
    );
}

#[test]
fn restored_replica_counts_for_no_quorum_but_may_survive() {
    let steady = state(GroupPhase::Steady);
    let restored =
        |member: MemberStatus| MemberStatus { report: MemberReport { restored: true, ..member.report }, ..member };
    let remaining = |lsn| {
        statuses(&[
            restored(status(1, PostgresState::Detached, lsn)),
            restored(follower(2)),
            status(3, PostgresState::Detached, 89),
        ])
    };
    let accept = |lsn, worker| plan_accept_loss(&steady, &remaining(lsn), WorkerId(worker));
    assert_eq!(accept(80, 2), Ok(ReplicationChange::AcceptLoss { survivor: replica(2) }));
    assert_eq!(accept(99, 1), Ok(ReplicationChange::AcceptLoss { survivor: replica(1) }));
    assert_eq!(accept(99, 3), Err(ManualRejection::MoreAdvancedReplica(WorkerId(1))));
}

#[test]
fn fenced_old_primary_may_be_the_survivor() {
    let fencing = state(GroupPhase::Fencing { preferred: None });
    let remaining = statuses(&[status(1, PostgresState::Detached, 99)]);
    assert_eq!(
        plan_accept_loss(&fencing, &remaining, WorkerId(1)),
        Ok(ReplicationChange::AcceptLoss { survivor: replica(1) })
    );
}

#[test]
fn loss_is_rejected_while_in_sync_status_is_pending() {
    let (fencing, members) =
        (state(GroupPhase::Fencing { preferred: None }), statuses(&[status(2, PostgresState::Detached, 50)]));
    let with_agent =
        |other| super::plan_accept_loss(&fencing, &members, &[2, other].map(WorkerId).into(), true, WorkerId(2));
    assert_eq!(with_agent(3), Err(ManualRejection::StatusPending(WorkerId(3))));
    assert_eq!(
        with_agent(4),
        Ok(ReplicationChange::AcceptLoss { survivor: replica(2) }),
        "worker 4 is not in sync, so it acknowledged nothing"
    );
}

#[test]
fn only_an_unresponsive_write_quorum_with_the_primary_may_serve_behind_a_partition() {
    let may_serve = |responsive: &[u64]| {
        may_serve_behind_partition(&state(GroupPhase::Steady), &responsive.iter().copied().map(WorkerId).collect())
    };
    assert!(may_serve(&[3]) && may_serve(&[4]));
    assert!(!may_serve(&[1]), "the primary receives the new state");
    assert!(!may_serve(&[2, 3]), "worker 4 is not in sync, so it cannot renew the lease");
}
