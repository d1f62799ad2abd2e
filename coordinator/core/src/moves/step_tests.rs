//! Tests of the move state machine against the real catalog: the normal path and each rollback.
//!
//! The header of `step.rs` defines marker, cutover, retire and switch.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]
use super::*;
use crate::catalog::testing::{init, worker};
use crate::catalog::{Catalog, CatalogCommand, CommandOutcome, CommandRejection};
use crate::routing::RoutingTable;
use atoll_proto::internal::moves::MoveResponse;
use atoll_proto::{
    CatalogVersion, CollectionId, CollectionName, CollectionSettings, Generation, GroupId, MoveId, ShardId,
};
use std::sync::Arc;

/// Returns a catalog with two groups and one converged collection.
fn catalog() -> Catalog {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(4, 2));
    catalog.apply(3, CatalogCommand::RegisterWorker(worker("w1")));
    catalog.apply(4, CatalogCommand::RegisterWorker(worker("w2")));
    catalog.apply(5, CatalogCommand::MarkCollectionConverged { id: CollectionId(2), changed_at: CatalogVersion(2) });
    assert!(catalog.unconverged_collections().next().is_none());
    catalog
}

/// Starts moving `shard` to the other group. The log index `index` becomes the move's ID.
fn start(catalog: &mut Catalog, index: u64, shard: u32) -> CommandOutcome {
    let to = catalog.groups.keys().find(|group| catalog.placements[&ShardId(shard)].group != **group).copied().unwrap();
    let token = format!("token {index}");
    catalog.apply(index, CatalogCommand::StartMove { token, shard: ShardId(shard), to, max_write_pause_ms: 500 })
}

fn expect_rejection(outcome: CommandOutcome) -> CommandRejection {
    let CommandOutcome::Rejected(rejection) = outcome else { panic!("expected a rejection, got {outcome:?}") };
    rejection
}

/// Returns an agent's successful response. `marker` counts the markers written so far.
fn respond(operation: MoveOperation, marker: &mut u64, hash_sum: &str) -> MoveResponse {
    let table = |name: &str, rows, hash_sum: &str| TableChecksum {
        table: name.to_owned(),
        rows,
        hash_sum: hash_sum.to_owned(),
    };
    let checksums = || Some(vec![table("empty", 0, "0"), table("t", 3, hash_sum)]);
    match operation {
        MoveOperation::WriteMarker | MoveOperation::Fence { .. } => {
            *marker += 1;
            MoveResponse { marker: Some(*marker), ..MoveResponse::done() }
        }
        MoveOperation::ChecksumSource => {
            *marker += 1;
            MoveResponse { marker: Some(*marker), checksums: checksums(), ..MoveResponse::done() }
        }
        MoveOperation::ChecksumCopy => MoveResponse { checksums: checksums(), ..MoveResponse::done() },
        _ => MoveResponse::done(),
    }
}

/// Returns the response of a side that has a single group.
fn side_response(response: MoveResponse) -> SideResponse {
    SideResponse::combine([(GroupId(3), Ok(response))]).unwrap()
}

/// Drives a move to its end, and returns the phases and commands that it went through. `intercept`
/// may replace the successful response to any command.
fn drive(
    catalog: &mut Catalog,
    id: MoveId,
    index: &mut u64,
    mut intercept: impl FnMut(&MoveJob, MoveOperation) -> Option<Result<MoveResponse, String>>,
) -> (Vec<MovePhase>, Vec<(MoveSide, MoveOperation)>) {
    let (mut phases, mut commands) = (vec![catalog.moves[&id].phase], Vec::new());
    let (mut progress, mut marker) = (PhaseProgress { may_start: true, ..PhaseProgress::default() }, 0);
    for _ in 0..10_000 {
        let job = catalog.moves[&id].clone();
        let command = match next_step(&job, &progress) {
            MoveStep::Finished => return (phases, commands),
            MoveStep::Wait { ms } => {
                progress.phase_ms += ms;
                continue;
            }
            MoveStep::Execute(side, operation) => {
                commands.push((side, operation));
                match intercept(&job, operation).unwrap_or_else(|| Ok(respond(operation, &mut marker, "1"))) {
                    Ok(response) => progress.record_response(operation, side_response(response), 5),
                    Err(reason) => progress.record_failure(operation, reason, 5),
                }
                continue;
            }
            MoveStep::Advance(to, phase_result) => {
                CatalogCommand::AdvanceMove { id, decided_at: job.changed_at, to, phase_result }
            }
            MoveStep::MarkCleaned(cleanup) => {
                CatalogCommand::CompleteCleanup { id, decided_at: job.changed_at, cleanup }
            }
        };
        *index += 1;
        assert_eq!(catalog.apply(*index, command.clone()), CommandOutcome::Done, "{command:?}");
        let phase = catalog.moves[&id].phase;
        if phase != job.phase {
            phases.push(phase);
            progress = PhaseProgress { may_start: true, ..PhaseProgress::default() };
        }
    }
    panic!("the move did not finish: {:?}", catalog.moves[&id]);
}

