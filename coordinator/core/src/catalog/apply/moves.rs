//! Applies the commands that start, advance and cancel shard moves.
//!
//! A move is open while it is in progress or has cleanup left. A shard's generation increases with
//! each change of owner, and is part of its schema's name.

use crate::catalog::{Catalog, CommandOutcome, CommandRejection, Placement};
use crate::moves::{CleanupItem, MoveJob, PhaseResult};
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::{CatalogVersion, CollectionName, Distribution, Durability, Generation, GroupId, MoveId, ShardId};
use std::collections::BTreeSet;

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
        if let Some((id, _)) = self.moves.iter().find(|(_, job)| job.token == token) {
            return CommandOutcome::MoveStarted { id: *id };
        }
        let Some(placement) = self.placements.get(&shard).copied() else {
            return CommandOutcome::Rejected(CommandRejection::NoSuchShard { shard });
        };
        let Some(target) = self.groups.get(&to) else {
            return CommandOutcome::Rejected(CommandRejection::NoSuchGroup { group: to.to_string() });
        };
        if placement.group == to {
            return CommandOutcome::Rejected(CommandRejection::AlreadyOwner { shard, group: target.name.to_string() });
        }
        if target.state == GroupState::Draining {
            return CommandOutcome::Rejected(CommandRejection::GroupDraining { group: target.name.to_string() });
        }
        if let Some((id, job)) = self.moves.iter().find(|(_, job)| job.shard == shard && job.is_open()) {
            return CommandOutcome::Rejected(match job.phase.is_terminal() {
                false => CommandRejection::MoveInProgress { id: *id, shard },
                true => CommandRejection::MoveCleanupPending { id: *id, shard },
            });
        }
        if let Some(rejection) = self.check_shards_movable() {
            return CommandOutcome::Rejected(rejection);
        }
        // The new generation must exceed that of every earlier move of this shard, even an aborted
        // one.
        let issued = self.moves.values().filter(|job| job.shard == shard).map(|job| job.target_generation);
        let highest = issued.chain([placement.generation]).max().unwrap_or(placement.generation);
        let job = MoveJob {
            token,
            shard,
            from: placement.group,
            to,
            source_generation: placement.generation,
            target_generation: Generation(highest.0 + 1),
            phase: MovePhase::Planned,
            changed_at: CatalogVersion(version),
            max_write_pause_ms,
            verified: false,
            attempts: 0,
            write_pause_ms: None,
            rows: None,
            subscription: None,
            empties_ephemeral: self.empties_ephemeral(),
            error: None,
            cleanups: BTreeSet::new(),
        };
        self.moves.insert(MoveId(version), job);
        self.prune_finished_moves();
        CommandOutcome::MoveStarted { id: MoveId(version) }
    }

    pub(super) fn advance_move(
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
            self.placements.insert(next.shard, Placement { group: next.to, generation: next.target_generation });
        }
        self.record_move_in_run(id, &next);
        self.moves.insert(id, next);
        CommandOutcome::Done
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

    /// Aborts the started moves from or to a group whose primary has changed. Their replication
    /// slots, subscriptions and asynchronously committed rows were on the old primary.
    ///
    /// A move that has already switched continues, because standbys acknowledged all that it still
    /// needs.
    pub(super) fn abort_moves_involving(&mut self, version: u64, group: GroupId) {
        let name = self.group_name(group);
        let has_begun = |job: &MoveJob| job.phase.is_cancellable() && job.phase != MovePhase::Planned;
        let is_affected = |job: &MoveJob| [job.from, job.to].contains(&group) && has_begun(job);
        for (_, job) in self.moves.iter_mut().filter(|(_, job)| is_affected(job)) {
            let error = Some(format!("the primary of group {name} changed during the move; start the move again"));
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
        let is_active = |(_, job): &(&MoveId, &MoveJob)| job.shard == shard && !job.phase.is_terminal();
        self.moves.iter().find(is_active).map(|(id, job)| (*id, job))
    }

    /// Returns a rejection if a move in progress prevents changes to collections.
    pub(super) fn check_collections_mutable(&self) -> Option<CommandRejection> {
        let (id, job) = self.moves.iter().find(|(_, job)| job.blocks_collection_changes())?;
        Some(CommandRejection::MoveInProgress { id: *id, shard: job.shard })
    }

    /// Returns a rejection if no shard can move: an ephemeral collection exists, and the policy
    /// does not allow moves to discard its entries.
    pub fn check_shards_movable(&self) -> Option<CommandRejection> {
        let name = self.ephemeral_collections().next().filter(|_| !self.empties_ephemeral())?;
        Some(CommandRejection::EphemeralCollection { name: name.clone() })
    }

    /// Returns the sharded ephemeral collections, whose unlogged tables PostgreSQL does not
    /// replicate.
    pub fn ephemeral_collections(&self) -> impl Iterator<Item = &CollectionName> {
        let sharded =
            self.collections.values().filter(|collection| collection.settings.distribution == Distribution::Hash);
        sharded
            .filter(|collection| collection.settings.durability == Durability::Ephemeral)
            .map(|collection| &collection.name)
    }

    /// Returns whether the policy allows moves to discard the entries of ephemeral collections.
    pub(crate) fn empties_ephemeral(&self) -> bool {
        self.schedule.as_ref().is_some_and(|schedule| schedule.policy.empties_ephemeral)
    }

    fn prune_finished_moves(&mut self) {
        let finished: Vec<MoveId> = self.moves.iter().filter(|(_, job)| !job.is_open()).map(|(id, _)| *id).collect();
        for id in finished.iter().take(finished.len().saturating_sub(MAX_FINISHED_MOVES)) {
            self.moves.remove(id);
        }
    }
}

#[cfg(test)]
#[path = "moves_tests.rs"]
mod tests;
