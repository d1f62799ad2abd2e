//! Tests of `next_step`. WAL positions are `(generation, LSN)` pairs. With 3 in-sync replicas, a
//! failover needs 2 that are fenced: detached from any primary, at the current generation.

use super::super::testing::{observed, replica, replica_set, report};
use super::*;
use crate::failover::failure_detector::PrimaryEvidence;
use crate::failover::observations::REPORT_TTL_MS;
use atoll_proto::internal::replication::{Incarnation, RestoreNonce};
use atoll_proto::{CatalogVersion, Generation};
use std::collections::BTreeSet;

/// Returns a group of 3 in-sync workers at generation 4. Worker 1 is the primary.
fn state(phase: GroupPhase) -> ReplicationState {
    let initial = ReplicationState::initial(replica(1), (1..=3).map(WorkerId).collect(), 3, CatalogVersion(5));
    let generation = Generation(4);
    ReplicationState {
        in_sync: replica_set(&[1, 2, 3]),
        synchronous_set: replica_set(&[1, 2, 3]),
        generation,
        phase,
        ..initial
    }
}

fn follower(worker: u64) -> MemberReport {
    report(worker, PostgresState::Following { worker: WorkerId(1) }, (4, 90))
}

/// Returns the report of a primary that has applied the current synchronous set. The standbys in
/// `streaming` are connected and caught up.
fn primary(streaming: &[u64]) -> MemberReport {
    let (streaming, version) = (replica_set(streaming), Some(CatalogVersion(5)));
    MemberReport {
        caught_up: streaming.clone(),
        streaming,
        synchronous_set_version: version,
        ..report(1, PostgresState::Primary, (4, 99))
    }
}

#[test]
fn failed_primary_is_fenced_only_with_a_fencing_quorum() {
    let steady = state(GroupPhase::Steady);
    let mut down = observed(&[follower(2), follower(3)]);
    down.evidence = PrimaryEvidence { unobserved_ms: 9_000, ..down.evidence };
    assert_eq!(next_step(&steady, &down), FailoverStep::Propose(ReplicationChange::Fence { preferred: None }));
    down.reports.remove(&WorkerId(3));
    assert_eq!(next_step(&steady, &down), FailoverStep::Wait);
    let two = ReplicationState { in_sync: replica_set(&[1, 2]), ..steady };
    assert_eq!(next_step(&two, &down), FailoverStep::Propose(ReplicationChange::Fence { preferred: None }));
    down.reports.insert(WorkerId(2), ReceivedReport { age_ms: 2_000, report: follower(2) });
    assert_eq!(next_step(&two, &down), FailoverStep::Wait);
}

#[test]
fn most_advanced_replica_of_fencing_quorum_is_promoted() {
    let fencing = state(GroupPhase::Fencing { preferred: Some(replica(2)) });
    let detached = |worker, position| report(worker, PostgresState::Detached, position);
    let promote = |worker| FailoverStep::Propose(ReplicationChange::Promote { candidate: replica(worker) });
    let step = |reports: &[MemberReport]| next_step(&fencing, &observed(reports));
    assert_eq!(step(&[detached(2, (3, 50))]), FailoverStep::Wait, "the fencing quorum is 2");
    assert_eq!(step(&[detached(2, (3, 50)), detached(3, (3, 51))]), promote(3));
    assert_eq!(step(&[detached(2, (3, 50)), detached(3, (2, 99))]), promote(2), "the generation outranks the LSN");
    assert_eq!(step(&[detached(1, (3, 50)), detached(2, (3, 50))]), promote(2), "the preferred candidate wins a tie");
    assert_eq!(step(&[detached(1, (3, 50)), detached(3, (3, 50))]), promote(1));
    let old_generation = MemberReport { generation: Generation(3), ..detached(3, (3, 51)) };
    let still_streaming =
        MemberReport { server: PostgresState::Following { worker: WorkerId(1) }, ..detached(3, (3, 51)) };
    let wiped =
        MemberReport { replica: ReplicaId { incarnation: Incarnation(2), ..replica(3) }, ..detached(3, (3, 51)) };
    let rewinding =
        MemberReport { server: PostgresState::Unusable { can_rewind: true }, position: None, ..detached(3, (3, 51)) };
    let restored = MemberReport { restored: true, ..detached(3, (3, 51)) };
    for not_fenced in [old_generation, still_streaming, wiped, rewinding, restored] {
        assert_eq!(step(&[detached(2, (3, 50)), not_fenced.clone()]), FailoverStep::Wait, "{not_fenced:?}");
    }
}

