//! Tests of single steps of jobs with several groups on a side.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::ReshardRequest;
use crate::catalog::testing::{JOB_PHASES, advance_job, start_reshard, two_groups};
use crate::moves::MoveSource;

/// Returns a spread over 3 groups that has gone through `phases`.
fn spread(phases: &[MovePhase]) -> MoveJob {
    let mut catalog = two_groups(&["w1", "w2", "w3"]);
    let id = start_reshard(&mut catalog, ReshardRequest::Spread { namespace: "large".parse().unwrap(), shards: 3 });
    advance_job(&mut catalog, id, phases);
    catalog.moves[&id].clone()
}

/// Executes the next step, which must be a command, and returns its operation.
fn execute(job: &MoveJob, progress: &mut PhaseProgress, elapsed_ms: u64) -> MoveOperation {
    let step = next_step(job, progress);
    let MoveStep::Execute(_, operation) = step else { panic!("expected a command: {step:?}") };
    let checksums = Some(vec![TableChecksum { table: "t".to_owned(), rows: 3, hash_sum: "1".to_owned() }]);
    progress.record_response(operation, SideResponse { done: true, checksums, ..SideResponse::default() }, elapsed_ms);
    operation
}

/// Returns the distinct operations that the leader sends while every command fails.
fn operations_despite_failures(job: &MoveJob) -> Vec<MoveOperation> {
    let (mut progress, mut operations) = (PhaseProgress::default(), Vec::new());
    for _ in 0..20 {
        let step = next_step(job, &progress);
        let MoveStep::Execute(_, operation) = step else { panic!("expected a command: {step:?}") };
        progress.record_failure(operation, "one group is down".to_owned(), 5);
        if !operations.contains(&operation) {
            operations.push(operation);
        }
    }
    operations
}

#[test]
fn verified_job_catches_up_again() {
    let (job, mut progress) = (spread(&JOB_PHASES[..5]), PhaseProgress::default());
    let operations = [(); 3].map(|()| execute(&job, &mut progress, 5));
    assert_eq!(operations[2], MoveOperation::ChecksumCopy);
    let verified = PhaseResult { rows: Some(3), ..PhaseResult::default() };
    assert_eq!(next_step(&job, &progress), MoveStep::Advance(MovePhase::CatchingUp, verified));
}

#[test]
fn cutover_requires_consecutive_prompt_markers() {
    let (job, mut progress) = (spread(&JOB_PHASES[..6]), PhaseProgress::default());
    for delay_ms in [5, 5, CAUGHT_UP_THRESHOLD_MS + 1, 5, 5, 5] {
        assert_eq!(execute(&job, &mut progress, 5), MoveOperation::WriteMarker);
        assert_eq!(execute(&job, &mut progress, delay_ms), MoveOperation::CatchUp);
    }
    assert_eq!(next_step(&job, &progress), advance_to(MovePhase::Fencing));
}

#[test]
fn longer_write_pause_admits_slower_markers() {
    let job = MoveJob { max_write_pause_ms: 2_000, ..spread(&JOB_PHASES[..6]) };
    let mut progress = PhaseProgress::default();

    for delay_ms in [2_001, 900, 900, 900] {
        assert_eq!(execute(&job, &mut progress, 5), MoveOperation::WriteMarker);
        assert_eq!(execute(&job, &mut progress, delay_ms), MoveOperation::CatchUp);
    }
    assert_eq!(next_step(&job, &progress), advance_to(MovePhase::Fencing));
}

#[test]
fn write_pause_limit_counts_from_the_lock() {
    let job = spread(&JOB_PHASES[..7]);
    let mut progress = PhaseProgress::default();
    assert_eq!(execute(&job, &mut progress, 400), MoveOperation::Fence { max_pause_ms: 500 });
    progress.locked_at_ms = 350;

    progress.phase_ms = 850;
    assert_eq!(next_step(&job, &progress), MoveStep::Execute(MoveSide::Target, MoveOperation::CatchUp));

    progress.phase_ms = 851;
    assert_eq!(next_step(&job, &progress), advance_to(MovePhase::CatchingUp));
}