#[test]
fn move_passes_all_phases_and_transfers_ownership() {
    let mut catalog = catalog();
    let from = catalog.placements[&ShardId(1)];
    assert_eq!(start(&mut catalog, 10, 1), CommandOutcome::MoveStarted { id: MoveId(10) });
    let (phases, commands) = drive(&mut catalog, MoveId(10), &mut 10, |_, _| None);
    use MovePhase::*;
    let expected =
        [Planned, Preparing, Copying, Indexing, CatchingUp, Verifying, CatchingUp, Fencing, Switching, Cleaning, Done];
    assert_eq!(phases, expected);
    let job = &catalog.moves[&MoveId(10)];
    assert!(job.cleanups.is_empty() && !job.is_open() && job.rows == Some(3), "{job:?}");
    let placement = catalog.placements[&ShardId(1)];
    assert_eq!((placement.group, placement.generation), (job.target_group(), Generation(from.generation.0 + 1)));
    let position_of = |operation| commands.iter().position(|(_, other)| *other == operation).unwrap();
    let fence = position_of(MoveOperation::Fence { max_pause_ms: 500 });
    let checksum = position_of(MoveOperation::ChecksumSource);
    assert!(position_of(MoveOperation::BuildIndexes) < checksum && checksum < fence);
    assert_eq!(
        commands[fence + 2..fence + 4],
        [
            (MoveSide::Source, MoveOperation::RetireSchema),
            (MoveSide::Target, MoveOperation::TakeOver { max_pause_ms: 500 })
        ]
    );
}

#[test]
fn failed_cutover_is_rolled_back_and_retried() {
    let mut catalog = catalog();
    start(&mut catalog, 10, 1);
    let mut failures = 0;
    let (phases, commands) = drive(&mut catalog, MoveId(10), &mut 10, |job, operation| {
        let fails =
            job.phase == MovePhase::Fencing && matches!(operation, MoveOperation::TakeOver { .. }) && failures < 3;
        failures += u32::from(fails);
        fails.then(|| Err("no response".to_owned()))
    });
    assert_eq!(phases.last(), Some(&MovePhase::Done));
    let job = &catalog.moves[&MoveId(10)];
    assert_eq!((job.attempts, phases.iter().filter(|phase| **phase == MovePhase::Verifying).count()), (3, 1));
    assert_eq!(commands.iter().filter(|(_, operation)| *operation == MoveOperation::UndoRetire).count(), 3);
    let generation = catalog.placements[&ShardId(1)].generation;
    assert_eq!(
        generation.0,
        job.sources[0].generation.0 + 4,
        "a lagging standby may have any of the three earlier names"
    );
}

#[test]
fn repeated_fence_failures_abort_move_and_keep_placement() {
    let mut catalog = catalog();
    let before = catalog.placements.clone();
    start(&mut catalog, 10, 1);
    let (phases, _) = drive(&mut catalog, MoveId(10), &mut 10, |_, operation| {
        matches!(operation, MoveOperation::Fence { .. }).then(|| Err("locked".to_owned()))
    });
    assert_eq!(phases.last(), Some(&MovePhase::Failed));
    let job = &catalog.moves[&MoveId(10)];
    assert!(job.error.as_ref().unwrap().contains("aborted 20 times"), "{job:?}");
    assert!(job.cleanups.is_empty() && catalog.placements == before);
}

