//! Tests for creating, joining, changing and removing groups with standbys.
//!
//! A failover takes three changes: `Fence` starts a new generation, `Promote` chooses its
//! candidate, and `Activate` makes that the primary. A worker's ID is the log index that registered
//! it.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::testing::{self, JOB_PHASES, advance_job, member, worker};
use crate::catalog::{CatalogCommand, CommandOutcome};
use crate::moves::PhaseResult;
use crate::routing::{RoutingTable, ShardRoute};
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::replication::{Incarnation, RestoreNonce};
use atoll_proto::internal::wal_report::{WalReading, WalReport};
use atoll_proto::{Generation, Lsn, MoveId};
use std::sync::Arc;

const GROUP: GroupId = GroupId(2);

fn replica(worker: u64) -> ReplicaId {
    ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) }
}

fn expect_rejection(outcome: CommandOutcome) -> CommandRejection {
    let CommandOutcome::Rejected(rejection) = outcome else { panic!("expected a rejection: {outcome:?}") };
    rejection
}

fn register(catalog: &mut Catalog, index: u64, worker: WorkerRegistration) -> CommandOutcome {
    catalog.apply(index, CatalogCommand::RegisterWorker(worker))
}

/// Returns a catalog at version 4 with one group of workers 2, 3 and 4. Worker 2 is the primary.
fn three_members() -> Catalog {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init_replicated(4, 1, 3));
    for (index, name) in (2..).zip(["w2", "w3", "w4"]) {
        let registered = CommandOutcome::WorkerRegistered { worker: WorkerId(index), group: GROUP };
        assert_eq!(register(&mut catalog, index, member(name, "g")), registered);
    }
    catalog
}

fn replication(catalog: &Catalog) -> &ReplicationState {
    catalog.groups[&GROUP].replication.as_ref().unwrap()
}

fn apply_change(catalog: &mut Catalog, index: u64, apply_change: ReplicationChange) -> CommandOutcome {
    let decided_at = replication(catalog).changed_at;
    catalog.apply(index, CatalogCommand::ChangeGroup { id: GROUP, decided_at, change: apply_change })
}

/// Returns the catalog at version 5, with all three members in sync.
fn in_sync() -> Catalog {
    let mut catalog = three_members();
    let all: BTreeSet<ReplicaId> = (2..5).map(replica).collect();
    assert_eq!(
        apply_change(&mut catalog, 5, ReplicationChange::SetInSync { in_sync: all.clone(), caught_up: all }),
        CommandOutcome::Done
    );
    catalog
}

#[test]
fn single_worker_group_has_no_replication_state() {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(4, 1));
    register(&mut catalog, 2, member("w2", "g"));
    assert_eq!(catalog.groups[&GROUP].replication, None);
    assert!(matches!(
        expect_rejection(register(&mut catalog, 3, member("w3", "g"))),
        CommandRejection::GroupTaken { .. }
    ));
    let fence = CatalogCommand::ChangeGroup {
        id: GROUP,
        decided_at: CatalogVersion(2),
        change: ReplicationChange::Fence { preferred: None },
    };
    assert_eq!(catalog.apply(3, fence), CommandOutcome::Unchanged);
    assert!(!serde_json::to_string(&catalog.groups).unwrap().contains("replication"));
}

#[test]
fn first_worker_creates_group_and_others_join_until_full() {
    let mut catalog = three_members();
    let workers = (2..5).map(WorkerId).collect();
    let initial = ReplicationState::initial(replica(2), workers, 3, CatalogVersion(4));
    let group = &catalog.groups[&GROUP];
    assert_eq!((replication(&catalog), group.primary, group.generation), (&initial, WorkerId(2), Generation(1)));
    assert_eq!((group.members.len(), &group.in_sync), (3, &vec![WorkerId(2)]));
    let full = CommandRejection::GroupFull { group: "g".to_owned(), replicas: 3 };
    assert_eq!(expect_rejection(register(&mut catalog, 5, member("w5", "g"))), full);
    assert_eq!(register(&mut catalog, 5, member("w3", "g")), CommandOutcome::Unchanged, "a heartbeat");
    assert_eq!(replication(&catalog).changed_at, CatalogVersion(4));
}

#[test]
fn group_acknowledges_once_write_quorum_is_in_sync() {
    let unreplicated = testing::two_groups(&["w2", "w3"]);
    assert_eq!(
        [three_members(), in_sync(), unreplicated].map(|catalog| catalog.groups[&GROUP].can_acknowledge()),
        [false, true, true]
    );
}

