//! Tests for accepting plans, running their moves, and pausing or cancelling a run.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::testing;
use crate::moves::PhaseResult;
use atoll_proto::api::rebalance::RebalanceRunState;
use atoll_proto::internal::replication::{Incarnation, ReplicaId, ReplicationState};
use atoll_proto::{GroupId, WorkerId};

/// Returns a catalog with two groups (IDs 2 and 3) of two shards each, at version 4.
fn catalog() -> Catalog {
    testing::two_groups(&["w1", "w2"])
}

fn moves_off_first_group(catalog: &Catalog) -> Vec<ShardMove> {
    let (from, to) = (GroupId(2), GroupId(3));
    let owned = catalog.placements.iter().filter(|(_, placement)| placement.group == from);
    owned.map(|(shard, _)| ShardMove { shard: *shard, from, to }).collect()
}

fn apply_plan(plan_id: &str, planned_at: u64, moves: Vec<ShardMove>) -> CatalogCommand {
    CatalogCommand::ApplyPlan {
        plan_id: plan_id.to_owned(),
        planned_at: CatalogVersion(planned_at),
        parallel: 1,
        moves,
    }
}

/// Returns the command that starts a move of the run that began at version 5.
fn begin(move_index: usize) -> CatalogCommand {
    CatalogCommand::BeginPlannedMove { run_began_at: CatalogVersion(5), move_index }
}

fn request_state(requested: RequestedRunState) -> CatalogCommand {
    CatalogCommand::RequestRunState { requested }
}

fn advance(catalog: &mut Catalog, index: u64, id: MoveId, to: MovePhase) -> CommandOutcome {
    let decided_at = catalog.moves[&id].changed_at;
    catalog.apply(index, CatalogCommand::AdvanceMove { id, decided_at, to, phase_result: PhaseResult::default() })
}

/// Returns a catalog with a run that moves the first group's two shards. Move 6 is in progress.
fn running() -> Catalog {
    let mut catalog = catalog();
    let moves = moves_off_first_group(&catalog);
    assert_eq!(catalog.apply(5, apply_plan("p", 4, moves)), CommandOutcome::Done);
    assert_eq!(catalog.apply(6, begin(0)), CommandOutcome::MoveStarted { id: MoveId(6) });
    catalog
}

fn statuses(catalog: &Catalog) -> Vec<RunMoveStatus> {
    catalog.rebalance.as_ref().unwrap().moves.iter().map(|run_move| run_move.status.clone()).collect()
}

fn state(catalog: &Catalog) -> RebalanceRunState {
    catalog.rebalance.as_ref().unwrap().state()
}

#[test]
fn plan_is_stale_after_groups_or_moves_change() {
    let mut catalog = catalog();
    let moves = moves_off_first_group(&catalog);
    let before = catalog.clone();
    let stale = CommandRejection::StalePlan { planned_at: CatalogVersion(2), changed_at: CatalogVersion(3) };
    assert_eq!(catalog.apply(5, apply_plan("p", 2, moves.clone())), CommandOutcome::Rejected(stale));
    assert_eq!(catalog, before);
    let shard = moves[0].shard;
    let start = CatalogCommand::StartMove { token: "t".to_owned(), shard, to: GroupId(3), max_write_pause_ms: 500 };
    catalog.apply(5, start);
    assert!(matches!(
        catalog.apply(6, apply_plan("p", 4, moves)),
        CommandOutcome::Rejected(CommandRejection::StalePlan { .. })
    ));
}

#[test]
fn open_run_ignores_same_plan_and_rejects_another() {
    let mut catalog = running();
    let moves = moves_off_first_group(&catalog);
    assert_eq!(catalog.apply(7, apply_plan("p", 4, moves.clone())), CommandOutcome::Unchanged);
    let other = catalog.apply(8, apply_plan("q", 8, moves));
    assert_eq!(other, CommandOutcome::Rejected(CommandRejection::RebalanceInProgress { plan_id: "p".to_owned() }));
}

