use super::*;
use crate::internal::replication::replica::{Incarnation, RestoreNonce};
use crate::internal::replication::restore_nonce::LocalNonces;
use crate::{CatalogVersion, Generation, Lsn};

fn replica(worker: u64) -> ReplicaId {
    ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) }
}

/// Returns a group at generation 4 with workers 1 to 3 in sync. Worker 1 is the primary.
fn steady() -> ReplicationState {
    let in_sync: BTreeSet<ReplicaId> = (1..=3).map(replica).collect();
    let initial = ReplicationState::initial(replica(1), (1..=3).map(WorkerId).collect(), 2, CatalogVersion(5));
    ReplicationState { in_sync: in_sync.clone(), synchronous_set: in_sync, generation: Generation(4), ..initial }
}

fn in_phase(phase: GroupPhase) -> ReplicationState {
    ReplicationState { phase, ..steady() }
}

/// Returns the state of a healthy member whose WAL ends in `generation`.
fn local_state(worker: u64, server: PostgresState, generation: u64) -> LocalState {
    let position = Some(WalPosition { generation: Generation(generation), lsn: Lsn(9) });
    let synchronous_set = Some(steady().synchronous_set);
    let replica = replica(worker);
    LocalState {
        replica,
        server,
        position,
        synchronous_set,
        synchronous_quorum: 2,
        wal_compatibility: WalCompatibility::Compatible,
        restored: false,
        damaged: false,
        lease_expired: false,
        has_leader_contact: true,
    }
}

#[test]
fn primary_serves_only_at_its_generation_and_within_its_lease() {
    let serving = local_state(1, PostgresState::Primary, 4);
    assert_eq!(next_action(&steady(), &serving), MemberAction::Nothing);
    assert_eq!(next_action(&steady(), &LocalState { lease_expired: true, ..serving.clone() }), MemberAction::Stop);
    assert_eq!(next_action(&steady(), &local_state(1, PostgresState::Primary, 3)), MemberAction::Stop);
    let replicas = steady().synchronous_set;
    assert_eq!(
        next_action(&steady(), &LocalState { synchronous_set: None, ..serving }),
        MemberAction::ApplySynchronousSet { replicas }
    );
    let stopped = local_state(1, PostgresState::Stopped { standby: false }, 4);
    assert_eq!(next_action(&steady(), &stopped), MemberAction::StartPrimary);
    assert_eq!(next_action(&steady(), &LocalState { lease_expired: true, ..stopped }), MemberAction::Nothing);
}

#[test]
fn standby_does_not_start_following_without_leader_contact() {
    let without_contact = |server| LocalState { has_leader_contact: false, ..local_state(2, server, 4) };
    assert_eq!(
        next_action(&steady(), &without_contact(PostgresState::Stopped { standby: true })),
        MemberAction::StartDetached
    );
    assert_eq!(next_action(&steady(), &without_contact(PostgresState::Detached)), MemberAction::Nothing);
    assert_eq!(
        next_action(&steady(), &LocalState { restored: true, ..without_contact(PostgresState::Detached) }),
        MemberAction::Nothing
    );
    assert_eq!(
        next_action(&steady(), &without_contact(PostgresState::Following { worker: WorkerId(1) })),
        MemberAction::Nothing,
        "an existing stream continues"
    );
    assert_eq!(
        next_action(&steady(), &without_contact(PostgresState::Unusable { can_rewind: true })),
        MemberAction::Nothing,
        "a rewound replica would start following"
    );
    let action = next_action(&steady(), &without_contact(PostgresState::Unusable { can_rewind: false }));
    assert_eq!(action, MemberAction::BaseBackup { from: replica(1) }, "a base backup gets a new replica ID");
}

#[test]
fn fenced_member_neither_serves_nor_streams() {
    let standby = PostgresState::Following { worker: WorkerId(1) };
    for phase in [GroupPhase::Fencing { preferred: None }, GroupPhase::Promoting { candidate: replica(3) }] {
        let state = in_phase(phase);
        assert_eq!(next_action(&state, &local_state(1, PostgresState::Primary, 3)), MemberAction::Stop);
        assert_eq!(next_action(&state, &local_state(1, PostgresState::Primary, 4)), MemberAction::Stop);
        assert_eq!(next_action(&state, &local_state(2, standby, 3)), MemberAction::Detach);
        assert_eq!(
            next_action(&state, &local_state(2, PostgresState::Stopped { standby: false }, 3)),
            MemberAction::StartDetached
        );
        assert_eq!(next_action(&state, &local_state(2, PostgresState::Detached, 3)), MemberAction::Nothing);
        assert_eq!(
            next_action(&state, &local_state(2, PostgresState::Unusable { can_rewind: true }, 3)),
            MemberAction::Nothing
        );
    }
    let switchover = in_phase(GroupPhase::HandingOver { to: replica(2) });
    assert_eq!(next_action(&switchover, &local_state(1, PostgresState::Primary, 4)), MemberAction::Stop);
    assert_eq!(
        next_action(&switchover, &local_state(2, standby, 4)),
        MemberAction::Nothing,
        "standbys stream to the end of the WAL"
    );
}

