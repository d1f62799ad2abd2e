//! Tests for draining and removing groups, and for rejecting removed workers.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::testing::{self, worker};
use crate::catalog::{CatalogCommand, RegistrationEffect};
use crate::moves::{CleanupItem, PhaseResult};
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::{CollectionSettings, Distribution, MoveId, ShardId, WorkerId};

// The groups of workers w2, w3 and w4. An ID is the version, here the log index, that created it.
const FIRST: GroupId = GroupId(2);
const SECOND: GroupId = GroupId(3);
const THIRD: GroupId = GroupId(4);

/// Returns a catalog at version 5 with two groups of two shards each and an empty third group.
fn catalog() -> Catalog {
    testing::two_groups(&["w2", "w3", "w4"])
}

fn set_state(id: GroupId, state: GroupState) -> CatalogCommand {
    CatalogCommand::SetGroupState { id, state }
}

fn drain(id: GroupId) -> CatalogCommand {
    set_state(id, GroupState::Draining)
}

fn remove(id: GroupId) -> CatalogCommand {
    CatalogCommand::RemoveGroup { id, lost: false }
}

fn expect_rejection(outcome: CommandOutcome) -> CommandRejection {
    let CommandOutcome::Rejected(rejection) = outcome else { panic!("expected a rejection: {outcome:?}") };
    rejection
}

fn start(shard: u32, to: GroupId) -> CatalogCommand {
    CatalogCommand::StartMove { token: format!("{shard} to {to}"), shard: ShardId(shard), to, max_write_pause_ms: 500 }
}

/// Advances move `id` to phase `to`, as log entry `index`.
fn advance(catalog: &mut Catalog, index: u64, id: u64, to: MovePhase) {
    let id = MoveId(id);
    let decided_at = catalog.moves[&id].changed_at;
    catalog.apply(index, CatalogCommand::AdvanceMove { id, decided_at, to, phase_result: PhaseResult::default() });
}

/// Returns the catalog at version 6, with the third group draining.
fn drained() -> Catalog {
    let mut catalog = catalog();
    assert_eq!(catalog.apply(6, drain(THIRD)), CommandOutcome::Done);
    catalog
}

#[test]
fn draining_group_receives_no_shards_until_reactivated() {
    let mut catalog = drained();
    assert_eq!(catalog.apply(7, drain(THIRD)), CommandOutcome::Unchanged);
    assert_eq!(
        expect_rejection(catalog.apply(7, start(0, THIRD))),
        CommandRejection::GroupDraining { group: "w4".to_owned() }
    );
    assert_eq!(catalog.apply(7, set_state(THIRD, GroupState::Active)), CommandOutcome::Done);
    assert_eq!(catalog.apply(8, start(0, THIRD)), CommandOutcome::MoveStarted { id: MoveId(8) });
    assert!(matches!(expect_rejection(catalog.apply(9, drain(GroupId(77)))), CommandRejection::NoSuchGroup { .. }));
}

#[test]
fn group_state_change_makes_earlier_plans_stale() {
    for before in [catalog(), drained()] {
        let mut catalog = before;
        let (at, state) = (catalog.version, catalog.groups[&THIRD].state);
        let other = if state == GroupState::Active { GroupState::Draining } else { GroupState::Active };
        catalog.apply(8, set_state(THIRD, other));
        let apply =
            CatalogCommand::ApplyPlan { plan_id: "p".to_owned(), planned_at: at, parallel: 1, moves: Vec::new() };
        assert!(matches!(expect_rejection(catalog.apply(9, apply)), CommandRejection::StalePlan { .. }));
    }
}

#[test]
fn last_active_group_cannot_be_drained() {
    let mut catalog = drained();
    catalog.apply(7, drain(SECOND));
    assert_eq!(
        expect_rejection(catalog.apply(8, drain(FIRST))),
        CommandRejection::LastActiveGroup { group: "w2".to_owned() }
    );
    assert_eq!(catalog.apply(8, remove(THIRD)), CommandOutcome::Done);
    assert!(matches!(expect_rejection(catalog.apply(9, remove(FIRST))), CommandRejection::GroupNotDraining { .. }));
}