#[test]
fn planned_move_starts_once_and_next_starts_after_it_ends() {
    let mut catalog = running();
    for move_index in [0, 1, 7] {
        assert_eq!(catalog.apply(7, begin(move_index)), CommandOutcome::Unchanged);
    }
    assert_eq!(catalog.apply(7, CatalogCommand::CancelMove { id: MoveId(6) }), CommandOutcome::Done);
    assert_eq!(catalog.apply(8, begin(1)), CommandOutcome::Unchanged, "the first move is still rolling back");
    assert_eq!(advance(&mut catalog, 8, MoveId(6), MovePhase::Cancelled), CommandOutcome::Done);
    assert_eq!(statuses(&catalog), [RunMoveStatus::Cancelled(MoveId(6)), RunMoveStatus::Waiting]);
    assert_eq!(catalog.apply(9, begin(1)), CommandOutcome::MoveStarted { id: MoveId(9) });
    let phase_result = PhaseResult { error: Some("no".to_owned()), ..PhaseResult::default() };
    let (id, decided_at) = (MoveId(9), CatalogVersion(9));
    catalog.apply(10, CatalogCommand::AdvanceMove { id, decided_at, to: MovePhase::Cancelling, phase_result });
    advance(&mut catalog, 11, id, MovePhase::Failed);
    assert_eq!(statuses(&catalog)[1], RunMoveStatus::Failed(id, "no".to_owned()));
    assert_eq!(state(&catalog), RebalanceRunState::Done);
    let CommandOutcome::Rejected(rejection) = catalog.apply(12, CatalogCommand::CancelMove { id }) else {
        panic!("a finished move was cancelled")
    };
    assert!(rejection.to_string().ends_with("its shards are unchanged"), "{rejection}");
    assert_eq!(
        catalog.apply(12, request_state(RequestedRunState::Pause)),
        CommandOutcome::Rejected(CommandRejection::NoRebalance)
    );
}

#[test]
fn planned_move_that_cannot_start_is_skipped() {
    let mut catalog = catalog();
    let mut moves = moves_off_first_group(&catalog);
    moves[0].from = GroupId(3);
    let other = CatalogCommand::StartMove {
        token: "manual".to_owned(),
        shard: moves[1].shard,
        to: GroupId(3),
        max_write_pause_ms: 500,
    };
    catalog.apply(5, apply_plan("p", 4, moves));
    catalog.apply(6, other);
    assert_eq!(catalog.apply(7, begin(0)), CommandOutcome::Done);
    assert_eq!(catalog.apply(8, begin(1)), CommandOutcome::Done);
    let skipped = [MoveSkipReason::ShardRelocated, MoveSkipReason::ConflictingMove].map(RunMoveStatus::Skipped);
    assert_eq!((statuses(&catalog), state(&catalog)), (skipped.to_vec(), RebalanceRunState::Done));
}

#[test]
fn move_with_failed_dependency_is_skipped_unless_source_drains() {
    let mut catalog = catalog();
    let mut moves = moves_off_first_group(&catalog);
    let (source, target) = (GroupId(3), GroupId(2));
    let back = catalog.placements.iter().find(|(_, placement)| placement.group == source).unwrap();
    moves[1] = ShardMove { shard: *back.0, from: source, to: target };
    catalog.apply(5, apply_plan("p", 4, moves));
    catalog.rebalance.as_mut().unwrap().parallel = 2;
    assert_eq!(catalog.next_rebalance_command(Group::can_acknowledge), Some(begin(0)));
    catalog.apply(6, begin(0));
    assert_eq!(catalog.next_rebalance_command(Group::can_acknowledge), None, "the earlier move has not finished");
    catalog.apply(7, CatalogCommand::CancelMove { id: MoveId(6) });
    advance(&mut catalog, 8, MoveId(6), MovePhase::Cancelled);

    let skip = CatalogCommand::SkipPlannedMove { run_began_at: CatalogVersion(5), move_index: 1 };
    assert_eq!(catalog.next_rebalance_command(Group::can_acknowledge), Some(skip.clone()));
    let mut draining = catalog.clone();
    draining.apply(9, CatalogCommand::SetGroupState { id: source, state: GroupState::Draining });
    assert_eq!(draining.next_rebalance_command(Group::can_acknowledge), Some(begin(1)));

    assert_eq!(catalog.apply(9, skip.clone()), CommandOutcome::Done);
    assert_eq!(catalog.apply(10, skip), CommandOutcome::Unchanged);
    assert_eq!(
        (statuses(&catalog)[1].clone(), state(&catalog)),
        (RunMoveStatus::DependencyFailed, RebalanceRunState::Done)
    );
}

