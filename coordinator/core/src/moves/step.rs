//! The leader's state machine for a move. [`next_step`] lists the protocol's phases in order.
//!
//! The decision depends only on the catalog's job and on the progress observed in the current
//! phase. Every command can be repeated safely, so a new leader restarts the phase from its
//! beginning.
//!
//! A *marker* is a numbered snapshot of the source. It has *arrived* once the copy contains every
//! change that it sees. The *cutover* (phase `Fencing`) blocks writes on the source and *retires*
//! its schema by renaming it. The *switch* then makes the target the owner in the catalog.
//!
//! A side of a resharding job can have several groups. Each of them executes every command of its
//! side, and [`SideResponse`] combines their responses.

use super::job::{CleanupItem, MoveJob, MoveSide, PhaseResult};
use super::responses::SideResponse;
use atoll_proto::GroupId;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::moves::{MoveOperation, TableChecksum};
use std::collections::BTreeMap;

/// The copy counts as caught up if the target receives a marker within this time, or within the
/// job's write pause limit if that is longer.
const CAUGHT_UP_THRESHOLD_MS: u64 = 500;
/// The cutover starts after this many consecutive prompt markers. The copies advance
/// only while they wait for a marker, so each wait leaves a backlog in proportion to its duration.
const PROMPT_MARKERS_BEFORE_CUTOVER: usize = 3;
/// The move is aborted if the copy has not caught up after this long.
const CATCH_UP_TIMEOUT_MS: u64 = 60 * 60 * 1_000;
/// The cap on the exponential backoff between verification or cutover attempts.
const MAX_BACKOFF_MS: u64 = 10_000;
/// The move is aborted after this many failed verification attempts, or as many failed cutovers.
const MAX_ATTEMPTS: u32 = 20;
/// Before the switch, the move is aborted after this many consecutive command failures.
const MAX_FAILURES: u32 = 60;
/// The move is also aborted once consecutive failures have taken this long in total. With an
/// unresponsive host, each failure is slow.
const FAILING_TIMEOUT_MS: u64 = 5 * 60 * 1_000;
/// The most that one failure adds to `failing_ms`, so that a long command that fails late does not
/// abort the move by itself.
const MAX_MS_PER_FAILURE: u64 = 30_000;
/// After this many consecutive failures, the move ends and the remaining cleanup is deferred.
const MAX_CLEANUP_FAILURES: u32 = 30;
/// Cleanup is also deferred once consecutive failures have taken this long in total. With an
/// unresponsive host, 30 attempts would take more than 5 minutes.
const CLEANUP_FAILING_TIMEOUT_MS: u64 = 60_000;
/// Cleanup continues with another item after this many consecutive failures.
const FAILURES_PER_ITEM: u32 = 3;
/// The retired schema is kept for this long, for searches that were in flight at the switch.
const DROP_RETIRED_DELAY_MS: u64 = 3_000;

/// The leader's in-memory progress in the current phase of a move. It is reset in each phase, and
/// losing it is safe.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PhaseProgress {
    /// The operations that have completed in this phase.
    pub completed: Vec<MoveOperation>,
    /// The latest marker that each source group wrote.
    pub markers: BTreeMap<GroupId, u64>,
    /// True until `markers` have arrived on every target.
    pub awaits_markers: bool,
    /// The time that each round of markers took to arrive, since the last failure or repeated wait.
    pub marker_delays_ms: Vec<u64>,
    /// The sources' checksums as of `markers`.
    pub source_checksums: Option<Vec<TableChecksum>>,
    /// The targets' checksums as of `markers`. `None` until the targets have computed them.
    pub target_checksums: Option<Vec<TableChecksum>>,
    /// The time since this leader started to work on the phase.
    pub phase_ms: u64,
    /// The value of `phase_ms` at which the first source blocked its writes. It is 0 until the sources
    /// have responded to `Fence`, and if a previous leader took the lock.
    pub locked_at_ms: u64,
    /// The value of `phase_ms` at the first response to `CatchUp`.
    pub first_wait_ended_ms: Option<u64>,
    /// The number of consecutive command failures.
    pub failures: u32,
    /// The total duration of the consecutive failures, each capped at 30 seconds.
    pub failing_ms: u64,
    /// True if a wait for `markers` has failed or returned before they arrived.
    pub marker_was_late: bool,
    /// The latest error.
    pub last_failure: Option<String>,
    /// An error that a retry cannot fix. It aborts the move unless the shard has switched.
    pub permanent_failure: Option<String>,
    /// True if a planned move may start: it is within the limit on concurrent moves, and no
    /// collection change blocks it.
    pub may_start: bool,
}