#[test]
fn target_lost_in_cutover_does_not_block_writes() {
    let mut catalog = catalog();
    let before = catalog.placements.clone();
    start(&mut catalog, 10, 1);
    let (mut lost, mut attempts) = (false, 0);
    let (phases, commands) = drive(&mut catalog, MoveId(10), &mut 10, |_, operation| {
        lost |= matches!(operation, MoveOperation::TakeOver { .. });
        let to_target = matches!(
            operation,
            MoveOperation::TakeOver { .. }
                | MoveOperation::UndoTakeOver
                | MoveOperation::DropProgress
                | MoveOperation::DropCopy
        );
        attempts += u32::from(to_target && lost);
        (to_target && lost && attempts < MAX_FAILURES + 50).then(|| Err("unreachable".to_owned()))
    });
    assert_eq!(phases.last(), Some(&MovePhase::Failed));
    let retired = commands.iter().position(|(_, operation)| *operation == MoveOperation::RetireSchema).unwrap();
    let restored = commands.iter().position(|(_, operation)| *operation == MoveOperation::UndoRetire).unwrap();
    assert!(restored - retired < 8, "{:?}", &commands[retired..restored]);
    assert!(catalog.moves[&MoveId(10)].cleanups.is_empty() && catalog.placements == before);
}

#[test]
fn permanent_failure_aborts_move_only_before_the_switch() {
    let mut catalog = catalog();
    start(&mut catalog, 10, 1);
    let progress = PhaseProgress { permanent_failure: Some("a view".to_owned()), ..PhaseProgress::default() };
    let step = |phase| next_step(&MoveJob { phase, ..catalog.moves[&MoveId(10)].clone() }, &progress);
    assert_eq!([MovePhase::Preparing, MovePhase::Fencing].map(step), [(); 2].map(|()| abort("a view".to_owned())));
    assert_eq!(step(MovePhase::Switching), advance_to(MovePhase::Cleaning));
}

#[test]
fn unresponsive_host_aborts_move_within_minutes() {
    let mut progress = PhaseProgress::default();
    let mut catalog = catalog();
    start(&mut catalog, 10, 1);
    let job = MoveJob { phase: MovePhase::Indexing, ..catalog.moves[&MoveId(10)].clone() };
    let aborts =
        |progress: &PhaseProgress| matches!(next_step(&job, progress), MoveStep::Advance(MovePhase::Cancelling, _));
    progress.record_failure(MoveOperation::BuildIndexes, "connection lost after two hours".to_owned(), 7_200_000);
    assert!(!aborts(&progress));
    (0..9).for_each(|_| progress.record_failure(MoveOperation::BuildIndexes, "timed out".to_owned(), 36_000));
    assert!(aborts(&progress));

    let cancelling = MoveJob { phase: MovePhase::Cancelling, cleanups: [CleanupItem::Markers].into(), ..job.clone() };
    let mut progress = PhaseProgress::default();
    (0..5).for_each(|_| progress.record_failure(MoveOperation::DropMarkers, "timed out".to_owned(), 10_000));
    assert_eq!(next_step(&cancelling, &progress), MoveStep::Execute(MoveSide::Source, MoveOperation::DropMarkers));
    progress.record_failure(MoveOperation::DropMarkers, "timed out".to_owned(), 10_000);
    assert!(matches!(next_step(&cancelling, &progress), MoveStep::Advance(MovePhase::Cancelled, _)));
}

#[test]
fn marker_missed_by_first_wait_counts_as_late() {
    let mut progress = PhaseProgress::default();
    let (wait, done) = (MoveOperation::CatchUp, || side_response(MoveResponse::done()));
    let write_marker = |progress: &mut PhaseProgress| progress.record_response(MoveOperation::WriteMarker, done(), 1);
    write_marker(&mut progress);
    progress.record_response(wait, side_response(MoveResponse::pending(None)), 1_000);
    progress.record_response(wait, done(), 3);
    assert_eq!(progress.prompt_markers(500), 0, "the first wait took a second");
    write_marker(&mut progress);
    progress.record_failure(wait, "no response".to_owned(), 90_000);
    progress.record_response(wait, done(), 3);
    assert_eq!(progress.prompt_markers(500), 0);
    write_marker(&mut progress);
    progress.record_response(wait, done(), 3);
    assert_eq!(progress.prompt_markers(500), 1);
}