#[test]
fn removal_requires_drained_empty_group_without_open_moves() {
    let mut catalog = catalog();
    assert_eq!(
        expect_rejection(catalog.apply(6, remove(THIRD))),
        CommandRejection::GroupNotDraining { group: "w4".to_owned() }
    );
    catalog.apply(6, drain(SECOND));
    let holds_shards = CommandRejection::GroupHoldsShards { group: "w3".to_owned(), shards: 2 };
    assert_eq!(expect_rejection(catalog.apply(7, remove(SECOND))), holds_shards);

    // A cancelled move leaves a copy on the target until it is cleaned up.
    catalog.apply(7, start(0, THIRD));
    catalog.apply(8, drain(THIRD));
    let has_move = CommandRejection::GroupHasMove { group: "w4".to_owned(), id: MoveId(7), shard: ShardId(0) };
    assert_eq!(expect_rejection(catalog.apply(9, remove(THIRD))), has_move);
    advance(&mut catalog, 9, 7, MovePhase::Preparing);
    catalog.apply(10, CatalogCommand::CancelMove { id: MoveId(7) });
    advance(&mut catalog, 11, 7, MovePhase::Cancelled);
    assert!(catalog.moves[&MoveId(7)].phase.is_terminal());
    assert_eq!(expect_rejection(catalog.apply(12, remove(THIRD))), has_move, "pending cleanup blocks the removal");
    let decided_at = catalog.moves[&MoveId(7)].changed_at;
    for (index, cleanup) in
        (12..).zip([CleanupItem::Markers, CleanupItem::Progress, CleanupItem::Copy, CleanupItem::RetiredSchema])
    {
        catalog.apply(index, CatalogCommand::CompleteCleanup { id: MoveId(7), decided_at, cleanup });
    }
    assert_eq!(catalog.apply(20, remove(THIRD)), CommandOutcome::Done);
    assert_eq!(catalog.group_name(THIRD), "w4", "the move still refers to the group");
    assert_eq!(catalog.apply(21, remove(THIRD)), CommandOutcome::Unchanged);
}

#[test]
fn pending_cleanup_on_lost_group_does_not_block_removal() {
    let remove_lost = |id| CatalogCommand::RemoveGroup { id, lost: true };
    let mut catalog = catalog();
    catalog.apply(6, start(0, THIRD));
    catalog.apply(7, drain(THIRD));
    advance(&mut catalog, 8, 6, MovePhase::Preparing);
    let has_move = CommandRejection::GroupHasMove { group: "w4".to_owned(), id: MoveId(6), shard: ShardId(0) };
    assert_eq!(expect_rejection(catalog.apply(9, remove_lost(THIRD))), has_move, "the move is in progress");
    catalog.apply(9, CatalogCommand::CancelMove { id: MoveId(6) });
    advance(&mut catalog, 10, 6, MovePhase::Cancelled);

    let mut removed_early = catalog.clone();
    assert_eq!(removed_early.apply(11, remove_lost(THIRD)), CommandOutcome::Done);
    let job = &removed_early.moves[&MoveId(6)];
    assert_eq!(job.cleanups, [CleanupItem::Markers].into(), "the source has not cleaned up");
    assert!(removed_early.move_spec(MoveId(6), job.source_group()).is_some(), "the source can still clean up");

    let decided_at = catalog.moves[&MoveId(6)].changed_at;
    catalog.apply(11, CatalogCommand::CompleteCleanup { id: MoveId(6), decided_at, cleanup: CleanupItem::Markers });
    assert_eq!(
        expect_rejection(catalog.apply(12, remove(THIRD))),
        has_move,
        "without `lost`, the target must clean up too"
    );
    assert_eq!(catalog.apply(12, remove_lost(THIRD)), CommandOutcome::Done);
    assert!(!catalog.moves[&MoveId(6)].is_open());
    assert!(
        matches!(catalog.apply(13, start(0, SECOND)), CommandOutcome::MoveStarted { .. }),
        "the shard can move again"
    );
}

#[test]
fn group_removal_makes_earlier_plans_stale() {
    let mut catalog = drained();
    catalog.apply(7, remove(THIRD));
    let apply = |at| CatalogCommand::ApplyPlan {
        plan_id: "p".to_owned(),
        planned_at: CatalogVersion(at),
        parallel: 1,
        moves: Vec::new(),
    };
    assert!(matches!(expect_rejection(catalog.apply(8, apply(5))), CommandRejection::StalePlan { .. }));
}

#[test]
fn removed_worker_is_rejected_but_new_worker_can_join() {
    let mut catalog = drained();
    catalog.apply(7, remove(THIRD));
    assert!(!catalog.workers.contains_key(&WorkerId(4)) && !catalog.groups.contains_key(&THIRD));
    let removed = CommandRejection::WorkerRemoved { name: "w4".to_owned(), group: "w4".to_owned() };
    assert_eq!(expect_rejection(catalog.apply(8, CatalogCommand::RegisterWorker(worker("w4")))), removed);

    // The same data is rejected under a new UID, and under a new name.
    let mut same_data = WorkerRegistration { uid: "new".to_owned(), ..worker("w4") };
    assert_eq!(expect_rejection(catalog.apply(8, CatalogCommand::RegisterWorker(same_data.clone()))), removed);
    same_data.name = "w9".parse().unwrap();
    assert!(matches!(
        expect_rejection(catalog.apply(8, CatalogCommand::RegisterWorker(same_data.clone()))),
        CommandRejection::WorkerRemoved { .. }
    ));

    // Another database on the same server, or a new data directory, is accepted.
    same_data.postgres = PostgresAddress { database: "other".to_owned(), ..same_data.postgres };
    assert!(matches!(
        catalog.apply(8, CatalogCommand::RegisterWorker(same_data)),
        CommandOutcome::WorkerRegistered { .. }
    ));
    let mut fresh = WorkerRegistration { uid: "fresh".to_owned(), ..worker("w4") };
    fresh.server_info.system_identifier = "fresh".to_owned();
    assert!(matches!(catalog.apply(9, CatalogCommand::RegisterWorker(fresh)), CommandOutcome::WorkerRegistered { .. }));
    assert_eq!(
        expect_rejection(catalog.apply(10, CatalogCommand::RegisterWorker(worker("w4")))),
        removed,
        "still rejected after the name was reused"
    );
}

