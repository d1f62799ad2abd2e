//! Applies the commands that drain and remove groups.
//!
//! A group is a primary and its standbys, if any. A draining group receives no new shards, and can
//! be removed once it owns none. An open move is in progress or has cleanup left.

use crate::catalog::{Catalog, CommandOutcome, CommandRejection, Group, RemovedGroup, RemovedWorker, Worker};
use crate::moves::{CleanupItem, MoveJob};
use atoll_proto::api::admin::GroupState;
use atoll_proto::internal::agent::WorkerRegistration;
use atoll_proto::{CatalogVersion, GroupId};

impl Catalog {
    pub(super) fn set_group_state(&mut self, version: u64, id: GroupId, state: GroupState) -> CommandOutcome {
        let Some(group) = self.groups.get(&id) else {
            return CommandOutcome::Rejected(CommandRejection::NoSuchGroup { group: id.to_string() });
        };
        if group.state == state {
            return CommandOutcome::Unchanged;
        }

        // A restored group owns no shards yet, so it could otherwise be drained and removed.
        if let Some(rejection) = self.check_not_restoring() {
            return CommandOutcome::Rejected(rejection);
        }
        // Keep at least one group active, so that shards always have somewhere to go.
        if state == GroupState::Draining && self.active_groups().all(|(other, _)| other == id) {
            return CommandOutcome::Rejected(CommandRejection::LastActiveGroup { group: group.name.to_string() });
        }

        let changed = Group { state, state_changed_at: CatalogVersion(version), ..group.clone() };
        self.groups.insert(id, changed);
        CommandOutcome::Done
    }

    pub(super) fn remove_group(&mut self, version: u64, id: GroupId, lost: bool) -> CommandOutcome {
        if let Some(rejection) = self.check_group_removal(id, lost) {
            return CommandOutcome::Rejected(rejection);
        }
        let Some(group) = self.groups.remove(&id) else { return CommandOutcome::Unchanged };

        // Drop the cleanup tasks that no remaining group has. Only a lost group can still have any.
        // This never releases a retired schema early: an open job's shards cannot move, so every
        // target group of a job that has switched still owns a shard and cannot be removed.
        for job in self.moves.values_mut().filter(|job| job.phase.is_terminal()) {
            job.cleanups = cleanups_on(job, |group| self.groups.contains_key(&group)).collect();
        }

        let members = group.members.iter().filter_map(|member| self.workers.remove(member));
        let workers = members.map(tombstone_of).chain(group.removed_workers).collect();
        let removed = RemovedGroup { name: group.name, workers, removed_at: CatalogVersion(version) };
        self.removed_groups.insert(id, removed);
        debug_assert!(self.workers.values().all(|worker| worker.group != id), "no worker outlives its group");

        self.remove_group_copies(version, id);
        self.wal_histories.remove(&id);
        self.acknowledge_losses(id);
        CommandOutcome::Done
    }

    /// Returns the reason that a group cannot be removed, or `None` if it can be or does not exist.
    /// `lost` means that the group's servers are permanently lost.
    pub fn check_group_removal(&self, id: GroupId, lost: bool) -> Option<CommandRejection> {
        let group = self.groups.get(&id)?;
        let name = group.name.to_string();
        let shards = self.placements.values().filter(|placement| placement.group == id).count() as u32;

        if group.state != GroupState::Draining {
            return Some(CommandRejection::GroupNotDraining { group: name });
        }
        if shards > 0 {
            return Some(CommandRejection::GroupHoldsShards { group: name, shards });
        }

        // The other groups of an ended job clean up without a lost group.
        let is_abandoned = |job: &MoveJob| lost && job.phase.is_terminal();
        let blocks_removal = |job: &MoveJob| job.is_open() && job.involves_group(id) && !is_abandoned(job);
        if let Some((id, job)) = self.moves.iter().find(|(_, job)| blocks_removal(job)) {
            return Some(CommandRejection::GroupHasMove { group: name, id: *id, shard: job.shard() });
        }

        // Every group has a copy of each reference collection, and the oldest group's is
        // authoritative. See `RoutingTable::reference`.
        if self.groups.keys().next() == Some(&id) { self.check_oldest_group_removal(lost) } else { None }
    }

    /// Rejects the registration of a removed worker, or of a new agent with a removed worker's
    /// data.
    pub(crate) fn check_not_removed(&self, worker: &WorkerRegistration) -> Option<CommandRejection> {
        let is_member = self.workers.values().any(|existing| existing.uid == worker.uid);
        let same_data = |tombstone: &RemovedWorker| {
            let RemovedWorker { uid: _, system_identifier, database } = tombstone;
            *system_identifier == worker.server_info.system_identifier && *database == worker.postgres.database
        };
        let is_match = |tombstone: &RemovedWorker| tombstone.uid == worker.uid || (!is_member && same_data(tombstone));

        let of_removed_groups = self.removed_groups.values().map(|group| (&group.name, &group.workers));
        let of_groups = self.groups.values().map(|group| (&group.name, &group.removed_workers));
        let (group, _) = of_removed_groups.chain(of_groups).find(|(_, tombstones)| tombstones.iter().any(is_match))?;

        Some(CommandRejection::WorkerRemoved { name: worker.name.to_string(), group: group.to_string() })
    }

    /// Returns the worker that already uses a new agent's database, as happens when a second agent
    /// is started for an external server. Always `None` if groups have standbys, which share their
    /// data by design.
    ///
    /// The proposer must check this, as with [`Catalog::find_renamed_worker`]. [`Catalog::apply`]
    /// does not.
    pub fn find_worker_on_database(&self, registration: &WorkerRegistration) -> Option<&Worker> {
        if self.replicas() != 1 || self.worker(&registration.name).is_some() {
            return None;
        }

        // Compare the address too, because servers cloned from one image share a system identifier.
        let database = (&registration.server_info.system_identifier, &registration.postgres);
        self.workers.values().find(|existing| database == (&existing.server_info.system_identifier, &existing.postgres))
    }
}

pub(super) fn tombstone_of(worker: Worker) -> RemovedWorker {
    RemovedWorker {
        uid: worker.uid,
        system_identifier: worker.server_info.system_identifier,
        database: worker.postgres.database,
    }
}

/// Returns the move's pending cleanup tasks that run on at least one of the selected groups.
fn cleanups_on(job: &MoveJob, is_selected: impl Fn(GroupId) -> bool) -> impl Iterator<Item = CleanupItem> {
    job.cleanups.iter().copied().filter(move |cleanup| job.groups(cleanup.side()).into_iter().any(&is_selected))
}

#[cfg(test)]
#[path = "groups_tests.rs"]
mod tests;