#[test]
fn failed_verifications_do_not_consume_cutover_attempts() {
    let mut catalog = catalog();
    start(&mut catalog, 10, 1);
    let (mut verifications, mut fences) = (0, 0);
    let (phases, _) = drive(&mut catalog, MoveId(10), &mut 10, |_, operation| {
        let attempts = match operation {
            MoveOperation::ChecksumSource => &mut verifications,
            MoveOperation::Fence { .. } => &mut fences,
            _ => return None,
        };
        *attempts += 1;
        (*attempts < MAX_ATTEMPTS).then(|| Err("locked".to_owned()))
    });
    assert_eq!(phases.last(), Some(&MovePhase::Done));
    assert_eq!(catalog.moves[&MoveId(10)].attempts, MAX_ATTEMPTS - 1, "only cutover attempts are counted");
}

#[test]
fn checksum_mismatch_prevents_cutover() {
    let mut catalog = catalog();
    start(&mut catalog, 10, 1);
    let (phases, _) = drive(&mut catalog, MoveId(10), &mut 10, |_, operation| {
        (operation == MoveOperation::ChecksumCopy).then(|| Ok(respond(operation, &mut 0, "2")))
    });
    assert!(!phases.contains(&MovePhase::Fencing));
    assert_eq!(phases.last(), Some(&MovePhase::Failed));
    let error = catalog.moves[&MoveId(10)].error.clone().unwrap();
    assert_eq!(error, "verification failed: table t differs (3 rows on the source, 3 rows on the target)");
}

#[test]
fn cleanup_of_unavailable_target_completes_when_it_returns() {
    let mut catalog = catalog();
    start(&mut catalog, 10, 1);
    let mut index = 10;
    let is_down = std::cell::Cell::new(false);
    let (phases, _) = {
        let mut attempts = 0;
        drive(&mut catalog, MoveId(10), &mut index, |_, operation| {
            if operation == MoveOperation::CopyRows {
                is_down.set(true);
            }
            let to_target = matches!(
                operation,
                MoveOperation::CopyRows
                    | MoveOperation::DropProgress
                    | MoveOperation::DropCopy
                    | MoveOperation::BuildIndexes
            );
            attempts += 1;
            (is_down.get() && to_target && attempts < 200).then(|| Err("unreachable".to_owned()))
        })
    };
    assert_eq!(phases.last(), Some(&MovePhase::Failed));
    assert!(catalog.moves[&MoveId(10)].cleanups.is_empty(), "cleanup completes once the target responds");
}

#[test]
fn unavailable_server_delays_only_its_own_cleanup() {
    for (down_side, phase) in [(MoveSide::Source, MovePhase::Indexing), (MoveSide::Target, MovePhase::Cleaning)] {
        let mut catalog = catalog();
        start(&mut catalog, 10, 1);
        let (mut is_down, mut attempts) = (false, 0);
        let (_, commands) = drive(&mut catalog, MoveId(10), &mut 10, |job, operation| {
            is_down |= job.phase == phase;
            // Fail the index build to force a rollback, whichever side is down.
            let side = match operation {
                MoveOperation::DropMarkers | MoveOperation::DropRetiredSchema => MoveSide::Source,
                MoveOperation::DropProgress | MoveOperation::DropCopy => MoveSide::Target,
                MoveOperation::BuildIndexes => return is_down.then(|| Err("unreachable".to_owned())),
                _ => return None,
            };
            let fails = is_down && side == down_side && attempts < 100;
            attempts += u32::from(fails);
            fails.then(|| Err("unreachable".to_owned()))
        });
        let ignored = [MoveOperation::BuildIndexes, MoveOperation::DropRetiredSchema];
        let last_of = |side| {
            commands
                .iter()
                .rposition(|(command_side, operation)| *command_side == side && !ignored.contains(operation))
                .unwrap()
        };
        let other = if down_side == MoveSide::Source { MoveSide::Target } else { MoveSide::Source };
        let between = &commands[last_of(other)..last_of(down_side)];
        assert!(between.len() > 50, "{down_side:?}: {} attempts after the other side was cleaned up", between.len());
        let dropped = commands.iter().position(|(_, operation)| *operation == MoveOperation::DropRetiredSchema);
        assert!(
            dropped.is_none_or(|position| position > last_of(MoveSide::Target)),
            "the retired schema may be the only surviving copy"
        );
        assert!(catalog.moves[&MoveId(10)].cleanups.is_empty());
    }
}