#[test]
fn candidate_has_no_synchronous_standbys_until_activated() {
    let state = in_phase(GroupPhase::Promoting { candidate: replica(2) });
    assert_eq!(
        next_action(&state, &local_state(2, PostgresState::Following { worker: WorkerId(1) }, 3)),
        MemberAction::Detach
    );
    assert_eq!(next_action(&state, &local_state(2, PostgresState::Detached, 3)), MemberAction::Promote);
    let promoted = LocalState { synchronous_set: None, ..local_state(2, PostgresState::Primary, 3) };
    assert_eq!(next_action(&state, &promoted), MemberAction::RecordGeneration);
    assert_eq!(
        next_action(&state, &LocalState { synchronous_set: None, ..local_state(2, PostgresState::Primary, 4) }),
        MemberAction::Nothing
    );
    assert_eq!(
        next_action(&state, &local_state(2, PostgresState::Primary, 3)),
        MemberAction::Stop,
        "a former primary must not pass as the promoted standby"
    );
    let wiped = ReplicaId { incarnation: Incarnation(2), ..replica(2) };
    assert_eq!(
        next_action(&state, &LocalState { replica: wiped, ..local_state(2, PostgresState::Detached, 3) }),
        MemberAction::Nothing
    );
}

#[test]
fn standby_follows_the_primary_and_discards_data_only_if_permitted() {
    let state = steady();
    let following = local_state(2, PostgresState::Following { worker: WorkerId(1) }, 4);
    assert_eq!(next_action(&state, &following), MemberAction::Nothing);
    assert_eq!(
        next_action(&state, &local_state(2, PostgresState::Following { worker: WorkerId(3) }, 4)),
        MemberAction::Detach
    );
    assert_eq!(
        next_action(&state, &local_state(2, PostgresState::Detached, 4)),
        MemberAction::Follow { worker: WorkerId(1) }
    );
    assert_eq!(
        next_action(&state, &LocalState { wal_compatibility: WalCompatibility::Diverged, ..following }),
        MemberAction::Detach
    );
    let diverged =
        LocalState { wal_compatibility: WalCompatibility::Diverged, ..local_state(2, PostgresState::Detached, 3) };
    assert_eq!(next_action(&state, &diverged), MemberAction::Nothing);
    let repairing = ReplicationState { repairing: Some(replica(2)), ..steady() };
    assert_eq!(next_action(&repairing, &diverged), MemberAction::Rewind { from: replica(1) });
    let out_of_sync = ReplicationState { in_sync: [1, 3].map(replica).into(), ..steady() };
    assert_eq!(next_action(&out_of_sync, &diverged), MemberAction::Rewind { from: replica(1) });
    assert_eq!(
        next_action(
            &state,
            &LocalState {
                wal_compatibility: WalCompatibility::WalRemoved,
                ..local_state(2, PostgresState::Following { worker: WorkerId(1) }, 4)
            }
        ),
        MemberAction::Detach
    );
    let wal_removed =
        LocalState { wal_compatibility: WalCompatibility::WalRemoved, ..local_state(2, PostgresState::Detached, 4) };
    assert_eq!(next_action(&state, &wal_removed), MemberAction::Nothing);
    assert_eq!(next_action(&repairing, &wal_removed), MemberAction::BaseBackup { from: replica(1) });
    assert_eq!(next_action(&out_of_sync, &wal_removed), MemberAction::BaseBackup { from: replica(1) });
    let unusable = |can_rewind| local_state(2, PostgresState::Unusable { can_rewind }, 0);
    assert_eq!(next_action(&state, &unusable(true)), MemberAction::Rewind { from: replica(1) });
    assert_eq!(next_action(&state, &unusable(false)), MemberAction::BaseBackup { from: replica(1) });
    assert_eq!(next_action(&state, &local_state(2, PostgresState::Primary, 4)), MemberAction::Stop);
}

#[test]
fn restored_replica_stays_detached_until_it_can_take_a_base_backup() {
    let restored = |worker, server| LocalState { restored: true, ..local_state(worker, server, 4) };
    assert_eq!(next_action(&steady(), &restored(1, PostgresState::Primary)), MemberAction::Stop);
    assert_eq!(
        next_action(&steady(), &restored(1, PostgresState::Stopped { standby: false })),
        MemberAction::StartDetached
    );
    assert_eq!(next_action(&steady(), &restored(1, PostgresState::Detached)), MemberAction::Nothing);
    let promoting = in_phase(GroupPhase::Promoting { candidate: replica(2) });
    assert_eq!(next_action(&promoting, &restored(2, PostgresState::Detached)), MemberAction::Nothing);
    assert_eq!(
        next_action(&steady(), &restored(2, PostgresState::Following { worker: WorkerId(1) })),
        MemberAction::Detach
    );
    assert_eq!(
        next_action(&steady(), &restored(2, PostgresState::Detached)),
        MemberAction::BaseBackup { from: replica(1) }
    );
}