#[test]
fn candidate_is_activated_or_abandoned() {
    let promoting = state(GroupPhase::Promoting { candidate: replica(2) });
    let promoted = report(2, PostgresState::Primary, (4, 60));
    assert_eq!(next_step(&promoting, &observed(&[promoted])), FailoverStep::Propose(ReplicationChange::Activate));
    let unrecorded = report(2, PostgresState::Primary, (3, 59));
    assert_eq!(next_step(&promoting, &observed(std::slice::from_ref(&unrecorded))), FailoverStep::Wait);
    let refence = FailoverStep::Propose(ReplicationChange::Fence { preferred: None });
    let late = GroupObservations { phase_ms: PROMOTION_TIMEOUT_MS, ..observed(&[unrecorded]) };
    assert_eq!(next_step(&promoting, &late), refence);
    let unresponsive = GroupObservations { phase_ms: CANDIDATE_REPORT_TIMEOUT_MS, ..observed(&[]) };
    assert_eq!(next_step(&promoting, &unresponsive), refence);
    let crashed = report(2, PostgresState::Stopped { standby: true }, (3, 59));
    assert_eq!(next_step(&promoting, &observed(std::slice::from_ref(&crashed))), refence);
    let unaware = MemberReport { generation: Generation(3), ..crashed };
    assert_eq!(
        next_step(&promoting, &observed(&[unaware])),
        FailoverStep::Wait,
        "the candidate has not received the new state yet"
    );
}

#[test]
fn absent_standby_leaves_synchronous_set_before_in_sync_set() {
    let steady = state(GroupPhase::Steady);
    let third_absent = |primary_report: MemberReport| GroupObservations {
        absent_ms: BTreeMap::from([(replica(3), 1_500)]),
        ..observed(&[primary_report, follower(2)])
    };
    assert_eq!(
        next_step(&steady, &third_absent(primary(&[2, 3]))),
        FailoverStep::Wait,
        "the standby is streaming again"
    );
    let shrink = FailoverStep::Propose(ReplicationChange::SetSynchronousSet { replicas: replica_set(&[1, 2]) });
    assert_eq!(next_step(&steady, &third_absent(primary(&[2]))), shrink);
    let shrunk = ReplicationState { synchronous_set: replica_set(&[1, 2]), ..steady };
    let lagging = MemberReport { caught_up: BTreeSet::new(), ..primary(&[2]) };
    let other_version = MemberReport { synchronous_set_version: Some(CatalogVersion(4)), ..primary(&[2]) };
    assert_eq!(next_step(&shrunk, &third_absent(lagging)), FailoverStep::Wait);
    assert_eq!(next_step(&shrunk, &third_absent(other_version)), FailoverStep::Wait);
    let caught_up = replica_set(&[1, 2]);
    assert_eq!(
        next_step(&shrunk, &third_absent(primary(&[2]))),
        FailoverStep::Propose(ReplicationChange::SetInSync { in_sync: caught_up.clone(), caught_up })
    );
    let regrow = FailoverStep::Propose(ReplicationChange::SetSynchronousSet { replicas: replica_set(&[1, 2, 3]) });
    assert_eq!(next_step(&shrunk, &observed(&[primary(&[2, 3]), follower(2)])), regrow);
    let two = ReplicationState { in_sync: replica_set(&[1, 3]), synchronous_set: replica_set(&[1, 3]), ..shrunk };
    assert_eq!(
        next_step(&two, &third_absent(primary(&[]))),
        FailoverStep::Wait,
        "the set must not shrink below the write quorum"
    );
}

#[test]
fn caught_up_standby_joins_in_sync_set() {
    let two = ReplicationState {
        in_sync: replica_set(&[1, 2]),
        synchronous_set: replica_set(&[1, 2]),
        ..state(GroupPhase::Steady)
    };
    let (in_sync, caught_up) = (replica_set(&[1, 2, 3]), replica_set(&[1, 2, 3]));
    let joins = FailoverStep::Propose(ReplicationChange::SetInSync { in_sync, caught_up });
    assert_eq!(next_step(&two, &observed(&[primary(&[2, 3]), follower(3)])), joins);
    let lagging = MemberReport { caught_up: replica_set(&[2]), ..primary(&[2, 3]) };
    assert_eq!(next_step(&two, &observed(&[lagging, follower(3)])), FailoverStep::Wait);
    // The primary's report is not enough. The standby must itself report that it follows.
    let copying = MemberReport { server: PostgresState::Unusable { can_rewind: false }, position: None, ..follower(3) };
    let replaced = MemberReport { replica: ReplicaId { incarnation: Incarnation(2), ..replica(3) }, ..follower(3) };
    let stale = MemberReport { age_ms: 2_000, ..follower(3) };
    for member_report in [copying, replaced, stale] {
        assert_eq!(
            next_step(&two, &observed(&[primary(&[2, 3]), member_report.clone()])),
            FailoverStep::Wait,
            "{member_report:?}"
        );
    }
}

