//! Tests of `apply_change`. An incarnation numbers the successive data directories of one worker.

#![allow(clippy::unwrap_used)]
use super::*;
use atoll_proto::internal::replication::{Incarnation, RestoreNonce};

fn replica(worker: u64, incarnation: u64) -> ReplicaId {
    ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(incarnation) }
}

fn replica_set(workers: &[u64]) -> BTreeSet<ReplicaId> {
    workers.iter().map(|worker| replica(*worker, 1)).collect()
}

/// Returns a group of 3 in-sync workers. Worker 1 is the primary.
fn state() -> ReplicationState {
    let initial = ReplicationState::initial(replica(1, 1), (1..=3).map(WorkerId).collect(), 3, CatalogVersion(1));
    ReplicationState { in_sync: replica_set(&[1, 2, 3]), synchronous_set: replica_set(&[1, 2, 3]), ..initial }
}

fn apply(state: &ReplicationState, change: ReplicationChange) -> Option<ReplicationState> {
    apply_change(state, state.changed_at, change, CatalogVersion(state.changed_at.0 + 1))
}

#[test]
fn fencing_and_write_quorums_always_intersect() {
    for in_sync in 1..=7_u64 {
        for write_quorum in 2..=4_u32 {
            let in_sync: Vec<u64> = (1..=in_sync).collect();
            let state = ReplicationState { write_quorum, in_sync: replica_set(&in_sync), ..state() };
            let fencing_quorum = state.fencing_quorum();
            assert!(fencing_quorum >= 1 && fencing_quorum <= in_sync.len());
            assert!(in_sync.len() < write_quorum as usize || fencing_quorum + write_quorum as usize > in_sync.len());
        }
    }
}

#[test]
fn change_decided_on_stale_state_is_rejected() {
    let state = state();
    let fence = ReplicationChange::Fence { preferred: None };
    assert!(apply_change(&state, CatalogVersion(0), fence.clone(), CatalogVersion(2)).is_none());
    let fenced = apply_change(&state, CatalogVersion(1), fence.clone(), CatalogVersion(2)).unwrap();
    assert_eq!((fenced.generation, fenced.changed_at), (Generation(2), CatalogVersion(2)));
    assert!(apply_change(&fenced, CatalogVersion(1), fence, CatalogVersion(3)).is_none());
}

#[test]
fn generation_has_exactly_one_candidate() {
    let fenced = apply(&state(), ReplicationChange::Fence { preferred: None }).unwrap();
    assert!(apply(&fenced, ReplicationChange::Activate).is_none());
    assert!(
        apply(&fenced, ReplicationChange::Promote { candidate: replica(2, 9) }).is_none(),
        "another incarnation is not in sync"
    );
    let promoting = apply(&fenced, ReplicationChange::Promote { candidate: replica(2, 1) }).unwrap();
    assert!(apply(&promoting, ReplicationChange::Promote { candidate: replica(3, 1) }).is_none());
    let active = apply(&promoting, ReplicationChange::Activate).unwrap();
    assert_eq!((active.primary, active.generation, active.phase), (replica(2, 1), Generation(2), GroupPhase::Steady));
    assert_eq!(active.in_sync, replica_set(&[1, 2, 3]), "a failover does not change the in-sync set");
}

#[test]
fn replica_in_synchronous_set_cannot_leave_in_sync_set() {
    let caught_up = replica_set(&[1, 2, 3]);
    let leave = ReplicationChange::SetInSync { in_sync: replica_set(&[1, 2]), caught_up: caught_up.clone() };
    assert!(apply(&state(), leave.clone()).is_none());
    let shrunk = apply(&state(), ReplicationChange::SetSynchronousSet { replicas: replica_set(&[1, 2]) }).unwrap();
    let removed = apply(&shrunk, leave).unwrap();
    assert_eq!((removed.in_sync.clone(), removed.fencing_quorum()), (replica_set(&[1, 2]), 1));
    let not_caught_up = ReplicationChange::SetInSync { in_sync: replica_set(&[1, 2]), caught_up: replica_set(&[1, 3]) };
    assert!(apply(&shrunk, not_caught_up).is_none(), "replica 2 may lack writes that replica 3 acknowledged");
    let fenced = apply(&shrunk, ReplicationChange::Fence { preferred: None }).unwrap();
    assert_eq!(fenced.synchronous_set, fenced.in_sync, "a new primary counts the whole in-sync set");
}

#[test]
fn growth_requires_catch_up_only_below_write_quorum() {
    let two = ReplicationState { in_sync: replica_set(&[1, 2]), synchronous_set: replica_set(&[1, 2]), ..state() };
    assert!(
        apply(&two, ReplicationChange::SetInSync { in_sync: replica_set(&[1, 2, 3]), caught_up: BTreeSet::new() })
            .is_some()
    );
    let alone = ReplicationState { in_sync: replica_set(&[1]), synchronous_set: replica_set(&[1]), ..state() };
    assert!(
        apply(&alone, ReplicationChange::SetInSync { in_sync: replica_set(&[1, 2]), caught_up: replica_set(&[1]) })
            .is_none()
    );
    assert!(
        apply(&alone, ReplicationChange::SetInSync { in_sync: replica_set(&[1, 2]), caught_up: replica_set(&[1, 2]) })
            .is_some()
    );
    let duplicate_worker = BTreeSet::from([replica(1, 1), replica(2, 1), replica(2, 2)]);
    assert!(
        apply(&two, ReplicationChange::SetInSync { in_sync: duplicate_worker, caught_up: replica_set(&[1, 2]) })
            .is_none(),
        "a worker has at most one replica"
    );
    let non_member = ReplicationChange::SetInSync { in_sync: replica_set(&[1, 2, 9]), caught_up: replica_set(&[1, 2]) };
    assert!(apply(&two, non_member).is_none());
}