/// The leader's next action for a move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MoveStep {
    /// Send this operation to the primary's agent in each group of that side.
    Execute(MoveSide, MoveOperation),
    /// Propose the transition to this phase.
    Advance(MovePhase, PhaseResult),
    /// Propose removing this cleanup item, whose work is done.
    MarkCleaned(CleanupItem),
    /// Decide again after this delay.
    Wait { ms: u64 },
    /// The move has ended and needs no more cleanup.
    Finished,
}

impl PhaseProgress {
    /// Records a side's response to an operation. Any response ends a run of failures, even if the
    /// operation is still pending.
    pub fn record_response(&mut self, operation: MoveOperation, response: SideResponse, elapsed_ms: u64) {
        let SideResponse { done, markers, checksums } = response;

        self.failures = 0;
        self.failing_ms = 0;

        if operation == MoveOperation::CatchUp {
            self.first_wait_ended_ms.get_or_insert(self.phase_ms + elapsed_ms);
        }
        if !done {
            self.marker_was_late |= operation == MoveOperation::CatchUp;
            return;
        }

        match operation {
            MoveOperation::WriteMarker | MoveOperation::Fence { .. } => {
                self.markers = markers;
                self.awaits_markers = true;
                self.marker_was_late = false;
            }
            MoveOperation::CatchUp => {
                // The duration of this command measures the delay only if it was the first wait.
                if self.marker_was_late {
                    self.marker_delays_ms.clear();
                } else {
                    self.marker_delays_ms.push(elapsed_ms);
                }
                self.awaits_markers = false;
            }
            MoveOperation::ChecksumSource => {
                self.markers = markers;
                self.source_checksums = checksums;
            }
            MoveOperation::ChecksumCopy => self.target_checksums = checksums,
            MoveOperation::PrepareSource
            | MoveOperation::CreateCopy
            | MoveOperation::CopyRows
            | MoveOperation::BuildIndexes
            | MoveOperation::FreezeCopy
            | MoveOperation::RetireSchema
            | MoveOperation::TakeOver { .. }
            | MoveOperation::UndoRetire
            | MoveOperation::UndoTakeOver
            | MoveOperation::DropProgress
            | MoveOperation::DropCopy
            | MoveOperation::DropMarkers
            | MoveOperation::DropRetiredSchema => {}
        }

        self.completed.push(operation);
    }

    /// Records that an operation failed or has an unknown outcome.
    pub fn record_failure(&mut self, operation: MoveOperation, reason: String, elapsed_ms: u64) {
        self.failures += 1;
        self.failing_ms += elapsed_ms.min(MAX_MS_PER_FAILURE);

        self.marker_was_late |= operation == MoveOperation::CatchUp;
        // The copy falls behind until the retry.
        self.marker_delays_ms.clear();
        self.last_failure = Some(reason);
    }

    /// Returns the part of the cutover that counts against the job's write pause limit.
    pub fn paused_ms(&self) -> u64 {
        self.phase_ms.saturating_sub(self.locked_at_ms)
    }

    /// Returns the number of consecutive times that the latest markers arrived promptly.
    fn prompt_markers(&self, max_write_pause_ms: u32) -> usize {
        let threshold_ms = CAUGHT_UP_THRESHOLD_MS.max(u64::from(max_write_pause_ms));
        self.marker_delays_ms.iter().rev().take_while(|delay_ms| **delay_ms <= threshold_ms).count()
    }

    /// Returns the error that aborts a move before its switch, if there is one.
    fn abort_reason(&self) -> Option<&str> {
        if let Some(error) = &self.permanent_failure {
            return Some(error.as_str());
        }
        if self.failures < MAX_FAILURES && self.failing_ms < FAILING_TIMEOUT_MS {
            return None;
        }

        Some(self.last_failure.as_deref().unwrap_or("an agent repeatedly failed to execute a move command"))
    }