#[test]
fn unpromotable_standby_is_in_sync_only_while_writes_need_it() {
    let unpromotable = MemberReport { unpromotable: true, ..follower(3) };
    let all = observed(&[primary(&[2, 3]), follower(2), unpromotable.clone()]);
    assert_eq!(
        next_step(&state(GroupPhase::Steady), &all),
        FailoverStep::Propose(ReplicationChange::SetSynchronousSet { replicas: replica_set(&[1, 2]) })
    );
    let shrunk = ReplicationState { synchronous_set: replica_set(&[1, 2]), ..state(GroupPhase::Steady) };
    let leaves = ReplicationChange::SetInSync { in_sync: replica_set(&[1, 2]), caught_up: replica_set(&[1, 2, 3]) };
    assert_eq!(next_step(&shrunk, &all), FailoverStep::Propose(leaves));
    let without = ReplicationState { in_sync: replica_set(&[1, 2]), ..shrunk };
    assert_eq!(next_step(&without, &all), FailoverStep::Wait, "the standby must not rejoin");

    let only_standby = GroupObservations {
        absent_ms: BTreeMap::from([(replica(2), 1_500)]),
        ..observed(&[primary(&[3]), unpromotable])
    };
    let alone = ReplicationState { synchronous_set: replica_set(&[1]), ..without };
    assert_eq!(
        next_step(&alone, &only_standby),
        FailoverStep::Propose(ReplicationChange::SetInSync {
            in_sync: replica_set(&[1, 3]),
            caught_up: replica_set(&[1, 3])
        })
    );
}

#[test]
fn repair_is_allowed_if_others_form_a_fencing_quorum() {
    let steady = state(GroupPhase::Steady);
    let diverged = MemberReport { needs_repair: true, ..report(3, PostgresState::Detached, (3, 80)) };
    let all = [primary(&[2]), follower(2), diverged.clone()];
    assert_eq!(
        next_step(&steady, &observed(&all)),
        FailoverStep::Propose(ReplicationChange::AllowRepair { replica: Some(replica(3)) })
    );
    assert_eq!(next_step(&steady, &observed(&[primary(&[2]), diverged.clone()])), FailoverStep::Wait);
    let repairing = ReplicationState { repairing: Some(replica(3)), ..steady };
    assert_eq!(next_step(&repairing, &observed(&all)), FailoverStep::Wait);
    let done = observed(&[primary(&[2, 3]), follower(2), follower(3)]);
    assert_eq!(next_step(&repairing, &done), FailoverStep::Propose(ReplicationChange::AllowRepair { replica: None }));
    let new_incarnation =
        MemberReport { replica: ReplicaId { incarnation: Incarnation(2), ..replica(3) }, ..follower(3) };
    let replaced = observed(&[primary(&[2]), follower(2), new_incarnation]);
    assert_eq!(
        next_step(&repairing, &replaced),
        FailoverStep::Propose(ReplicationChange::AllowRepair { replica: None }),
        "the replica was replaced"
    );
}

#[test]
fn nonces_are_recorded_when_due_and_new() {
    let nonce = |count| RestoreNonce { incarnation: Incarnation(1), count, random: 9 };
    let (one, two) = (Some(nonce(1)), Some(nonce(2)));
    let recorded =
        ReplicationState { restore_nonces: BTreeMap::from([(WorkerId(1), nonce(1))]), ..state(GroupPhase::Steady) };
    let with_nonce = |nonce, report| MemberReport { restore_nonce: nonce, ..report };
    let observe = |first, third| observed(&[with_nonce(first, primary(&[2, 3])), follower(2), with_nonce(one, third)]);
    let due = |observations: GroupObservations| GroupObservations { nonces_due: true, ..observations };
    let records = |records: &[(u64, u64)]| {
        let nonces = records.iter().map(|(worker, count)| (WorkerId(*worker), nonce(*count))).collect();
        FailoverStep::Propose(ReplicationChange::RecordNonces { nonces })
    };
    assert_eq!(next_step(&recorded, &due(observe(two, follower(3)))), records(&[(1, 2), (3, 1)]));
    assert_eq!(next_step(&recorded, &observe(two, follower(3))), FailoverStep::Wait);
    assert_eq!(next_step(&recorded, &due(observe(one, follower(3)))), records(&[(3, 1)]));
    let wiped = MemberReport { replica: ReplicaId { incarnation: Incarnation(2), ..replica(3) }, ..follower(3) };
    let restored = MemberReport { restored: true, ..follower(3) };
    for member_report in [wiped, restored] {
        assert_eq!(
            next_step(&recorded, &due(observe(one, member_report.clone()))),
            FailoverStep::Wait,
            "{member_report:?}"
        );
    }
}

