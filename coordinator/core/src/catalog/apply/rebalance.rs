//! Applies the commands that start and control a rebalance run, and chooses the run's next command.
//!
//! A run executes the shard moves of one plan. A move depends on the earlier moves out of its
//! target and into its source. A scheduled run may be limited to a time window.

use crate::catalog::{Catalog, CatalogCommand, CommandOutcome, CommandRejection, Group};
use crate::moves::MoveJob;
use crate::rebalance::{RebalanceRun, RequestedRunState, RunMove, RunMoveStatus, ShardMove};
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::moves::{DEFAULT_MAX_WRITE_PAUSE_MS, MovePhase};
use atoll_proto::api::rebalance::MoveSkipReason;
use atoll_proto::internal::replication::GroupPhase;
use atoll_proto::{CatalogVersion, MoveId};

impl Catalog {
    /// Returns the next command that the leader should propose for the current rebalance run, or
    /// `None` if it has to wait. `can_acknowledge` returns whether a group can acknowledge writes
    /// now.
    pub fn next_rebalance_command(&self, can_acknowledge: impl Fn(&Group) -> bool) -> Option<CatalogCommand> {
        let run = self.rebalance.as_ref()?;
        let run_began_at = run.began_at;
        let move_index = run.next_move()?;
        if run.moves_in_progress().count() >= self.max_parallel_moves(run) as usize {
            return None;
        }

        let planned @ ShardMove { shard, from, to } = run.moves[move_index].planned;
        let source = self.groups.get(&from);
        let target = self.groups.get(&to);

        // Moves off a draining group proceed even if they make the balance worse.
        let is_draining = source.is_some_and(|group| group.state == GroupState::Draining);
        if run.has_failed_dependency(move_index) && !is_draining {
            return Some(CatalogCommand::SkipPlannedMove { run_began_at, move_index });
        }
        if run.has_pending_dependency(move_index) && !is_draining {
            return None;
        }

        let begin = CatalogCommand::BeginPlannedMove { run_began_at, move_index };
        // If the move will be skipped anyway, do not wait for its groups, which may never recover.
        let is_on_source = self.placements.get(&shard).is_some_and(|placement| placement.group == from);
        let is_blocked = self.moves.values().any(|job| job.involves_shard(shard) && job.is_open());
        let is_target_unavailable = target.is_none_or(|group| group.state == GroupState::Draining);
        if !is_on_source || is_blocked || is_target_unavailable {
            return Some(begin);
        }

        // A change of primary would abort the move, and a group that cannot acknowledge writes
        // would stall it.
        let is_ready = |group: &Group| group.has_stable_primary() && can_acknowledge(group);
        if !source.is_none_or(is_ready) || !target.is_none_or(is_ready) {
            return None;
        }

        // Start only a move that can run at once. A queued move would start copying later on its
        // own, even after the run was paused or its window ended.
        self.next_move_wait_reason(planned).is_none().then_some(begin)
    }

    /// Returns the run's limit on concurrent moves. A scheduled run also obeys the current policy,
    /// which may have been lowered since the run started.
    pub fn max_parallel_moves(&self, run: &RebalanceRun) -> u32 {
        let schedule = self.schedule.as_ref().filter(|_| run.scheduled.is_some());
        schedule.map_or(run.parallel, |schedule| run.parallel.min(schedule.policy.max_parallel_moves.max(1)))
    }

    pub(super) fn apply_plan(
        &mut self,
        version: u64,
        plan_id: String,
        planned_at: CatalogVersion,
        parallel: u32,
        moves: Vec<ShardMove>,
    ) -> CommandOutcome {
        if let Some(run) = &self.rebalance {
            if run.plan_id == plan_id {
                return CommandOutcome::Unchanged;
            }
            if run.is_active() {
                return CommandOutcome::Rejected(CommandRejection::RebalanceInProgress {
                    plan_id: run.plan_id.clone(),
                });
            }
        }

        let changed_at = self.layout_changed_at();
        if changed_at > planned_at {
            return CommandOutcome::Rejected(CommandRejection::StalePlan { planned_at, changed_at });
        }

        let moves = moves.into_iter().map(|planned| RunMove { planned, status: RunMoveStatus::Waiting }).collect();
        let began_at = CatalogVersion(version);
        self.rebalance = Some(RebalanceRun {
            plan_id,
            began_at,
            parallel: parallel.max(1),
            requested_state: RequestedRunState::Run,
            failures: 0,
            moves,
            scheduled: None,
        });
        CommandOutcome::Done
    }