    fn should_defer_cleanup(&self) -> bool {
        self.failures >= MAX_CLEANUP_FAILURES || self.failing_ms >= CLEANUP_FAILING_TIMEOUT_MS
    }

    fn is_completed(&self, operation: MoveOperation) -> bool {
        self.completed.contains(&operation)
    }
}

/// Returns the leader's next action for a move.
pub fn next_step(job: &MoveJob, progress: &PhaseProgress) -> MoveStep {
    if job.phase.is_cancellable()
        && let Some(reason) = progress.abort_reason()
    {
        return abort(reason.to_owned());
    }

    match job.phase {
        MovePhase::Planned if progress.may_start => advance_to(MovePhase::Preparing),
        MovePhase::Planned => MoveStep::Wait { ms: 200 },
        MovePhase::Preparing => preparing_step(progress),
        MovePhase::Copying => first_pending(progress, &[(MoveSide::Target, MoveOperation::CopyRows)])
            .unwrap_or_else(|| advance_to(MovePhase::Indexing)),
        MovePhase::Indexing => first_pending(progress, &[(MoveSide::Target, MoveOperation::BuildIndexes)])
            .unwrap_or_else(|| advance_to(MovePhase::CatchingUp)),
        MovePhase::CatchingUp => catching_up_step(job, progress),
        MovePhase::Verifying => verifying_step(progress),
        MovePhase::Fencing => fencing_step(job, progress),
        MovePhase::Switching => advance_to(MovePhase::Cleaning),
        MovePhase::Cleaning if progress.should_defer_cleanup() => advance_to(MovePhase::Done),
        MovePhase::Cleaning => cleanup_step(job, progress).unwrap_or_else(|| advance_to(MovePhase::Done)),
        MovePhase::Done => cleanup_step(job, progress).unwrap_or(MoveStep::Finished),
        MovePhase::Cancelling => cancelling_step(job, progress),
        MovePhase::Cancelled | MovePhase::Failed => rollback_step(job, progress).unwrap_or(MoveStep::Finished),
    }
}

fn advance_to(phase: MovePhase) -> MoveStep {
    MoveStep::Advance(phase, PhaseResult::default())
}

fn abort(error: String) -> MoveStep {
    MoveStep::Advance(MovePhase::Cancelling, PhaseResult { error: Some(error), ..PhaseResult::default() })
}

fn first_pending(progress: &PhaseProgress, commands: &[(MoveSide, MoveOperation)]) -> Option<MoveStep> {
    commands
        .iter()
        .find(|(_, operation)| !progress.is_completed(*operation))
        .map(|(side, operation)| MoveStep::Execute(*side, *operation))
}

fn preparing_step(progress: &PhaseProgress) -> MoveStep {
    let commands = [(MoveSide::Source, MoveOperation::PrepareSource), (MoveSide::Target, MoveOperation::CreateCopy)];

    first_pending(progress, &commands).unwrap_or_else(|| advance_to(MovePhase::Copying))
}

/// Rolls back a failed cutover, if there was one. Then sends markers until they arrive promptly.
fn catching_up_step(job: &MoveJob, progress: &PhaseProgress) -> MoveStep {
    if job.may_be_retired() {
        return undo_cutover_step(progress);
    }

    if job.attempts >= MAX_ATTEMPTS {
        return abort(describe_exhausted_attempts(job));
    }

    // A target responds only once its first marker has arrived, however large the backlog is.
    let started_ms = progress.first_wait_ended_ms.unwrap_or(progress.phase_ms);
    if progress.phase_ms.saturating_sub(started_ms) > CATCH_UP_TIMEOUT_MS {
        return abort(
            "the target failed to catch up with the source; retry with fewer writes or a longer write pause".to_owned(),
        );
    }

    // The backoff precedes the markers, so they also cover the changes that it lets accumulate.
    let backoff_ms = match job.attempts {
        0 => 0,
        attempts => (100 << attempts.min(10)).min(MAX_BACKOFF_MS),
    };
    if progress.phase_ms < backoff_ms {
        return MoveStep::Wait { ms: backoff_ms - progress.phase_ms };
    }

    if progress.awaits_markers {
        return MoveStep::Execute(MoveSide::Target, MoveOperation::CatchUp);
    }

    let required = if job.verified { PROMPT_MARKERS_BEFORE_CUTOVER } else { 1 };
    if progress.prompt_markers(job.max_write_pause_ms) < required {
        return MoveStep::Execute(MoveSide::Source, MoveOperation::WriteMarker);
    }

    advance_to(if job.verified { MovePhase::Fencing } else { MovePhase::Verifying })
}

