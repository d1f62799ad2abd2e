//! Applies the commands that start, advance and cancel shard moves.
//!
//! A move is open while it is in progress or has cleanup left. A shard's generation increases with
//! each change of owner, and is part of its schema's name.

use crate::catalog::{Catalog, CommandOutcome, CommandRejection, Placement, ReshardedShard};
use crate::moves::{CleanupItem, MoveJob, MoveSource, MoveTarget, PhaseResult};
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::{CatalogVersion, Generation, GroupId, MoveId, ShardId};

/// The number of finished moves that the catalog retains for display. Older ones are pruned when a
/// move starts.
const MAX_FINISHED_MOVES: usize = 200;

impl Catalog {
    pub(super) fn start_move(
        &mut self,
        version: u64,
        token: String,
        shard: ShardId,
        to: GroupId,
        max_write_pause_ms: u32,
    ) -> CommandOutcome {
        if let Some(id) = self.move_with_token(&token) {
            return CommandOutcome::MoveStarted { id };
        }
        let Placement { group, generation } = match self.check_move(shard, to) {
            Ok(placement) => placement,
            Err(rejection) => return CommandOutcome::Rejected(rejection),
        };

        let sources = vec![MoveSource { shard, group, generation }];
        let targets = vec![MoveTarget { shard, group: to, range: self.shard_range(shard) }];
        let job = MoveJob {
            target_generation: Generation(self.highest_generation(&[shard]).0 + 1),
            ..MoveJob::new(token, sources, targets, generation, CatalogVersion(version), max_write_pause_ms)
        };

        self.insert_move(MoveId(version), job)
    }

    /// Returns the placement of a shard that may move to group `to`.
    fn check_move(&self, shard: ShardId, to: GroupId) -> Result<Placement, CommandRejection> {
        let placement = *self.placements.get(&shard).ok_or(CommandRejection::NoSuchShard { shard })?;
        if placement.group == to {
            return Err(CommandRejection::AlreadyOwner { shard, group: self.group_name(to) });
        }

        self.check_target_group(to)?;
        self.check_no_open_move(shard)?;
        Ok(placement)
    }

    pub(super) fn move_with_token(&self, token: &str) -> Option<MoveId> {
        self.moves.iter().find(|(_, job)| job.token == token).map(|(id, _)| *id)
    }

    pub(super) fn check_target_group(&self, id: GroupId) -> Result<(), CommandRejection> {
        let group = self.groups.get(&id).ok_or_else(|| CommandRejection::NoSuchGroup { group: id.to_string() })?;
        if group.state == GroupState::Draining {
            return Err(CommandRejection::GroupDraining { group: group.name.to_string() });
        }
        Ok(())
    }

    pub(super) fn check_no_open_move(&self, shard: ShardId) -> Result<(), CommandRejection> {
        match self.moves.iter().find(|(_, job)| job.involves_shard(shard) && job.is_open()) {
            Some((id, job)) if job.phase.is_terminal() => Err(CommandRejection::MoveCleanupPending { id: *id, shard }),
            Some((id, _)) => Err(CommandRejection::MoveInProgress { id: *id, shard }),
            None => Ok(()),
        }
    }

    /// Returns the highest generation that any of the shards has had or was offered, even by an
    /// aborted move. A new generation must exceed it.
    pub(super) fn highest_generation(&self, shards: &[ShardId]) -> Generation {
        let jobs = self.moves.values().filter(|job| shards.iter().any(|shard| job.involves_shard(*shard)));
        let placed = shards.iter().filter_map(|shard| self.placements.get(shard)).map(|placement| placement.generation);

        jobs.map(|job| job.target_generation).chain(placed).max().unwrap_or(Generation(1))
    }

    pub(super) fn insert_move(&mut self, id: MoveId, job: MoveJob) -> CommandOutcome {
        debug_assert!(
            job.sources.iter().all(|source| source.generation < job.target_generation),
            "a shard's generation increases with each change of owner"
        );

        self.moves.insert(id, job);
        self.prune_finished_moves();
        CommandOutcome::MoveStarted { id }
    }

    pub(in crate::catalog) fn advance_move(
        &mut self,
        version: u64,
        id: MoveId,
        decided_at: CatalogVersion,
        to: MovePhase,
        phase_result: PhaseResult,
    ) -> CommandOutcome {
        let Some(job) = self.moves.get(&id) else { return CommandOutcome::Unchanged };
        let may_begin = to != MovePhase::Preparing || self.collection_blocking_moves().is_none();
        if job.changed_at != decided_at || !may_begin {
            return CommandOutcome::Unchanged;
        }
        let Some(next) = job.transition(to, CatalogVersion(version), phase_result) else {
            return CommandOutcome::Unchanged;
        };

        if to == MovePhase::Switching {
            self.switch_placements(&next);
            debug_assert!(self.ranges_partition_rows(), "the shards partition all rows after a switch");
        }

        self.record_move_in_run(id, &next);
        self.moves.insert(id, next);
        CommandOutcome::Done
    }