#[test]
fn restored_replica_counts_neither_as_primary_nor_for_quorum() {
    let steady = state(GroupPhase::Steady);
    let restored = |report| MemberReport { restored: true, ..report };
    let joins = observed(&[restored(primary(&[2, 3])), follower(2), follower(3)]);
    let two =
        ReplicationState { in_sync: replica_set(&[1, 2]), synchronous_set: replica_set(&[1, 2]), ..steady.clone() };
    assert_eq!(next_step(&two, &joins), FailoverStep::Wait, "a restored primary's report proves nothing");
    let mut down = observed(&[follower(2), restored(report(3, PostgresState::Detached, (4, 90)))]);
    down.evidence = PrimaryEvidence { unobserved_ms: 9_000, ..down.evidence };
    assert_eq!(next_step(&steady, &down), FailoverStep::Wait, "one replica is not a fencing quorum");
}

#[test]
fn switchover_waits_for_complete_wal_until_timeout() {
    let handing_over = state(GroupPhase::HandingOver { to: replica(2) });
    let fence = FailoverStep::Propose(ReplicationChange::Fence { preferred: Some(replica(2)) });
    let stopped = report(1, PostgresState::Detached, (4, 99));
    let standby_at = |lsn| report(2, PostgresState::Following { worker: WorkerId(1) }, (4, lsn));
    assert_eq!(next_step(&handing_over, &observed(&[primary(&[2]), standby_at(99)])), FailoverStep::Wait);
    assert_eq!(next_step(&handing_over, &observed(&[stopped.clone(), standby_at(98)])), FailoverStep::Wait);
    assert_eq!(next_step(&handing_over, &observed(&[stopped.clone(), standby_at(99)])), fence);
    let plain_fence = FailoverStep::Propose(ReplicationChange::Fence { preferred: None });
    let late = GroupObservations { phase_ms: HAND_OVER_TIMEOUT_MS, ..observed(&[stopped, standby_at(98)]) };
    assert_eq!(next_step(&handing_over, &late), plain_fence, "WAL that only the primary has may contain local writes");
    let mut sending = GroupObservations {
        phase_ms: HAND_OVER_TIMEOUT_MS,
        ..observed(&[MemberReport { age_ms: 2_000, ..primary(&[2]) }, standby_at(98)])
    };
    assert_eq!(
        next_step(&handing_over, &sending),
        FailoverStep::Wait,
        "the standbys would form a fencing quorum without the primary"
    );
    assert_eq!(
        next_step(&handing_over, &GroupObservations { phase_ms: SHUTDOWN_TIMEOUT_MS, ..sending.clone() }),
        plain_fence
    );
    sending.reports.entry(WorkerId(1)).and_modify(|observe| observe.age_ms = REPORT_TTL_MS);
    assert_eq!(next_step(&handing_over, &sending), plain_fence, "the primary's agent is unresponsive");
}

#[test]
fn detached_old_primary_with_more_wal_is_awaited() {
    let fencing = state(GroupPhase::Fencing { preferred: None });
    let detached = |worker, lsn| report(worker, PostgresState::Detached, (3, lsn));
    let with_old_primary = |lsn| {
        observed(&[MemberReport { generation: Generation(3), ..detached(1, lsn) }, detached(2, 80), detached(3, 70)])
    };
    let promote = FailoverStep::Propose(ReplicationChange::Promote { candidate: replica(2) });
    assert_eq!(next_step(&fencing, &with_old_primary(99)), FailoverStep::Wait);
    assert_eq!(next_step(&fencing, &with_old_primary(80)), promote);
    assert_eq!(
        next_step(&fencing, &GroupObservations { phase_ms: STRAGGLER_TIMEOUT_MS, ..with_old_primary(99) }),
        promote
    );
}