#[test]
fn lost_replica_of_minimal_set_is_replaced_atomically() {
    let two = ReplicationState { in_sync: replica_set(&[1, 2]), synchronous_set: replica_set(&[1, 2]), ..state() };
    let shrunk = apply(&two, ReplicationChange::SetSynchronousSet { replicas: replica_set(&[1]) }).unwrap();
    let in_sync = BTreeSet::from([replica(1, 1), replica(2, 2)]);
    let replaced =
        apply(&shrunk, ReplicationChange::SetInSync { in_sync: in_sync.clone(), caught_up: in_sync.clone() }).unwrap();
    assert_eq!((replaced.synchronous_set, replaced.in_sync), (in_sync.clone(), in_sync));
}

#[test]
fn only_one_in_sync_replica_repairs_at_a_time() {
    let repairing = apply(&state(), ReplicationChange::AllowRepair { replica: Some(replica(2, 1)) }).unwrap();
    assert!(apply(&repairing, ReplicationChange::AllowRepair { replica: Some(replica(3, 1)) }).is_none());
    assert!(apply(&state(), ReplicationChange::AllowRepair { replica: None }).is_none());
    assert!(
        apply(&state(), ReplicationChange::AllowRepair { replica: Some(replica(1, 1)) }).is_none(),
        "the primary cannot be repaired"
    );
    assert_eq!(apply(&repairing, ReplicationChange::Fence { preferred: None }).unwrap().repairing, repairing.repairing);
    assert_eq!(apply(&repairing, ReplicationChange::AllowRepair { replica: None }).unwrap().repairing, None);
    let fenced = apply(&repairing, ReplicationChange::Fence { preferred: None }).unwrap();
    let promoting = apply(&fenced, ReplicationChange::Promote { candidate: replica(2, 1) }).unwrap();
    assert_eq!(
        apply(&promoting, ReplicationChange::Activate).unwrap().repairing,
        None,
        "the replica is now the primary"
    );
}

#[test]
fn accept_loss_promotes_the_survivor_alone() {
    let fenced = apply(&state(), ReplicationChange::Fence { preferred: None }).unwrap();
    let accepted = apply(&fenced, ReplicationChange::AcceptLoss { survivor: replica(3, 1) }).unwrap();
    assert_eq!((accepted.in_sync.clone(), accepted.generation), (replica_set(&[3]), Generation(3)));
    assert_eq!(accepted.phase, GroupPhase::Promoting { candidate: replica(3, 1) });
    assert!(apply(&fenced, ReplicationChange::AcceptLoss { survivor: replica(9, 1) }).is_none());
}

#[test]
fn newer_nonces_of_in_sync_replicas_are_recorded_while_steady() {
    let nonce = |incarnation, count| RestoreNonce { incarnation: Incarnation(incarnation), count, random: 10 - count };
    let nonces = |nonces: &[(u64, RestoreNonce)]| {
        nonces.iter().map(|(worker, nonce)| (WorkerId(*worker), *nonce)).collect::<Vec<_>>()
    };
    let record_nonces = |with_nonces: &ReplicationState, new: &[(u64, RestoreNonce)]| {
        apply(with_nonces, ReplicationChange::RecordNonces { nonces: nonces(new) })
    };
    let recorded = |state: &ReplicationState| {
        state.restore_nonces.iter().map(|(worker, nonce)| (worker.0, nonce.count)).collect::<Vec<_>>()
    };
    let with_nonces = record_nonces(&self::state(), &[(1, nonce(1, 2)), (3, nonce(2, 1))]).unwrap();
    assert_eq!(recorded(&with_nonces), [(1, 2)], "worker 3's nonce is of another incarnation");
    let late = record_nonces(&with_nonces, &[(1, nonce(1, 1)), (2, nonce(1, 0))]).unwrap();
    assert_eq!(recorded(&late), [(1, 2), (2, 0)]);
    assert!(record_nonces(&late, &[(1, nonce(1, 2))]).is_none(), "no nonce is newer");
    let fenced = apply(&late, ReplicationChange::Fence { preferred: None }).unwrap();
    assert!(record_nonces(&fenced, &[(1, nonce(1, 3))]).is_none());
    let accepted = apply(&fenced, ReplicationChange::AcceptLoss { survivor: replica(1, 1) }).unwrap();
    assert_eq!(accepted.recorded_nonce(replica(1, 1)), None, "the survivor is accepted even if restored");
}

#[test]
fn switchover_targets_in_sync_standby_and_leads_to_fencing() {
    assert!(apply(&state(), ReplicationChange::HandOver { to: replica(1, 1) }).is_none());
    assert!(apply(&state(), ReplicationChange::HandOver { to: replica(2, 2) }).is_none());
    let handing_over = apply(&state(), ReplicationChange::HandOver { to: replica(2, 1) }).unwrap();
    assert_eq!(handing_over.generation, Generation(1));
    assert!(apply(&handing_over, ReplicationChange::SetSynchronousSet { replicas: replica_set(&[1, 2]) }).is_none());
    assert!(apply(&handing_over, ReplicationChange::Fence { preferred: Some(replica(2, 1)) }).is_some());
}
