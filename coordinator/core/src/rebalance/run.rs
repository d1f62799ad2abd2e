//! The catalog's record of a rebalance plan being executed, and the choice of its next move.
//!
//! The record alone determines what happens next, so a new leader can resume a run. A failed move
//! does not stop the others, because each improves the balance on its own. The exceptions are moves
//! that depend on the failed one ([`RebalanceRun::has_failed_dependency`]). After
//! [`MAX_RUN_FAILURES`] failures the run pauses, because further moves would probably fail too.

use super::ShardMove;
use atoll_proto::api::rebalance::{MoveSkipReason, RebalanceRunState};
use atoll_proto::types::limits::MAX_MOVES_PER_GROUP;
use atoll_proto::{CatalogVersion, GroupId, MoveId, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The number of failed moves, since the run started or resumed, at which the run pauses.
pub const MAX_RUN_FAILURES: u32 = 3;

/// One execution of a rebalance plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalanceRun {
    /// The plan's ID. Applying the same plan twice yields a single run.
    pub plan_id: String,
    /// The catalog version at which the run started.
    pub began_at: CatalogVersion,
    /// The maximum number of concurrent moves.
    pub parallel: u32,
    pub requested_state: RequestedRunState,
    /// The number of failed moves since the run started or last resumed.
    pub failures: u32,
    /// The plan's moves in execution order.
    pub moves: Vec<RunMove>,
    /// Set while the schedule controls the run. `None` if an operator started the run or changed
    /// its state, or if it paused because of failures.
    pub scheduled: Option<ScheduleWindow>,
}

/// The time window of a run that the schedule started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleWindow {
    /// The end of the window, in Unix seconds. No further moves start until the next scheduled
    /// time. `None` if the run continues to completion.
    pub until_s: Option<i64>,
}

/// The most recently requested state of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RequestedRunState {
    /// Keep starting moves.
    Run,
    /// Start no more moves until resumed.
    Pause,
    /// Start no more moves, and roll back those in progress where possible.
    Cancel,
}

/// A planned move and its status within a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunMove {
    #[serde(flatten)]
    pub planned: ShardMove,
    pub status: RunMoveStatus,
}

/// The status of a planned move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunMoveStatus {
    /// The move has not started.
    Waiting,
    InProgress(MoveId),
    /// The move completed.
    Moved(MoveId),
    /// The move was cancelled on request, and the shard stayed on the source.
    Cancelled(MoveId),
    /// The move failed with this error, and the shard stayed on the source.
    Failed(MoveId, String),
    /// The move could not be started.
    Skipped(MoveSkipReason),
    /// The move was not started, because an earlier move that it depends on did not happen. On its
    /// own, it could make the balance worse.
    DependencyFailed,
}

impl RunMoveStatus {
    /// Returns true if the move ended with the shard still on its source group.
    fn leaves_shard_on_source(&self) -> bool {
        match self {
            Self::Cancelled(_)
            | Self::Failed(..)
            | Self::Skipped(MoveSkipReason::ConflictingMove | MoveSkipReason::TargetUnavailable)
            | Self::DependencyFailed => true,
            Self::Waiting | Self::InProgress(_) | Self::Moved(_) | Self::Skipped(MoveSkipReason::ShardRelocated) => {
                false
            }
        }
    }
}

impl RebalanceRun {
    /// Returns the index of the move to start now, or `None` if none may start. Moves of other groups overtake
    /// those of a group whose limit this run has reached.
    pub fn next_move(&self) -> Option<usize> {
        let is_at_limit = self.moves_in_progress().count() >= self.parallel as usize;
        if self.requested_state != RequestedRunState::Run || is_at_limit {
            return None;
        }

        // A plan can move a shard twice. The second move waits for the first to finish.
        let is_moving = |shard: ShardId| self.moves_in_progress().any(|(_, other)| other == shard);
        let busy_groups = self.busy_groups();
        let is_ready = |RunMove { planned, status }: &RunMove| {
            *status == RunMoveStatus::Waiting
                && !busy_groups.iter().any(|group| planned.involves_group(*group))
                && !is_moving(planned.shard)
        };

        self.moves.iter().position(is_ready)
    }