#[test]
fn damaged_standby_that_must_stay_in_sync_may_be_repaired() {
    let two = ReplicationState {
        in_sync: replica_set(&[1, 2]),
        synchronous_set: replica_set(&[1, 2]),
        ..state(GroupPhase::Steady)
    };
    let stopped = MemberReport { position: None, ..report(2, PostgresState::Stopped { standby: true }, (4, 0)) };
    assert_eq!(
        next_step(&two, &observed(&[primary(&[]), stopped.clone()])),
        FailoverStep::Wait,
        "the server may still start"
    );
    let damaged = observed(&[primary(&[]), MemberReport { needs_repair: true, ..stopped }]);
    assert_eq!(
        next_step(&two, &damaged),
        FailoverStep::Propose(ReplicationChange::AllowRepair { replica: Some(replica(2)) })
    );
}

#[test]
fn stopping_primary_hands_over_to_most_advanced_standby() {
    let steady = state(GroupPhase::Steady);
    let shutting_down = |report: MemberReport| MemberReport { shutting_down: true, ..report };
    let ahead = report(3, PostgresState::Following { worker: WorkerId(1) }, (4, 91));
    let to = |worker| FailoverStep::Propose(ReplicationChange::HandOver { to: replica(worker) });
    let step = |reports: &[MemberReport]| next_step(&steady, &observed(reports));
    assert_eq!(step(&[shutting_down(primary(&[2, 3])), follower(2), ahead.clone()]), to(3));
    assert_eq!(step(&[shutting_down(primary(&[2, 3])), follower(2), follower(3)]), to(2));
    assert_eq!(
        step(&[primary(&[2, 3]), shutting_down(follower(2)), ahead.clone()]),
        FailoverStep::Wait,
        "a standby shuts down without a switchover"
    );
    assert_eq!(step(&[shutting_down(primary(&[2, 3])), follower(2), shutting_down(ahead.clone())]), to(2));
    assert_eq!(step(&[shutting_down(primary(&[2])), ahead]), FailoverStep::Wait, "no standby both streams and reports");
}

#[test]
fn preferred_candidate_is_awaited_until_timeout() {
    let fencing = state(GroupPhase::Fencing { preferred: Some(replica(2)) });
    let detached = |worker| report(worker, PostgresState::Detached, (4, 99));
    let promote = |worker| FailoverStep::Propose(ReplicationChange::Promote { candidate: replica(worker) });
    let late = [detached(1), detached(3), follower(2)];
    assert_eq!(next_step(&fencing, &observed(&late)), FailoverStep::Wait);
    assert_eq!(
        next_step(&fencing, &GroupObservations { phase_ms: STRAGGLER_TIMEOUT_MS, ..observed(&late) }),
        promote(1)
    );
    assert_eq!(
        next_step(&fencing, &observed(&[detached(1), detached(3)])),
        promote(1),
        "the preferred candidate has sent no report"
    );
    assert_eq!(next_step(&fencing, &observed(&[detached(1), detached(2)])), promote(2));
}

#[test]
fn old_primary_is_ignored_if_standby_is_preferred_and_quorum_exists() {
    let fencing = state(GroupPhase::Fencing { preferred: Some(replica(2)) });
    let detached = |worker, lsn| report(worker, PostgresState::Detached, (4, lsn));
    let promote = |worker| FailoverStep::Propose(ReplicationChange::Promote { candidate: replica(worker) });
    let old_primary = detached(1, 99);
    assert_eq!(next_step(&fencing, &observed(&[old_primary.clone(), detached(2, 90), detached(3, 90)])), promote(2));
    assert_eq!(next_step(&fencing, &observed(&[old_primary.clone(), detached(2, 90), detached(3, 91)])), promote(3));
    let late = [old_primary.clone(), detached(2, 90), follower(3)];
    assert_eq!(
        next_step(&fencing, &observed(&late)),
        FailoverStep::Wait,
        "the standbys may still form a quorum without the old primary"
    );
    assert_eq!(
        next_step(&fencing, &GroupObservations { phase_ms: STRAGGLER_TIMEOUT_MS, ..observed(&late) }),
        promote(1),
        "the quorum needs the old primary"
    );
    let no_preference = state(GroupPhase::Fencing { preferred: None });
    assert_eq!(next_step(&no_preference, &observed(&[old_primary, detached(2, 90), detached(3, 90)])), promote(1));
}