#[test]
fn move_waits_until_both_groups_are_steady_and_have_quorum() {
    let mut catalog = catalog();
    let moves = moves_off_first_group(&catalog);
    catalog.apply(5, apply_plan("p", 4, moves));
    let replica = ReplicaId { worker: WorkerId(2), incarnation: Incarnation(1) };
    let steady = |replicas| ReplicationState::initial(replica, [replica.worker].into(), replicas, CatalogVersion(4));
    let fencing = ReplicationState { phase: GroupPhase::Fencing { preferred: None }, ..steady(1) };
    let next = |source: &ReplicationState, target: &ReplicationState| {
        let mut catalog = catalog.clone();
        catalog.groups.get_mut(&GroupId(2)).unwrap().replication = Some(source.clone());
        catalog.groups.get_mut(&GroupId(3)).unwrap().replication = Some(target.clone());
        catalog.next_rebalance_command(Group::can_acknowledge)
    };
    assert_eq!(next(&steady(1), &steady(1)), Some(begin(0)));
    assert_eq!(next(&fencing, &steady(1)), None);
    assert_eq!(next(&steady(1), &fencing), None);
    assert_eq!(next(&steady(1), &steady(2)), None, "too few replicas are in sync");
    assert_eq!(next(&steady(2), &steady(1)), None);
}

#[test]
fn move_that_will_be_skipped_does_not_wait_for_groups() {
    let mut catalog = catalog();
    let moves = moves_off_first_group(&catalog);
    catalog.apply(5, apply_plan("p", 4, moves));
    assert_eq!(catalog.next_rebalance_command(|_| false), None);
    let (mut with_manual_move, shard) = (catalog.clone(), moves_off_first_group(&catalog)[0].shard);
    with_manual_move
        .apply(6, CatalogCommand::StartMove { token: "t".to_owned(), shard, to: GroupId(3), max_write_pause_ms: 500 });
    assert_eq!(with_manual_move.next_rebalance_command(|_| false), Some(begin(0)));
    catalog.apply(6, CatalogCommand::SetGroupState { id: GroupId(3), state: GroupState::Draining });
    assert_eq!(catalog.next_rebalance_command(|_| false), Some(begin(0)));
    catalog.apply(7, begin(0));
    assert_eq!(statuses(&catalog)[0], RunMoveStatus::Skipped(MoveSkipReason::TargetUnavailable));
}

#[test]
fn move_does_not_start_while_it_would_be_queued() {
    let mut catalog = catalog();
    let moves = moves_off_first_group(&catalog);
    catalog.apply(5, apply_plan("p", 4, moves));
    let settings = atoll_proto::CollectionSettings::memory_entries();
    catalog.apply(6, CatalogCommand::PutCollection { name: "late".parse().unwrap(), settings });
    assert_eq!(catalog.next_rebalance_command(|_| true), None, "pausing the run would not stop a queued move");
    catalog.apply(
        7,
        CatalogCommand::MarkCollectionConverged { id: atoll_proto::CollectionId(6), changed_at: CatalogVersion(6) },
    );
    assert_eq!(catalog.next_rebalance_command(|_| true), Some(begin(0)));
}

#[test]
fn pause_lets_moves_finish_and_cancel_rolls_them_back() {
    let mut catalog = running();
    assert_eq!(catalog.apply(7, request_state(RequestedRunState::Pause)), CommandOutcome::Done);
    assert_eq!(catalog.apply(8, request_state(RequestedRunState::Pause)), CommandOutcome::Unchanged);
    assert_eq!((state(&catalog), catalog.moves[&MoveId(6)].phase), (RebalanceRunState::Paused, MovePhase::Planned));
    assert_eq!(catalog.apply(9, request_state(RequestedRunState::Run)), CommandOutcome::Done);
    assert_eq!(catalog.apply(10, request_state(RequestedRunState::Cancel)), CommandOutcome::Done);
    assert_eq!(
        (state(&catalog), catalog.moves[&MoveId(6)].phase),
        (RebalanceRunState::Cancelling, MovePhase::Cancelling)
    );
    assert_eq!(
        catalog.apply(11, request_state(RequestedRunState::Run)),
        CommandOutcome::Rejected(CommandRejection::NoRebalance)
    );
    advance(&mut catalog, 12, MoveId(6), MovePhase::Cancelled);
    assert_eq!(state(&catalog), RebalanceRunState::Cancelled);
    assert_eq!(
        catalog.apply(13, request_state(RequestedRunState::Cancel)),
        CommandOutcome::Unchanged,
        "the first response may have been lost"
    );
    assert_eq!(
        catalog.apply(13, request_state(RequestedRunState::Pause)),
        CommandOutcome::Rejected(CommandRejection::NoRebalance)
    );
    assert_eq!(statuses(&catalog), [RunMoveStatus::Cancelled(MoveId(6)), RunMoveStatus::Waiting]);
}