#[test]
fn failed_cutover_restores_sources_before_it_contacts_targets() {
    let job = spread(&[&JOB_PHASES[..7], &[MovePhase::CatchingUp]].concat());
    let mut progress = PhaseProgress::default();
    assert_eq!(execute(&job, &mut progress, 5), MoveOperation::UndoRetire);
    assert_eq!(execute(&job, &mut progress, 5), MoveOperation::UndoTakeOver);
    assert_eq!(next_step(&job, &progress), MoveStep::MarkCleaned(CleanupItem::RetiredSchema));
}

#[test]
fn dead_group_does_not_hold_back_rollback_of_other_groups() {
    let job = spread(&[MovePhase::Preparing, MovePhase::Cancelling, MovePhase::Cancelled]);
    let expected = [MoveOperation::DropProgress, MoveOperation::DropCopy, MoveOperation::DropMarkers];
    assert_eq!(operations_despite_failures(&job), expected);
}

#[test]
fn retired_schemas_remain_until_every_target_has_responded() {
    let expected = [MoveOperation::DropProgress, MoveOperation::DropMarkers];
    assert_eq!(operations_despite_failures(&spread(&JOB_PHASES)), expected);
}

#[test]
fn dead_source_does_not_hold_back_rollback_after_a_cutover() {
    let mut job = spread(&[&JOB_PHASES[..7], &[MovePhase::Cancelling]].concat());
    let other_group = job.targets.iter().map(|target| target.group).find(|group| *group != job.source_group());
    job.sources.push(MoveSource { group: other_group.unwrap(), ..job.sources[0] });

    let (mut progress, mut operations) = (PhaseProgress::default(), Vec::new());
    for _ in 0..2 * MAX_CLEANUP_FAILURES {
        let step = next_step(&job, &progress);
        let MoveStep::Execute(_, operation) = step else { panic!("expected a command: {step:?}") };
        progress.record_failure(operation, "one group is down".to_owned(), 5);
        operations.push(operation);
    }
    let (early, late) = operations.split_at(MAX_CLEANUP_FAILURES as usize);
    assert!(early.iter().all(|operation| *operation == MoveOperation::UndoRetire));
    assert!(late.windows(2).all(|pair| pair.contains(&MoveOperation::UndoRetire)));
    for operation in [MoveOperation::DropProgress, MoveOperation::DropCopy, MoveOperation::DropMarkers] {
        assert!(late.contains(&operation), "{operation:?}");
    }
    assert!(!late.contains(&MoveOperation::DropRetiredSchema));
}

#[test]
fn copies_remain_while_the_only_source_is_retired_and_down() {
    let job = spread(&[&JOB_PHASES[..7], &[MovePhase::Cancelling]].concat());
    let mut progress = PhaseProgress::default();

    for _ in 0..2 * MAX_CLEANUP_FAILURES {
        assert_eq!(next_step(&job, &progress), MoveStep::Execute(MoveSide::Source, MoveOperation::UndoRetire));
        progress.record_failure(MoveOperation::UndoRetire, "the source is down".to_owned(), 5);
    }
}

#[test]
fn catch_up_timeout_starts_when_the_first_marker_arrives() {
    let (job, mut progress) = (spread(&JOB_PHASES[..4]), PhaseProgress::default());
    assert_eq!(execute(&job, &mut progress, 5), MoveOperation::WriteMarker);
    assert_eq!(execute(&job, &mut progress, 2 * CATCH_UP_TIMEOUT_MS), MoveOperation::CatchUp);
    progress.phase_ms = 3 * CATCH_UP_TIMEOUT_MS;
    assert_eq!(execute(&job, &mut progress, 5), MoveOperation::WriteMarker);
    progress.phase_ms += 1;
    assert!(matches!(next_step(&job, &progress), MoveStep::Advance(MovePhase::Cancelling, _)));
}