#[test]
fn agent_without_replication_support_is_rejected() {
    let mut catalog = three_members();
    for unsupported in [worker("w9"), WorkerRegistration { incarnation: None, ..member("w2", "g") }] {
        let rejection = expect_rejection(register(&mut catalog, 5, unsupported));
        assert!(matches!(rejection, CommandRejection::ReplicationUnsupported { .. }), "{rejection}");
    }
}

#[test]
fn initial_placement_waits_for_full_groups() {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init_replicated(4, 2, 2));
    let names = [("w2", "g"), ("w3", "h"), ("w4", "g"), ("w5", "i"), ("w6", "h")];
    for (index, (name, group)) in (2..).zip(names) {
        assert!(catalog.placements.is_empty(), "before {name}");
        register(&mut catalog, index, member(name, group));
    }
    let owners: BTreeSet<GroupId> = catalog.placements.values().map(|placement| placement.group).collect();
    assert_eq!(owners, BTreeSet::from([GroupId(2), GroupId(3)]), "the third is not full");
}

#[test]
fn member_address_change_preserves_replication_state() {
    let mut catalog = in_sync();
    let before = replication(&catalog).clone();
    let relocated = WorkerRegistration { agent_url: "http://127.0.0.1:9".to_owned(), ..member("w3", "g") };
    assert!(matches!(register(&mut catalog, 6, relocated.clone()), CommandOutcome::WorkerRegistered { .. }));
    assert_eq!((replication(&catalog), catalog.groups[&GROUP].primary), (&before, WorkerId(2)));
    assert_eq!(
        register(&mut catalog, 7, relocated),
        CommandOutcome::Unchanged,
        "only the first registration changes the catalog"
    );
}

#[test]
fn system_identifier_can_change_only_to_that_of_another_member() {
    let mut catalog = three_members();
    let mut copy = member("w3", "g");
    copy.server_info.system_identifier = "system of w2".to_owned();
    assert!(matches!(register(&mut catalog, 5, copy.clone()), CommandOutcome::WorkerRegistered { .. }));
    assert_eq!(register(&mut catalog, 6, copy), CommandOutcome::Unchanged);
    let original = member("w3", "g");
    assert!(
        matches!(expect_rejection(register(&mut catalog, 6, original)), CommandRejection::DataDirectoryChanged { .. }),
        "the old identifier is no longer accepted"
    );
    let mut wiped = member("w2", "g");
    wiped.server_info.system_identifier = "wiped".to_owned();
    assert!(matches!(
        expect_rejection(register(&mut catalog, 6, wiped)),
        CommandRejection::DataDirectoryChanged { .. }
    ));
}

#[test]
fn lost_member_is_replaceable_after_leaving_in_sync_set() {
    let mut catalog = in_sync();
    let mut replacement = member("w4", "g");
    (replacement.uid, replacement.agent_url) = ("another".to_owned(), "http://10.0.0.9:7800".to_owned());
    replacement.server_info.system_identifier = "reinitialized".to_owned();
    let taken = CommandRejection::NameTaken { name: "w4".to_owned() };
    assert_eq!(expect_rejection(register(&mut catalog, 6, replacement.clone())), taken, "the member is still in sync");
    let (in_sync_set, held_by): (BTreeSet<ReplicaId>, _) = ([2, 3].map(replica).into(), [2, 3].map(replica).into());
    assert_eq!(
        apply_change(&mut catalog, 6, ReplicationChange::SetSynchronousSet { replicas: in_sync_set.clone() }),
        CommandOutcome::Done
    );
    assert_eq!(
        apply_change(&mut catalog, 7, ReplicationChange::SetInSync { in_sync: in_sync_set, caught_up: held_by }),
        CommandOutcome::Done
    );
    let replaced = CommandOutcome::WorkerRegistered { worker: WorkerId(4), group: GROUP };
    assert_eq!(register(&mut catalog, 8, replacement.clone()), replaced);
    assert_eq!(catalog.workers[&WorkerId(4)].agent_url, "http://10.0.0.9:7800");
    replacement.server_info.system_identifier = "system of w2".to_owned();
    assert_eq!(register(&mut catalog, 9, replacement), replaced, "the replacement took a base backup");
    assert_eq!(
        expect_rejection(register(&mut catalog, 10, member("w4", "g"))),
        CommandRejection::WorkerReplaced { name: "w4".to_owned() }
    );
}