    /// Replaces all of a job's sources by all of its targets.
    pub(crate) fn switch_placements(&mut self, job: &MoveJob) {
        for source in &job.sources {
            self.placements.remove(&source.shard);
        }
        for target in &job.targets {
            self.placements.insert(target.shard, Placement { group: target.group, generation: job.target_generation });
        }

        if job.is_reshard() {
            self.layout.resharded.retain(|shard, _| !job.involves_shard(*shard));
            for MoveTarget { shard, range, .. } in job.targets.iter().cloned() {
                self.layout.resharded.insert(shard, ReshardedShard { range, changed_at: job.changed_at });
            }
        }
    }

    pub(super) fn cancel_move(&mut self, version: u64, id: MoveId) -> CommandOutcome {
        let Some(job) = self.moves.get(&id) else {
            return CommandOutcome::Rejected(CommandRejection::NoSuchMove { id });
        };
        if matches!(job.phase, MovePhase::Cancelling | MovePhase::Cancelled) {
            return CommandOutcome::Unchanged;
        }

        match job.transition(MovePhase::Cancelling, CatalogVersion(version), PhaseResult::default()) {
            Some(next) => {
                self.moves.insert(id, next);
                CommandOutcome::Done
            }
            None => CommandOutcome::Rejected(CommandRejection::TooLateToCancel { id, phase: job.phase }),
        }
    }

    /// Aborts the started moves from or to a group whose primary has changed. A new primary may
    /// lack writes that the target has copied, or rows that the copy committed asynchronously.
    ///
    /// A move that has already switched continues, and keeps its retired schemas until the target's
    /// primary confirms the takeover.
    pub(super) fn abort_moves_involving(&mut self, version: u64, group: GroupId) {
        let cause = format!("the primary of group {} changed", self.group_name(group));
        self.abort_moves(version, &cause, |job| job.involves_group(group));
    }

    /// Aborts the selected moves that have started and have not switched.
    pub(in crate::catalog) fn abort_moves(
        &mut self,
        version: u64,
        cause: &str,
        is_selected: impl Fn(&MoveJob) -> bool,
    ) {
        let has_begun = |job: &MoveJob| job.phase.is_cancellable() && job.phase != MovePhase::Planned;

        for job in self.moves.values_mut().filter(|job| is_selected(job) && has_begun(job)) {
            let error = Some(format!("{cause} during the move; start the move again"));
            let phase_result = PhaseResult { error, ..PhaseResult::default() };
            if let Some(next) = job.transition(MovePhase::Cancelling, CatalogVersion(version), phase_result) {
                *job = next;
            }
        }
    }

    pub(super) fn complete_cleanup(
        &mut self,
        id: MoveId,
        decided_at: CatalogVersion,
        cleanup: CleanupItem,
    ) -> CommandOutcome {
        let Some(job) = self.moves.get_mut(&id).filter(|job| job.changed_at == decided_at) else {
            return CommandOutcome::Unchanged;
        };

        if job.cleanups.remove(&cleanup) { CommandOutcome::Done } else { CommandOutcome::Unchanged }
    }

    /// Returns the shard's move in progress, if any.
    pub fn active_move(&self, shard: ShardId) -> Option<(MoveId, &MoveJob)> {
        let is_active = |(_, job): &(&MoveId, &MoveJob)| job.involves_shard(shard) && !job.phase.is_terminal();
        self.moves.iter().find(is_active).map(|(id, job)| (*id, job))
    }

    /// Returns a rejection if a restore or a move in progress prevents changes to collections.
    pub(in crate::catalog) fn check_collections_mutable(&self) -> Option<CommandRejection> {
        if let Some(rejection) = self.check_not_restoring() {
            return Some(rejection);
        }

        let (id, job) = self.moves.iter().find(|(_, job)| job.blocks_collection_changes())?;
        Some(CommandRejection::MoveInProgress { id: *id, shard: job.shard() })
    }

    fn prune_finished_moves(&mut self) {
        let finished: Vec<MoveId> = self.moves.iter().filter(|(_, job)| !job.is_open()).map(|(id, _)| *id).collect();
        let excess = finished.len().saturating_sub(MAX_FINISHED_MOVES);

        for id in &finished[..excess] {
            self.moves.remove(id);
        }
    }
}

#[cfg(test)]
#[path = "moves_tests.rs"]
mod tests;