#[test]
fn switch_from_abandoned_cutover_is_rejected() {
    let mut catalog = catalog();
    start(&mut catalog, 10, 1);
    let (mut index, mut stale_version) = (10, None);
    let mut first_attempt = true;
    drive(&mut catalog, MoveId(10), &mut index, |job, operation| {
        if job.phase == MovePhase::Fencing && first_attempt && operation == MoveOperation::RetireSchema {
            first_attempt = false;
            stale_version = Some(job.changed_at);
            return Some(Err("no response".to_owned()));
        }
        None
    });
    // During a later cutover, propose a switch from the abandoned attempt and one from the current
    // attempt.
    let fenced_at = CatalogVersion(index);
    let job = catalog.moves.get_mut(&MoveId(10)).unwrap();
    (job.phase, job.changed_at) = (MovePhase::Fencing, fenced_at);
    let switch = |decided_at| {
        let (to, phase_result) = (MovePhase::Switching, PhaseResult::default());
        CatalogCommand::AdvanceMove { id: MoveId(10), decided_at, to, phase_result }
    };
    let before = catalog.clone();
    assert_eq!(catalog.apply(index + 1, switch(stale_version.unwrap())), CommandOutcome::Unchanged);
    assert_eq!(catalog, before);
    assert_eq!(catalog.apply(index + 2, switch(fenced_at)), CommandOutcome::Done);
}

#[test]
fn invalid_move_is_rejected_with_reason() {
    let mut catalog = catalog();
    let owner = catalog.placements[&ShardId(1)].group;
    let start_to = |shard, to| CatalogCommand::StartMove {
        token: "t".to_owned(),
        shard: ShardId(shard),
        to: GroupId(to),
        max_write_pause_ms: 500,
    };
    assert!(matches!(expect_rejection(catalog.apply(9, start_to(77, 3))), CommandRejection::NoSuchShard { .. }));
    assert!(matches!(expect_rejection(catalog.apply(9, start_to(1, 77))), CommandRejection::NoSuchGroup { .. }));
    assert!(matches!(expect_rejection(catalog.apply(9, start_to(1, owner.0))), CommandRejection::AlreadyOwner { .. }));
    assert_eq!(start(&mut catalog, 10, 1), CommandOutcome::MoveStarted { id: MoveId(10) });
    assert!(matches!(expect_rejection(start(&mut catalog, 11, 1)), CommandRejection::MoveInProgress { .. }));
    assert_eq!(
        expect_rejection(catalog.apply(12, CatalogCommand::CancelMove { id: MoveId(4) })),
        CommandRejection::NoSuchMove { id: MoveId(4) }
    );
    let retry = CatalogCommand::StartMove {
        token: "token 10".to_owned(),
        shard: ShardId(1),
        to: GroupId(3),
        max_write_pause_ms: 500,
    };
    assert_eq!(
        catalog.apply(13, retry),
        CommandOutcome::MoveStarted { id: MoveId(10) },
        "a repeated token returns the same move"
    );
}

#[test]
fn planned_move_reports_its_wait_reason() {
    let mut catalog = catalog();
    (10..13).zip(0..).for_each(|(index, shard)| drop(start(&mut catalog, index, shard)));
    assert_eq!(catalog.move_wait_reason(MoveId(11)), None);
    let queued = "2 earlier moves of group w1 must finish first; at most 2 run at a time";
    assert_eq!(catalog.move_wait_reason(MoveId(12)).unwrap(), queued);
    catalog.apply(13, CatalogCommand::CancelMove { id: MoveId(10) });
    assert_eq!(catalog.move_wait_reason(MoveId(12)), None, "a move that is only cleaning up does not count");
    let name = "late".parse().unwrap();
    catalog.apply(14, CatalogCommand::PutCollection { name, settings: CollectionSettings::memory_entries() });
    let converging = "collection late is being created or changed on all servers";
    assert_eq!(catalog.move_wait_reason(MoveId(11)).unwrap(), converging);
    catalog.apply(15, CatalogCommand::DropCollection { id: atoll_proto::CollectionId(14) });
    assert_eq!(catalog.move_wait_reason(MoveId(11)), None, "a drop delays no move");
}