#[test]
fn requests_route_to_last_activated_primary() {
    let mut catalog = in_sync();
    let primary = |catalog: &Catalog| {
        let group = &catalog.groups[&GROUP];
        (group.primary, group.generation, catalog.primary(group).name.to_string())
    };
    assert_eq!(catalog.groups[&GROUP].in_sync, [2, 3, 4].map(WorkerId));
    let before = (WorkerId(2), Generation(1), "w2".to_owned());
    for (index, step) in
        (6..).zip([ReplicationChange::Fence { preferred: None }, ReplicationChange::Promote { candidate: replica(4) }])
    {
        assert_eq!(apply_change(&mut catalog, index, step), CommandOutcome::Done);
        assert_eq!(primary(&catalog), before);
    }
    assert_eq!(apply_change(&mut catalog, 8, ReplicationChange::Activate), CommandOutcome::Done);
    assert_eq!(primary(&catalog), (WorkerId(4), Generation(2), "w4".to_owned()));
    assert_eq!(catalog.version, CatalogVersion(8));
    let table = RoutingTable::new(Arc::new(catalog), None);
    let route = table.shards().first().unwrap();
    assert_eq!((route.primary.worker, route.group_generation), (WorkerId(4), Generation(2)));
    assert_eq!(table.primaries().len(), 1);
}

#[test]
fn in_sync_standbys_are_routable_for_reads() {
    let standbys = |catalog: &Catalog| -> Vec<u64> {
        let table = RoutingTable::new(Arc::new(catalog.clone()), None);
        let standby_ids = |route: &ShardRoute| route.standbys.iter().map(|standby| standby.worker.0).collect();
        let copies: Vec<Vec<u64>> = table.reference_copies().iter().map(standby_ids).collect();
        let shards: Vec<Vec<u64>> = table.shards().iter().map(standby_ids).collect();
        assert!(shards.iter().chain(&copies).all(|standbys| *standbys == shards[0]));
        shards[0].clone()
    };
    assert_eq!(standbys(&three_members()), [0; 0], "the standbys have no data yet");
    let mut catalog = in_sync();
    assert_eq!(standbys(&catalog), [3, 4]);
    for (index, step) in (6..).zip([
        ReplicationChange::Fence { preferred: None },
        ReplicationChange::Promote { candidate: replica(4) },
        ReplicationChange::Activate,
    ]) {
        assert_eq!(apply_change(&mut catalog, index, step), CommandOutcome::Done);
    }
    assert_eq!(standbys(&catalog), [2, 3]);
    assert_eq!(
        apply_change(&mut catalog, 9, ReplicationChange::AllowRepair { replica: Some(replica(2)) }),
        CommandOutcome::Done
    );
    assert_eq!(standbys(&catalog), [3], "a replica under repair serves no reads");
}

#[test]
fn stale_or_invalid_group_change_is_a_no_op() {
    let mut catalog = in_sync();
    let before = catalog.clone();
    let stale = |change| CatalogCommand::ChangeGroup { id: GROUP, decided_at: CatalogVersion(4), change };
    assert_eq!(catalog.apply(6, stale(ReplicationChange::Fence { preferred: None })), CommandOutcome::Unchanged);
    assert_eq!(apply_change(&mut catalog, 6, ReplicationChange::Activate), CommandOutcome::Unchanged);
    let unknown_group = CatalogCommand::ChangeGroup {
        id: GroupId(77),
        decided_at: CatalogVersion(5),
        change: ReplicationChange::Fence { preferred: None },
    };
    assert_eq!(catalog.apply(6, unknown_group), CommandOutcome::Unchanged);
    assert_eq!(catalog, before);
}

#[test]
fn move_spec_uses_current_primaries() {
    let mut catalog = in_sync();
    for (index, name) in (6..).zip(["w6", "w7", "w8"]) {
        register(&mut catalog, index, member(name, "h"));
    }
    for (index, step) in (9..).zip([
        ReplicationChange::Fence { preferred: None },
        ReplicationChange::Promote { candidate: replica(3) },
        ReplicationChange::Activate,
    ]) {
        apply_change(&mut catalog, index, step);
    }
    let (shard, to) = (atoll_proto::ShardId(0), GroupId(6));
    let started =
        catalog.apply(12, CatalogCommand::StartMove { token: "t".to_owned(), shard, to, max_write_pause_ms: 500 });
    let CommandOutcome::MoveStarted { id } = started else { panic!("not started: {started:?}") };
    let spec = catalog.move_spec(id, to).unwrap();
    assert_eq!(spec.source_addresses[&GROUP], catalog.workers[&WorkerId(3)].postgres);
}