    pub(super) fn begin_planned_move(
        &mut self,
        version: u64,
        run_began_at: CatalogVersion,
        move_index: usize,
    ) -> CommandOutcome {
        // The proposer may have seen an older state of the run.
        let run =
            self.rebalance.as_ref().filter(|run| run.began_at == run_began_at && run.next_move() == Some(move_index));
        let Some(run) = run else { return CommandOutcome::Unchanged };

        let ShardMove { shard, from, to } = run.moves[move_index].planned;
        let token = format!("{} {move_index}", run.plan_id);
        let outcome = match self.placements.get(&shard) {
            Some(placement) if placement.group == from => {
                self.start_move(version, token, shard, to, DEFAULT_MAX_WRITE_PAUSE_MS)
            }
            Some(_) | None => CommandOutcome::Rejected(CommandRejection::NoSuchShard { shard }),
        };

        let (status, outcome) = if let CommandOutcome::MoveStarted { id } = outcome {
            (RunMoveStatus::InProgress(id), outcome)
        } else if let CommandOutcome::Rejected(rejection) = outcome {
            (RunMoveStatus::Skipped(skip_reason(&rejection)), CommandOutcome::Done)
        } else {
            return outcome;
        };

        if let Some(run) = &mut self.rebalance {
            run.moves[move_index].status = status;
        }
        outcome
    }

    pub(super) fn skip_planned_move(&mut self, run_began_at: CatalogVersion, move_index: usize) -> CommandOutcome {
        let run =
            self.rebalance.as_mut().filter(|run| run.began_at == run_began_at && run.next_move() == Some(move_index));
        let Some(run) = run else { return CommandOutcome::Unchanged };

        run.moves[move_index].status = RunMoveStatus::DependencyFailed;
        CommandOutcome::Done
    }

    pub(super) fn request_run_state(&mut self, version: u64, requested: RequestedRunState) -> CommandOutcome {
        if self.rebalance.as_ref().is_some_and(|run| run.requested_state == RequestedRunState::Cancel) {
            // A repeated cancel succeeds even after the run has ended, because the first response
            // may have been lost.
            return if requested == RequestedRunState::Cancel {
                CommandOutcome::Unchanged
            } else {
                CommandOutcome::Rejected(CommandRejection::NoRebalance)
            };
        }
        let Some(run) = self.rebalance.as_mut().filter(|run| run.is_active()) else {
            return CommandOutcome::Rejected(CommandRejection::NoRebalance);
        };

        // An operator has taken control, so the schedule no longer pauses or resumes this run.
        let was_scheduled = run.scheduled.take().is_some();
        if run.requested_state == requested {
            return if was_scheduled { CommandOutcome::Done } else { CommandOutcome::Unchanged };
        }

        run.requested_state = requested;
        run.failures = 0;

        if requested == RequestedRunState::Cancel {
            let in_progress: Vec<MoveId> = run.moves_in_progress().map(|(id, _)| id).collect();
            for id in in_progress {
                // A move whose target already owns the shard rejects this and runs to completion.
                self.cancel_move(version, id);
            }
        }
        CommandOutcome::Done
    }

    /// Records a finished move's result in the current run, if the move belongs to it.
    pub(super) fn record_move_in_run(&mut self, id: MoveId, job: &MoveJob) {
        let status = match job.phase {
            MovePhase::Done => RunMoveStatus::Moved(id),
            MovePhase::Cancelled => RunMoveStatus::Cancelled(id),
            MovePhase::Failed => RunMoveStatus::Failed(id, job.error.clone().unwrap_or_default()),
            MovePhase::Planned
            | MovePhase::Preparing
            | MovePhase::Copying
            | MovePhase::Indexing
            | MovePhase::CatchingUp
            | MovePhase::Verifying
            | MovePhase::Fencing
            | MovePhase::Switching
            | MovePhase::Cleaning
            | MovePhase::Cancelling => return,
        };

        if let Some(run) = &mut self.rebalance {
            run.record_move_end(id, status);
        }
    }