#[test]
fn move_waits_only_for_the_moves_of_its_own_groups() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(12, 4));
    for index in 3..7 {
        catalog.apply(index, CatalogCommand::RegisterWorker(worker(&format!("w{index}"))));
    }
    catalog.apply(7, CatalogCommand::MarkCollectionConverged { id: CollectionId(2), changed_at: CatalogVersion(2) });

    let mut is_queued = Vec::new();
    for (index, (from, to)) in (10..).zip([(3, 4), (3, 4), (5, 6), (5, 6), (6, 3)]) {
        let is_free = |shard: &ShardId| !catalog.moves.values().any(|job| job.involves_shard(*shard));
        let owned = catalog.placements.iter().filter(|(_, placement)| placement.group == GroupId(from));
        let shard = owned.map(|(shard, _)| *shard).find(is_free).unwrap();

        let command =
            CatalogCommand::StartMove { token: index.to_string(), shard, to: GroupId(to), max_write_pause_ms: 500 };
        assert_eq!(catalog.apply(index, command), CommandOutcome::MoveStarted { id: MoveId(index) });
        is_queued.push(catalog.move_wait_reason(MoveId(index)).is_some());
    }
    assert_eq!(is_queued, [false, false, false, false, true]);

    catalog.apply(15, CatalogCommand::CancelMove { id: MoveId(10) });
    assert!(catalog.move_wait_reason(MoveId(14)).is_some_and(|reason| reason.contains("group w6")));
    catalog.apply(16, CatalogCommand::CancelMove { id: MoveId(12) });
    assert_eq!(catalog.move_wait_reason(MoveId(14)), None);
}

#[test]
fn collection_changes_are_rejected_while_copy_exists() {
    let mut catalog = catalog();
    start(&mut catalog, 10, 1);
    let name: CollectionName = "late".parse().unwrap();
    let put = || CatalogCommand::PutCollection { name: name.clone(), settings: CollectionSettings::memory_entries() };
    let advance = CatalogCommand::AdvanceMove {
        id: MoveId(10),
        decided_at: CatalogVersion(10),
        to: MovePhase::Preparing,
        phase_result: PhaseResult::default(),
    };
    assert_eq!(catalog.apply(11, advance), CommandOutcome::Done);
    assert!(matches!(expect_rejection(catalog.apply(12, put())), CommandRejection::MoveInProgress { .. }));
    let drop = CatalogCommand::DropCollection { id: CollectionId(2) };
    assert!(matches!(expect_rejection(catalog.apply(13, drop)), CommandRejection::MoveInProgress { .. }));
    assert_eq!(catalog.apply(14, CatalogCommand::CancelMove { id: MoveId(10) }), CommandOutcome::Done);
    assert!(matches!(catalog.apply(15, put()), CommandOutcome::CollectionPut { .. }));
}

#[test]
fn moving_first_shard_keeps_reference_collection_group() {
    let mut catalog = catalog();
    let before = RoutingTable::new(Arc::new(catalog.clone()), None).reference().unwrap().group;
    assert_eq!(catalog.placements[&ShardId(0)].group, before);
    start(&mut catalog, 10, 0);
    assert!(RoutingTable::new(Arc::new(catalog.clone()), None).is_moving(ShardId(0)));
    drive(&mut catalog, MoveId(10), &mut 10, |_, _| None);
    let after = RoutingTable::new(Arc::new(catalog.clone()), None);
    assert!(catalog.placements[&ShardId(0)].group != before && !after.is_moving(ShardId(0)));
    assert_eq!(after.reference().unwrap().group, before);
}