fn describe_exhausted_attempts(job: &MoveJob) -> String {
    let MoveJob { attempts, max_write_pause_ms, .. } = job;
    if !job.verified {
        return format!(
            "verification was aborted {attempts} times: see the logs of the source's and the target's agents"
        );
    }

    format!(
        "the cutover was aborted {attempts} times: the leader's log has the causes. Usually another session \
         holds locks on the tables, or the write pause would exceed {max_write_pause_ms} ms"
    )
}

/// Undoes the locks and renames of a failed cutover, whichever groups have executed them.
fn undo_cutover_step(progress: &PhaseProgress) -> MoveStep {
    // The sources come first, so writes resume even if no target responds.
    let commands = [(MoveSide::Source, MoveOperation::UndoRetire), (MoveSide::Target, MoveOperation::UndoTakeOver)];

    first_pending(progress, &commands).unwrap_or(MoveStep::MarkCleaned(CleanupItem::RetiredSchema))
}

/// Compares the checksums of both sides at the same marker. A mismatch aborts the move.
fn verifying_step(progress: &PhaseProgress) -> MoveStep {
    if progress.failures > 0 {
        // Both sides must compute their checksums at the same marker. Catching up again ensures
        // that all markers of this attempt have arrived before the next attempt starts.
        return advance_to(MovePhase::CatchingUp);
    }

    if !progress.is_completed(MoveOperation::FreezeCopy) {
        return MoveStep::Execute(MoveSide::Target, MoveOperation::FreezeCopy);
    }
    let Some(source) = &progress.source_checksums else {
        return MoveStep::Execute(MoveSide::Source, MoveOperation::ChecksumSource);
    };
    let Some(target) = &progress.target_checksums else {
        return MoveStep::Execute(MoveSide::Target, MoveOperation::ChecksumCopy);
    };

    if let Some(mismatch) = describe_mismatch(source, target) {
        return abort(mismatch);
    }

    // The copy has fallen behind during verification, so it catches up again.
    let rows = Some(source.iter().map(|table| table.rows).sum());
    MoveStep::Advance(MovePhase::CatchingUp, PhaseResult { rows, ..PhaseResult::default() })
}

/// Returns an error message for the first table that differs, or `None` if the checksums match.
fn describe_mismatch(source: &[TableChecksum], target: &[TableChecksum]) -> Option<String> {
    let mut source = source.to_vec();
    let mut target = target.to_vec();
    source.sort();
    target.sort();

    if source == target {
        return None;
    }

    let only_on_source = source.iter().find(|checksum| !target.contains(checksum));
    let only_on_target = target.iter().find(|checksum| !source.contains(checksum));
    let mismatched = only_on_source.or(only_on_target)?;

    let rows = |checksums: &[TableChecksum]| {
        let found = checksums.iter().find(|checksum| checksum.table == mismatched.table);
        found.map_or_else(|| "no table".to_owned(), |checksum| format!("{} rows", checksum.rows))
    };
    let source_rows = rows(&source);
    let target_rows = rows(&target);
    Some(format!(
        "verification failed: table {} differs ({source_rows} on the source, {target_rows} on the target)",
        mismatched.table
    ))
}

/// Performs the cutover: locks every source, waits for the last markers, and renames the sources'
/// schemas and then the targets'. Each command starts only after all groups completed the last.
fn fencing_step(job: &MoveJob, progress: &PhaseProgress) -> MoveStep {
    if progress.failures > 0 || progress.paused_ms() > u64::from(job.max_write_pause_ms) {
        // The catalog must leave this phase before any rename is undone. From then on it rejects a
        // `Switching` proposal that may still be in flight.
        return advance_to(MovePhase::CatchingUp);
    }

    let max_pause_ms = job.max_write_pause_ms;
    let commands = [
        (MoveSide::Source, MoveOperation::Fence { max_pause_ms }),
        (MoveSide::Target, MoveOperation::CatchUp),
        (MoveSide::Source, MoveOperation::RetireSchema),
        (MoveSide::Target, MoveOperation::TakeOver { max_pause_ms }),
    ];

    first_pending(progress, &commands).unwrap_or_else(|| advance_to(MovePhase::Switching))
}