    /// Returns the version of the last change to the groups or placements that plans are based on.
    /// Placements change only through moves and resharding jobs, which are both in `moves`, or
    /// initially when a group registers.
    fn layout_changed_at(&self) -> CatalogVersion {
        let moves = self.moves.values().map(|job| job.changed_at);
        let groups = self.groups.iter().map(|(id, group)| CatalogVersion(id.0).max(group.state_changed_at));
        let removed = self.removed_groups.values().map(|group| group.removed_at);

        moves.chain(groups).chain(removed).max().unwrap_or(CatalogVersion(0))
    }
}

impl Group {
    /// Returns whether no failover or switchover is in progress.
    pub fn has_stable_primary(&self) -> bool {
        self.replication.as_ref().is_none_or(|replication| replication.phase == GroupPhase::Steady)
    }
}

/// Maps a rejected move to the reason recorded in the run. `begin_planned_move` uses `NoSuchShard`
/// for a shard that has left the planned source.
fn skip_reason(rejection: &CommandRejection) -> MoveSkipReason {
    match rejection {
        CommandRejection::MoveInProgress { .. } | CommandRejection::MoveCleanupPending { .. } => {
            MoveSkipReason::ConflictingMove
        }
        CommandRejection::GroupDraining { .. } | CommandRejection::NoSuchGroup { .. } => {
            MoveSkipReason::TargetUnavailable
        }
        CommandRejection::NoSuchShard { .. }
        | CommandRejection::AlreadyOwner { .. }
        | CommandRejection::WorkerRemoved { .. }
        | CommandRejection::LastActiveGroup { .. }
        | CommandRejection::GroupNotDraining { .. }
        | CommandRejection::GroupHoldsShards { .. }
        | CommandRejection::GroupHasMove { .. }
        | CommandRejection::NextCopyStale { .. }
        | CommandRejection::LaterCopyInSync { .. }
        | CommandRejection::LastInSyncCopy { .. }
        | CommandRejection::CopyIsAuthoritative { .. }
        | CommandRejection::AlreadyInitialized { .. }
        | CommandRejection::NotInitialized
        | CommandRejection::NameTaken { .. }
        | CommandRejection::WorkerReplaced { .. }
        | CommandRejection::GroupTaken { .. }
        | CommandRejection::GroupFull { .. }
        | CommandRejection::ResizePending { .. }
        | CommandRejection::MembersChanged { .. }
        | CommandRejection::ReplicationUnsupported { .. }
        | CommandRejection::DataDirectoryChanged { .. }
        | CommandRejection::GroupMismatch { .. }
        | CommandRejection::SettingsConflict { .. }
        | CommandRejection::BeingDropped { .. }
        | CommandRejection::ReembedInProgress { .. }
        | CommandRejection::ReembedSwitched { .. }
        | CommandRejection::NameIsTable { .. }
        | CommandRejection::NoSuchCollection { .. }
        | CommandRejection::NameIsCollection { .. }
        | CommandRejection::NameIsAlias { .. }
        | CommandRejection::AliasOfAlias { .. }
        | CommandRejection::CollectionHasAlias { .. }
        | CommandRejection::ShardIndivisible { .. }
        | CommandRejection::AlreadyDedicated { .. }
        | CommandRejection::NotDedicated { .. }
        | CommandRejection::InvalidSpread { .. }
        | CommandRejection::TooManyShards
        | CommandRejection::NoActiveGroup
        | CommandRejection::RestoreInProgress
        | CommandRejection::RestoredWorkerExpected { .. }
        | CommandRejection::NoSuchMove { .. }
        | CommandRejection::TooLateToCancel { .. }
        | CommandRejection::RebalanceInProgress { .. }
        | CommandRejection::StalePlan { .. }
        | CommandRejection::NoRebalance
        | CommandRejection::KeyNotValid
        | CommandRejection::FirstKeyNotAdmin
        | CommandRejection::LastAdminKey { .. }
        | CommandRejection::LastKey { .. }
        | CommandRejection::NoSuchKey { .. }
        | CommandRejection::KeyTaken { .. }
        | CommandRejection::SqlLoginTaken { .. }
        | CommandRejection::TooManySqlLogins
        | CommandRejection::TooManyKeys => MoveSkipReason::ShardRelocated,
    }
}

#[cfg(test)]
#[path = "rebalance_tests.rs"]
mod tests;