/// Returns a catalog at version 11 in which the first shard is being copied to a second group.
fn copying() -> (Catalog, MoveId) {
    let mut catalog = in_sync();
    for (index, name) in (6..).zip(["w6", "w7", "w8"]) {
        register(&mut catalog, index, member(name, "h"));
    }
    let (id, changed_at) =
        catalog.collections.iter().map(|(id, collection)| (*id, collection.changed_at)).next().unwrap();
    catalog.apply(9, CatalogCommand::MarkCollectionConverged { id, changed_at });
    let (shard, to) = (atoll_proto::ShardId(0), GroupId(6));
    let started =
        catalog.apply(9, CatalogCommand::StartMove { token: "t".to_owned(), shard, to, max_write_pause_ms: 500 });
    let CommandOutcome::MoveStarted { id } = started else { panic!("not started: {started:?}") };
    for (index, to) in (10..).zip([MovePhase::Preparing, MovePhase::Copying]) {
        assert_eq!(advance(&mut catalog, index, id, to), CommandOutcome::Done);
    }
    (catalog, id)
}

fn advance(catalog: &mut Catalog, index: u64, id: MoveId, to: MovePhase) -> CommandOutcome {
    let decided_at = catalog.moves[&id].changed_at;
    catalog.apply(index, CatalogCommand::AdvanceMove { id, decided_at, to, phase_result: PhaseResult::default() })
}

fn replace_primary(catalog: &mut Catalog, index: u64) {
    let steps = [
        ReplicationChange::Fence { preferred: None },
        ReplicationChange::Promote { candidate: replica(3) },
        ReplicationChange::Activate,
    ];
    for (index, step) in (index..).zip(steps) {
        assert_eq!(apply_change(catalog, index, step), CommandOutcome::Done);
    }
}

#[test]
fn primary_change_aborts_move_before_switch() {
    let (mut catalog, id) = copying();
    replace_primary(&mut catalog, 12);
    let job = &catalog.moves[&id];
    assert_eq!((job.phase, job.changed_at), (MovePhase::Cancelling, CatalogVersion(14)));
    assert_eq!(job.error.as_deref(), Some("the primary of group g changed during the move; start the move again"));
    assert_eq!(advance(&mut catalog, 15, id, MovePhase::Indexing), CommandOutcome::Unchanged);
}

#[test]
fn switched_move_survives_primary_change() {
    let (mut catalog, id) = copying();
    advance_job(&mut catalog, id, &JOB_PHASES[2..8]);
    replace_primary(&mut catalog, 18);
    assert_eq!(catalog.moves[&id].phase, MovePhase::Switching);
}

#[test]
fn group_removal_removes_all_its_workers() {
    let mut catalog = in_sync();
    for (index, name) in (6..).zip(["w6", "w7", "w8"]) {
        register(&mut catalog, index, member(name, "h"));
    }
    let id = GroupId(6);
    assert_eq!(
        catalog.apply(9, CatalogCommand::SetGroupState { id, state: GroupState::Draining }),
        CommandOutcome::Done
    );
    assert_eq!(catalog.apply(10, CatalogCommand::RemoveGroup { id, lost: false }), CommandOutcome::Done);
    assert_eq!(catalog.workers.len(), 3);
    for name in ["w6", "w7", "w8"] {
        let rejection = expect_rejection(register(&mut catalog, 11, member(name, "h")));
        assert!(matches!(rejection, CommandRejection::WorkerRemoved { .. }), "{rejection}");
    }
}

#[test]
fn replicated_groups_round_trip_through_json() {
    let fence = ReplicationChange::Fence { preferred: None };
    let command = CatalogCommand::ChangeGroup { id: GROUP, decided_at: CatalogVersion(4), change: fence };
    let parsed: Catalog = serde_json::from_slice(&serde_json::to_vec(&in_sync()).unwrap()).unwrap();
    assert_eq!(parsed, in_sync());
    let mut with_nonces = in_sync();
    let ReplicationState { primary, changed_at, .. } = with_nonces.groups[&GROUP].replication.clone().unwrap();
    let nonce = RestoreNonce { incarnation: primary.incarnation, count: 3, random: u64::MAX };
    let change = ReplicationChange::RecordNonces { nonces: vec![(primary.worker, nonce)] };
    let record_nonces = CatalogCommand::ChangeGroup { id: GROUP, decided_at: changed_at, change };
    for command in [command, record_nonces.clone()] {
        let parsed: CatalogCommand = serde_json::from_slice(&serde_json::to_vec(&command).unwrap()).unwrap();
        assert_eq!(parsed, command);
    }
    assert_eq!(with_nonces.apply(99, record_nonces), CommandOutcome::Done);
    let parsed: Catalog = serde_json::from_slice(&serde_json::to_vec(&with_nonces).unwrap()).unwrap();
    assert_eq!(parsed, with_nonces);
}

