//! Tests of the steps that resize a group. Worker 1 is the primary.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::failover::testing::{observed, replica, replica_set, report};
use crate::failover::{FailoverStep, apply_change, next_step};
use atoll_proto::internal::replication::{GroupPhase, PostgresState};
use atoll_proto::{CatalogVersion, Generation};

/// Returns a complete group of the workers 1 to `replicas`.
fn group(replicas: u32) -> ReplicationState {
    let ids: Vec<u64> = (1..=u64::from(replicas)).collect();
    let initial = ReplicationState::initial(replica(1), workers(&ids), replicas, CatalogVersion(5));
    let in_sync = replica_set(&ids);

    ReplicationState { generation: Generation(4), synchronous_set: in_sync.clone(), in_sync, ..initial }
}

fn workers(ids: &[u64]) -> BTreeSet<WorkerId> {
    ids.iter().copied().map(WorkerId).collect()
}

fn apply(state: &ReplicationState, change: ReplicationChange) -> Option<ReplicationState> {
    apply_change(state, state.changed_at, change, CatalogVersion(state.changed_at.0 + 1))
}

fn request(state: &ReplicationState, replicas: u32, leaving: &[u64]) -> Option<ReplicationState> {
    apply(state, ReplicationChange::RequestSize { size: GroupSize { replicas, leaving: workers(leaving) } })
}

/// Returns the reports of a primary and of `standbys`, which have all applied `state` and caught up.
fn reports(state: &ReplicationState, standbys: &[u64]) -> Vec<MemberReport> {
    let primary = MemberReport {
        synchronous_set_version: Some(state.changed_at),
        streaming: replica_set(standbys),
        caught_up: replica_set(standbys),
        ..report(1, PostgresState::Primary, (4, 10))
    };
    let following = PostgresState::Following { worker: WorkerId(1) };
    let standbys = standbys.iter().map(|worker| report(*worker, following, (4, 10)));

    let all = [primary].into_iter().chain(standbys);
    all.map(|report| MemberReport { state_version: state.changed_at, ..report }).collect()
}

fn next_change(state: &ReplicationState, reports: &[MemberReport]) -> Option<ReplicationChange> {
    match next_step(state, &GroupObservations { phase_ms: HAND_OVER_DELAY_MS, ..observed(reports) }) {
        FailoverStep::Propose(change) => Some(change),
        FailoverStep::Wait => None,
    }
}

/// Applies the leader's changes until it waits or starts a switchover.
fn converge(mut state: ReplicationState, standbys: &[u64]) -> ReplicationState {
    while state.phase == GroupPhase::Steady
        && let Some(change) = next_change(&state, &reports(&state, standbys))
    {
        state = apply(&state, change).unwrap();
    }
    state
}

/// Returns a group of 1 that has grown to 3 in-sync replicas, and has asked PostgreSQL to wait for 2.
fn raising() -> ReplicationState {
    let state = ReplicationState { write_quorum: 1, synchronous_quorum: 1, ..group(3) };
    apply(&state, ReplicationChange::SetSynchronousQuorum { quorum: 2 }).unwrap()
}

#[test]
fn write_quorum_rises_only_once_all_replicas_are_in_sync() {
    let mut state = converge(request(&group(1), 3, &[]).unwrap(), &[]);
    assert!(state.has_vacancy());

    state.workers = workers(&[1, 2, 3]);
    let state = converge(state, &[2]);
    assert_eq!((state.in_sync.len(), state.synchronous_quorum), (2, 1));

    let state = converge(state, &[2, 3]);
    assert_eq!(state.write_quorum, 2);
    assert!(!state.is_resizing());
}

#[test]
fn write_quorum_rises_only_after_the_barrier_of_the_current_state() {
    let state = raising();
    assert_eq!(state.fencing_quorum(), 3, "earlier writes may be on the primary alone");

    let mut outdated = reports(&state, &[2, 3]);
    outdated[0].synchronous_set_version = Some(CatalogVersion(5));
    let mut lagging = reports(&state, &[2, 3]);
    lagging[0].caught_up.clear();

    assert_eq!(next_change(&state, &outdated), None);
    assert_eq!(next_change(&state, &lagging), None);
    assert_eq!(apply(&state, ReplicationChange::RaiseWriteQuorum { caught_up: replica_set(&[1, 9]) }), None);
}

#[test]
fn raise_is_abandoned_by_a_failover_or_if_it_blocks_commits() {
    let fenced = apply(&raising(), ReplicationChange::Fence { preferred: None }).unwrap();

    assert_eq!(fenced.synchronous_quorum, 1);
    assert_eq!(converge(raising(), &[]).synchronous_quorum, 1);
}

#[test]
fn group_shrinks_to_every_smaller_size() {
    for replicas in 1..5 {
        let size = plan_size(&group(5), replicas, BTreeSet::new(), |_| true);
        let requested = apply(&group(5), ReplicationChange::RequestSize { size }).unwrap();
        let state = converge(requested, &[2, 3, 4, 5]);

        assert_eq!(state, ReplicationState { changed_at: state.changed_at, ..group(replicas) });
    }
}

#[test]
fn leaving_standby_stays_while_writes_depend_on_it() {
    let mut state = request(&group(3), 2, &[3]).unwrap();
    state.in_sync = replica_set(&[1, 3]);
    state.synchronous_set = state.in_sync.clone();

    let waiting = converge(state, &[3]);
    assert_eq!(waiting.synchronous_set, replica_set(&[1, 3]));
    assert_eq!(apply(&waiting, ReplicationChange::RemoveWorker { worker: WorkerId(3) }), None);
    assert_eq!(converge(waiting, &[2, 3]).workers, workers(&[1, 2]));
}

#[test]
fn leaving_primary_hands_over_to_a_standby_that_stays() {
    let state = converge(request(&group(3), 1, &[1, 2]).unwrap(), &[2, 3]);

    assert_eq!((state.phase, state.write_quorum), (GroupPhase::HandingOver { to: replica(3) }, 2));
}

#[test]
fn request_has_no_effect_until_a_fencing_quorum_has_stored_it() {
    let state = request(&group(3), 5, &[]).unwrap();
    let mut reports = reports(&state, &[2, 3]);
    reports[1].state_version = CatalogVersion(5);
    assert_eq!(next_change(&state, &reports), Some(ReplicationChange::BeginResize));

    reports[2].state_version = CatalogVersion(5);
    assert_eq!(next_change(&state, &reports), None);
    assert!(!state.has_vacancy());
}

#[test]
fn request_that_does_not_fit_the_members_is_rejected() {
    assert_eq!(request(&group(3), 2, &[]), None);
    assert_eq!(request(&group(3), 2, &[3, 9]), None);
    assert_eq!(request(&group(3), 3, &[1, 2, 3]), None);
}

#[test]
fn default_choice_removes_a_standby_that_is_down_and_never_the_primary() {
    let leaving = |replicas, named: &[u64], down: u64| {
        plan_size(&group(3), replicas, workers(named), |worker| worker.0 != down).leaving
    };

    assert_eq!(leaving(2, &[], 2), workers(&[2]));
    assert_eq!(leaving(1, &[], 1), workers(&[2, 3]));
    assert_eq!(leaving(2, &[1], 2), workers(&[1]));
}