/// Returns the next cleanup action after the switch, or `None` if no item is left.
fn cleanup_step(job: &MoveJob, progress: &PhaseProgress) -> Option<MoveStep> {
    debug_assert!(job.phase.has_switched(), "a retired schema is dropped only after the switch");

    let mut items =
        vec![(CleanupItem::Progress, MoveOperation::DropProgress), (CleanupItem::Markers, MoveOperation::DropMarkers)];
    if !job.cleanups.contains(&CleanupItem::Progress) {
        // `DropProgress` has confirmed that every target still has its takeover. Until then, the
        // retired schema may be the only surviving copy.
        items.push((CleanupItem::RetiredSchema, MoveOperation::DropRetiredSchema));
    }

    let step = next_cleanup(job, progress, &items)?;
    let drops_retired = step == MoveStep::Execute(MoveSide::Source, MoveOperation::DropRetiredSchema);
    if drops_retired && progress.phase_ms < DROP_RETIRED_DELAY_MS {
        return Some(MoveStep::Wait { ms: DROP_RETIRED_DELAY_MS - progress.phase_ms });
    }
    Some(step)
}

/// Rolls the move back, then ends it as `Failed` if it has an error and as `Cancelled` otherwise.
fn cancelling_step(job: &MoveJob, progress: &PhaseProgress) -> MoveStep {
    let terminal_phase = match &job.error {
        Some(_) => MovePhase::Failed,
        None => MovePhase::Cancelled,
    };

    if !job.may_be_retired() && progress.should_defer_cleanup() {
        // A server is unresponsive. End the move, so that nothing waits for it. Its cleanup items
        // stay on the job and are retried.
        return advance_to(terminal_phase);
    }

    rollback_step(job, progress).unwrap_or_else(|| advance_to(terminal_phase))
}

/// Returns the next rollback action, or `None` if no item is left. The source's schema is renamed
/// back first, because writes are blocked until then.
fn rollback_step(job: &MoveJob, progress: &PhaseProgress) -> Option<MoveStep> {
    debug_assert!(!job.phase.has_switched(), "a copy that has become the shard is never dropped");

    let undo = job.may_be_retired().then(|| clean_up(progress, CleanupItem::RetiredSchema, MoveOperation::UndoRetire));

    // If one of several source groups stays down, every second attempt lets the other groups clean
    // up. None of those commands drops a retired schema or its record.
    let has_several_sources = job.groups(MoveSide::Source).len() > 1;
    let skips_undo = has_several_sources && progress.should_defer_cleanup() && progress.failures % 2 == 1;
    if undo.is_some() && !skips_undo {
        return undo;
    }

    let items = [
        (CleanupItem::Progress, MoveOperation::DropProgress),
        (CleanupItem::Copy, MoveOperation::DropCopy),
        (CleanupItem::Markers, MoveOperation::DropMarkers),
    ];
    next_cleanup(job, progress, &items).or(undo)
}

/// Returns the action for the first of `items` that the job still has. Repeated failures rotate
/// through the items, so an unresponsive server delays only its own cleanup.
fn next_cleanup(job: &MoveJob, progress: &PhaseProgress, items: &[(CleanupItem, MoveOperation)]) -> Option<MoveStep> {
    let steps: Vec<MoveStep> = items
        .iter()
        .filter(|(cleanup, _)| job.cleanups.contains(cleanup))
        .map(|(cleanup, operation)| clean_up(progress, *cleanup, *operation))
        .collect();

    let position = ((progress.failures / FAILURES_PER_ITEM) as usize).checked_rem(steps.len())?;
    let finished = steps.iter().find(|step| matches!(step, MoveStep::MarkCleaned(_)));
    finished.or(steps.get(position)).cloned()
}

fn clean_up(progress: &PhaseProgress, cleanup: CleanupItem, operation: MoveOperation) -> MoveStep {
    if progress.is_completed(operation) {
        MoveStep::MarkCleaned(cleanup)
    } else {
        MoveStep::Execute(cleanup.side(), operation)
    }
}

#[cfg(test)]
#[path = "step_reshard_tests.rs"]
mod reshard_tests;
#[cfg(test)]
#[path = "step_tests.rs"]
mod tests;