#[test]
fn member_sharing_data_with_removed_worker_is_not_rejected() {
    let mut catalog = catalog();
    // Two workers on one database are a misconfiguration, but removing one must not evict the
    // other.
    let Worker { server_info, .. } = catalog.workers[&WorkerId(4)].clone();
    catalog.workers.get_mut(&WorkerId(3)).unwrap().server_info = server_info.clone();
    catalog.apply(6, drain(THIRD));
    catalog.apply(7, remove(THIRD));
    let heartbeat = WorkerRegistration { server_info, ..worker("w3") };
    assert_eq!(catalog.apply(8, CatalogCommand::RegisterWorker(heartbeat)), CommandOutcome::Unchanged);
}

#[test]
fn second_agent_on_same_database_is_detected() {
    let mut catalog = catalog();
    let second = WorkerRegistration { name: "w9".parse().unwrap(), uid: "another".to_owned(), ..worker("w4") };
    assert_eq!(catalog.find_worker_on_database(&second), Some(&catalog.workers[&WorkerId(4)]));
    let postgres = PostgresAddress { database: "other".to_owned(), ..second.postgres.clone() };
    for accepted in [worker("w4"), worker("w9"), WorkerRegistration { postgres, ..second.clone() }] {
        assert_eq!(catalog.find_worker_on_database(&accepted), None, "{accepted:?}");
    }
    catalog.cluster.as_mut().unwrap().replicas = 3;
    assert_eq!(catalog.find_worker_on_database(&second), None, "the agent may be a standby");
}

#[test]
fn group_with_only_complete_reference_copy_cannot_be_removed() {
    let put_reference = |index: u64, name: &str, catalog: &mut Catalog| {
        let settings =
            CollectionSettings { distribution: Distribution::Reference, ..CollectionSettings::memory_entries() };
        catalog.apply(index, CatalogCommand::PutCollection { name: name.parse().unwrap(), settings });
    };
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(4, 1));
    catalog.apply(2, CatalogCommand::RegisterWorker(worker("w2")));
    put_reference(3, "languages", &mut catalog);
    catalog.apply(4, CatalogCommand::RegisterWorker(worker("w4")));
    catalog.placements.values_mut().for_each(|placement| placement.group = THIRD);
    catalog.apply(5, drain(FIRST));
    let StaleCopyDetails { group, name, next } =
        expect_next_copy_stale(expect_rejection(catalog.apply(6, remove(FIRST))));
    assert_eq!((group.as_str(), name.as_str(), next.as_str()), ("w2", "languages", "w4"));
    // After the collection is recreated, all copies are in sync.
    let id = catalog.collection(&"languages".parse().unwrap()).unwrap().0;
    catalog.apply(6, CatalogCommand::DropCollection { id });
    catalog.apply(7, CatalogCommand::MarkCollectionConverged { id, changed_at: CatalogVersion(6) });
    put_reference(8, "languages", &mut catalog);
    assert_eq!(catalog.apply(9, remove(FIRST)), CommandOutcome::Done);
}

struct StaleCopyDetails {
    group: String,
    name: atoll_proto::CollectionName,
    next: String,
}

fn expect_next_copy_stale(rejection: CommandRejection) -> StaleCopyDetails {
    let CommandRejection::NextCopyStale { group, name, next } = rejection else {
        panic!("unexpected rejection: {rejection}")
    };
    StaleCopyDetails { group, name, next }
}

#[test]
fn registration_effect_is_known_without_applying_it() {
    let catalog = catalog();
    let heartbeat = RegistrationEffect::Unchanged { worker: WorkerId(3), group: SECOND };
    assert_eq!(catalog.check_registration(&worker("w3")), heartbeat);
    let moved = WorkerRegistration { agent_url: "http://elsewhere:1".to_owned(), ..worker("w3") };
    assert_eq!(catalog.check_registration(&moved), RegistrationEffect::Update { worker: WorkerId(3) });
    assert_eq!(catalog.check_registration(&worker("w5")), RegistrationEffect::Admit);
    let impostor = WorkerRegistration { uid: "another agent".to_owned(), ..worker("w3") };
    let name_taken = CommandRejection::NameTaken { name: "w3".to_owned() };
    assert_eq!(catalog.check_registration(&impostor), RegistrationEffect::Rejected(name_taken));
}