#[test]
fn damaged_replica_takes_a_base_backup_once_it_is_out_of_sync() {
    let damaged =
        |worker| LocalState { damaged: true, ..local_state(worker, PostgresState::Stopped { standby: true }, 4) };
    assert_eq!(
        next_action(&steady(), &damaged(2)),
        MemberAction::StartDetached,
        "an in-sync replica's data may be needed"
    );
    let out_of_sync = ReplicationState { in_sync: [1, 3].map(replica).into(), ..steady() };
    assert_eq!(next_action(&out_of_sync, &damaged(2)), MemberAction::BaseBackup { from: replica(1) });
    assert_eq!(next_action(&out_of_sync, &LocalState { damaged: false, ..damaged(2) }), MemberAction::StartDetached);
    let fenced = ReplicationState { phase: GroupPhase::Fencing { preferred: None }, ..out_of_sync };
    assert_eq!(next_action(&fenced, &damaged(2)), MemberAction::StartDetached, "there is no primary to copy from");
}

#[test]
fn older_state_is_rejected() {
    let newer = ReplicationState { changed_at: CatalogVersion(6), ..steady() };
    let accepts = |current: Option<&ReplicationState>, received: &ReplicationState| {
        should_accept_state(current, received, replica(2))
    };
    assert!(accepts(None, &steady()) && accepts(Some(&steady()), &newer));
    assert!(!accepts(Some(&newer), &steady()) && !accepts(Some(&newer), &newer));
    let with_nonce = |worker, count| {
        let nonce = RestoreNonce { count, ..LocalNonces::first(Incarnation(1), 9).current };
        ReplicationState { restore_nonces: [(WorkerId(worker), nonce)].into(), ..newer.clone() }
    };
    assert!(accepts(Some(&newer), &with_nonce(2, 1)) && accepts(Some(&with_nonce(2, 1)), &with_nonce(2, 2)));
    assert!(
        !accepts(Some(&with_nonce(2, 2)), &with_nonce(2, 1)) && !accepts(Some(&with_nonce(2, 2)), &newer),
        "the replica's nonce is older or missing"
    );
    assert!(!accepts(Some(&newer), &with_nonce(3, 1)), "the nonce belongs to another replica");
    assert!(!accepts(Some(&newer), &ReplicationState { changed_at: CatalogVersion(5), ..with_nonce(2, 1) }));
}

#[test]
fn data_that_the_primary_does_not_continue_is_neither_overwritten_nor_streamed_to() {
    let state = ReplicationState { repairing: Some(replica(2)), ..steady() };
    let expected_actions = [
        (PostgresState::Detached, MemberAction::Nothing),
        (PostgresState::Unusable { can_rewind: true }, MemberAction::Nothing),
        (PostgresState::Unusable { can_rewind: false }, MemberAction::Nothing),
        (PostgresState::Stopped { standby: true }, MemberAction::StartDetached),
        (PostgresState::Following { worker: WorkerId(1) }, MemberAction::Detach),
    ];

    for wal_compatibility in [WalCompatibility::Ahead, WalCompatibility::Unrelated] {
        for (server, expected) in &expected_actions {
            let local = LocalState { wal_compatibility, restored: true, damaged: true, ..local_state(2, *server, 4) };
            assert_eq!(next_action(&state, &local), *expected, "{wal_compatibility:?}, {server:?}");
        }
    }
}

#[test]
fn primary_applies_a_changed_synchronous_quorum() {
    let raising = ReplicationState { synchronous_quorum: 3, ..steady() };
    let action = next_action(&raising, &local_state(1, PostgresState::Primary, 4));

    assert_eq!(action, MemberAction::ApplySynchronousSet { replicas: raising.synchronous_set });
}

#[test]
fn primary_that_is_a_quorum_alone_needs_a_lease_only_to_start() {
    let alone = ReplicationState { write_quorum: 1, synchronous_quorum: 1, ..steady() };
    let without_lease = |server| {
        let local = LocalState { synchronous_quorum: 1, lease_expired: true, ..local_state(1, server, 4) };
        next_action(&alone, &local)
    };

    assert_eq!(without_lease(PostgresState::Primary), MemberAction::Nothing);
    assert_eq!(without_lease(PostgresState::Stopped { standby: false }), MemberAction::Nothing);
}