#[test]
fn restore_nonces_leave_catalog_version_unchanged() {
    let mut catalog = in_sync();
    let nonce = RestoreNonce { incarnation: Incarnation(1), count: 3, random: 9 };
    let change = ReplicationChange::RecordNonces { nonces: vec![(WorkerId(3), nonce)] };
    let command = CatalogCommand::ChangeGroup { id: GROUP, decided_at: replication(&catalog).changed_at, change };
    assert_eq!(catalog.apply(6, command), CommandOutcome::Done);
    assert_eq!((catalog.version, replication(&catalog).restore_nonces.len()), (CatalogVersion(5), 1));
}

#[test]
fn wal_positions_are_recorded_while_a_replicated_group_has_one_worker() {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(4, 1));
    register(&mut catalog, 2, member("w2", "g"));
    let resize =
        |replicas| CatalogCommand::ResizeGroup { id: GROUP, primary: replica(2), size: GroupSize::of(replicas) };
    catalog.apply(3, resize(2));
    catalog.apply(4, resize(1));
    assert!(catalog.groups[&GROUP].replication.is_some());

    let reading = WalReading { timeline: 1, lsn: Lsn(100), unix_ms: 1 };
    let report = WalReport { first: reading, latest: reading };
    catalog.apply(5, CatalogCommand::RecordWal { group: GROUP, report });
    assert_eq!(catalog.wal_histories[&GROUP].latest, reading);

    catalog.apply(6, resize(2));
    apply_change(&mut catalog, 7, ReplicationChange::BeginResize);
    register(&mut catalog, 8, member("w3", "g"));
    catalog.apply(9, CatalogCommand::RecordWal { group: GROUP, report });
    assert!(catalog.wal_histories.is_empty());
}

#[test]
fn single_worker_gets_a_replication_state_and_admits_standbys_once_the_resize_begins() {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(4, 1));
    register(&mut catalog, 2, member("w2", "g"));

    let resize =
        |replicas| CatalogCommand::ResizeGroup { id: GROUP, primary: replica(2), size: GroupSize::of(replicas) };
    assert_eq!(catalog.apply(3, resize(1)), CommandOutcome::Unchanged);
    assert!(catalog.groups[&GROUP].replication.is_none());

    assert_eq!(catalog.apply(4, resize(3)), CommandOutcome::Done);
    assert!(catalog.groups[&GROUP].can_acknowledge());
    let early = expect_rejection(register(&mut catalog, 5, member("w3", "g")));
    assert!(matches!(early, CommandRejection::ResizePending { .. }));

    apply_change(&mut catalog, 6, ReplicationChange::BeginResize);
    let external = WorkerRegistration { incarnation: None, ..member("w3", "g") };
    let external = expect_rejection(register(&mut catalog, 7, external));
    assert!(matches!(external, CommandRejection::ReplicationUnsupported { .. }));

    register(&mut catalog, 8, member("w3", "g"));
    assert_eq!(catalog.groups[&GROUP].members, [WorkerId(2), WorkerId(8)]);
}

#[test]
fn removed_worker_cannot_rejoin_but_its_name_can_be_reused() {
    let mut catalog = three_members();
    let size = GroupSize { replicas: 3, leaving: [WorkerId(4)].into() };
    catalog.apply(5, CatalogCommand::ResizeGroup { id: GROUP, primary: replica(2), size });
    apply_change(&mut catalog, 6, ReplicationChange::BeginResize);
    apply_change(&mut catalog, 7, ReplicationChange::RemoveWorker { worker: WorkerId(4) });

    let returned = expect_rejection(register(&mut catalog, 8, member("w4", "g")));
    assert!(matches!(returned, CommandRejection::WorkerRemoved { .. }));

    let replacement = WorkerRegistration { name: "w4".parse().unwrap(), ..member("new", "g") };
    register(&mut catalog, 9, replacement);
    assert_eq!(catalog.groups[&GROUP].members, [2, 3, 9].map(WorkerId));
    assert_eq!(catalog.workers.len(), 3);
}