    /// Returns the groups whose limit on concurrent moves this run has reached.
    fn busy_groups(&self) -> Vec<GroupId> {
        let mut counts: BTreeMap<GroupId, usize> = BTreeMap::new();
        for entry in self.moves.iter().filter(|entry| matches!(entry.status, RunMoveStatus::InProgress(_))) {
            *counts.entry(entry.planned.from).or_default() += 1;
            *counts.entry(entry.planned.to).or_default() += 1;
        }

        counts.retain(|_, count| *count >= MAX_MOVES_PER_GROUP);
        counts.into_keys().collect()
    }

    /// Returns true if the move at `index` depends on an earlier move that did not happen.
    pub fn has_failed_dependency(&self, index: usize) -> bool {
        self.dependencies(index).any(RunMoveStatus::leaves_shard_on_source)
    }

    /// Returns true if the move at `index` depends on an earlier move that has not ended yet.
    pub fn has_pending_dependency(&self, index: usize) -> bool {
        self.dependencies(index).any(|status| matches!(status, RunMoveStatus::Waiting | RunMoveStatus::InProgress(_)))
    }

    /// Returns the statuses of the earlier moves that justify the move at `index`: those out of its
    /// target, and those into its source.
    fn dependencies(&self, index: usize) -> impl Iterator<Item = &RunMoveStatus> {
        let ShardMove { from, to, .. } = self.moves[index].planned;
        let is_dependency = move |entry: &&RunMove| entry.planned.from == to || entry.planned.to == from;
        self.moves[..index].iter().filter(is_dependency).map(|entry| &entry.status)
    }

    /// Returns the move ID and shard of each move in progress.
    pub fn moves_in_progress(&self) -> impl Iterator<Item = (MoveId, ShardId)> {
        self.moves.iter().filter_map(|entry| match entry.status {
            RunMoveStatus::InProgress(id) => Some((id, entry.planned.shard)),
            RunMoveStatus::Waiting
            | RunMoveStatus::Moved(_)
            | RunMoveStatus::Cancelled(_)
            | RunMoveStatus::Failed(..)
            | RunMoveStatus::Skipped(_)
            | RunMoveStatus::DependencyFailed => None,
        })
    }

    /// Derives the run's reported state from the requested state and the moves' statuses.
    pub fn state(&self) -> RebalanceRunState {
        let has_active = self.moves_in_progress().next().is_some();
        let has_waiting = self.moves.iter().any(|entry| entry.status == RunMoveStatus::Waiting);

        match self.requested_state {
            RequestedRunState::Cancel if has_active => RebalanceRunState::Cancelling,
            RequestedRunState::Cancel => RebalanceRunState::Cancelled,
            RequestedRunState::Run | RequestedRunState::Pause if !has_active && !has_waiting => RebalanceRunState::Done,
            RequestedRunState::Run => RebalanceRunState::Running,
            RequestedRunState::Pause => RebalanceRunState::Paused,
        }
    }

    /// Returns true if the run has not ended. A paused run is still active.
    pub fn is_active(&self) -> bool {
        match self.state() {
            RebalanceRunState::Running | RebalanceRunState::Paused | RebalanceRunState::Cancelling => true,
            RebalanceRunState::None | RebalanceRunState::Done | RebalanceRunState::Cancelled => false,
        }
    }

    /// Returns true if the run is paused until the next scheduled time.
    pub fn is_awaiting_window(&self) -> bool {
        self.scheduled.is_some() && self.requested_state == RequestedRunState::Pause && self.is_active()
    }

    /// Records how a move ended, and pauses the run after too many failures. Does nothing if the
    /// move is not in progress in this run.
    pub fn record_move_end(&mut self, id: MoveId, status: RunMoveStatus) {
        debug_assert!(!matches!(status, RunMoveStatus::Waiting | RunMoveStatus::InProgress(_)), "the status is final");

        let Some(entry) = self.moves.iter_mut().find(|entry| entry.status == RunMoveStatus::InProgress(id)) else {
            return;
        };

        if matches!(status, RunMoveStatus::Failed(..)) {
            self.failures += 1;
        }
        entry.status = status;

        if self.requested_state == RequestedRunState::Run && self.failures >= MAX_RUN_FAILURES {
            self.requested_state = RequestedRunState::Pause;
            self.scheduled = None;
        }
    }
}

#[cfg(test)]
#[path = "run_tests.rs"]
mod tests;
