//! Membership and replication state of groups with standbys.
//!
//! [`failover::apply_change`] decides which state transitions are allowed. See
//! `docs/explanation/failover.md` for the protocol.
//!
//! A group's generation is a fencing token that increases with each change of primary. An
//! incarnation numbers the successive data directories of one worker.

use super::groups::tombstone_of;
use crate::catalog::{Catalog, CommandOutcome, CommandRejection, Group};
use crate::failover::{self, ReplicationChange};
use atoll_proto::internal::agent::{PostgresInfo, WorkerRegistration};
use atoll_proto::internal::replication::{GroupPhase, GroupSize, ReplicaId, ReplicationState};
use atoll_proto::{CatalogVersion, Generation, GroupId, WorkerId};
use std::collections::BTreeSet;

impl Catalog {
    /// Returns the number of workers in a new group.
    pub fn replicas(&self) -> u32 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.replicas)
    }

    /// Returns the groups that have all their workers, or at least as many as a new group needs.
    pub fn full_groups(&self) -> impl Iterator<Item = (GroupId, &Group)> {
        let is_full = |group: &Group| group.members.len() >= group.replicas().min(self.replicas()) as usize;
        self.groups.iter().filter(move |(_, group)| is_full(group)).map(|(id, group)| (*id, group))
    }

    /// Rejects an agent that does not support replication if its group has or will have standbys.
    pub(super) fn check_replication_support(&self, worker: &WorkerRegistration) -> Option<CommandRejection> {
        let name = super::requested_group_name(worker);
        let group = self.groups.values().find(|group| group.name == name);

        let is_replicated = group.map_or(self.replicas() > 1, |group| group.replication.is_some());
        let is_unsupported = is_replicated && worker.incarnation.is_none();
        is_unsupported.then(|| CommandRejection::ReplicationUnsupported { name: worker.name.to_string() })
    }

    /// Returns the replication state of a new group, or `None` if new groups have one worker.
    pub(super) fn initial_replication_state(
        &self,
        version: u64,
        id: WorkerId,
        first_member: &WorkerRegistration,
    ) -> Option<ReplicationState> {
        let replicas = self.replicas();
        let incarnation = first_member.incarnation.filter(|_| replicas > 1)?;

        let replica = ReplicaId { worker: id, incarnation };
        Some(ReplicationState::initial(replica, BTreeSet::from([id]), replicas, CatalogVersion(version)))
    }

    /// Returns a rejection if the group cannot accept another worker.
    pub(super) fn check_group_capacity(&self, group: &Group) -> Option<CommandRejection> {
        let name = group.name.to_string();
        let Some(replication) = &group.replication else {
            let member = self.primary(group).name.to_string();
            return Some(CommandRejection::GroupTaken { group: name, member });
        };

        if replication.requested_size.is_some() {
            return Some(CommandRejection::ResizePending { group: name });
        }
        (!replication.has_vacancy()).then_some(CommandRejection::GroupFull { group: name, replicas: group.replicas() })
    }

    /// Adds a worker to a group. The leader adds it to the in-sync set later, once it has the data.
    pub(super) fn join_group(&mut self, version: u64, group: GroupId, worker: WorkerId) {
        // From now on, only restore nonces detect a restored data directory.
        self.wal_histories.remove(&group);

        let Some(group) = self.groups.get_mut(&group) else { return };
        group.members.push(worker);

        if let Some(replication) = &mut group.replication {
            debug_assert!(replication.has_vacancy(), "a full group admits no worker");
            replication.workers.insert(worker);
            replication.changed_at = CatalogVersion(version);
        }
    }

    /// Returns whether `server_info` has another member's system identifier, as it does after the
    /// worker was initialized from a base backup.
    pub(super) fn is_clone_of_member(&self, group: &Group, worker: WorkerId, server_info: &PostgresInfo) -> bool {
        let mut others = group.members.iter().filter(|member| **member != worker);
        let has_same_data =
            |other: &WorkerId| self.workers[other].server_info.system_identifier == server_info.system_identifier;

        group.replication.is_some() && others.any(has_same_data)
    }

    /// Returns whether a new agent may take over a lost member's name. This is safe only if no
    /// acknowledged write depends on the member. The new agent takes a base backup like any joining
    /// worker, and the old agent is rejected from then on.
    pub(super) fn is_replaceable(&self, group: &Group, member: WorkerId) -> bool {
        let Some(replication) = &group.replication else { return false };
        replication.primary.worker != member && replication.in_sync.iter().all(|replica| replica.worker != member)
    }

    /// Records that an external tool failed over a group whose replication Atoll does not manage.
    ///
    /// The new primary's WAL may continue from an earlier LSN than the old one reached, so their
    /// LSNs are not comparable. The group therefore gets a new generation.
    pub(super) fn record_external_failover(&mut self, version: u64, id: GroupId) {
        let Some(group) = self.groups.get_mut(&id).filter(|group| group.replication.is_none()) else { return };

        group.generation = Generation(group.generation.0 + 1);
        self.wal_histories.remove(&id);
        self.abort_moves_involving(version, id);
    }

    /// Requests a new size. A group without a replication state first gets one, in which `primary` alone
    /// is the write quorum.
    pub(super) fn resize_group(
        &mut self,
        version: u64,
        id: GroupId,
        primary: ReplicaId,
        size: GroupSize,
    ) -> CommandOutcome {
        let Some(group) = self.groups.get(&id) else {
            return CommandOutcome::Rejected(CommandRejection::NoSuchGroup { group: id.to_string() });
        };
        if let Some(rejection) = self.check_not_restoring() {
            return CommandOutcome::Rejected(rejection);
        }

        let only_primary = || ReplicationState::initial(primary, [group.primary].into(), 1, CatalogVersion(version));
        let state = group.replication.clone().unwrap_or_else(only_primary);
        if *state.latest_size() == size {
            return CommandOutcome::Unchanged;
        }
        if !size.fits(&state.workers) || state.primary.worker != group.primary {
            return CommandOutcome::Rejected(CommandRejection::MembersChanged { group: group.name.to_string() });
        }

        let decided_at = state.changed_at;
        self.groups.insert(id, Group { replication: Some(state), ..group.clone() });
        self.change_group(version, id, decided_at, ReplicationChange::RequestSize { size })
    }

    /// Applies a replication change and updates the group's derived fields. Activating a primary
    /// aborts the group's started moves that have not switched.
    pub(super) fn change_group(
        &mut self,
        version: u64,
        id: GroupId,
        decided_at: CatalogVersion,
        change: ReplicationChange,
    ) -> CommandOutcome {
        let Some(group) = self.groups.get_mut(&id) else { return CommandOutcome::Unchanged };
        let Some(current) = &group.replication else { return CommandOutcome::Unchanged };
        let Some(next) = failover::apply_change(current, decided_at, change, CatalogVersion(version)) else {
            return CommandOutcome::Unchanged;
        };

        group.primary = next.primary.worker;
        group.in_sync = next.in_sync.iter().map(|replica| replica.worker).collect();

        for removed in group.members.extract_if(.., |member| !next.workers.contains(member)) {
            group.removed_workers.extend(self.workers.remove(&removed).map(tombstone_of));
        }

        // Until a new primary is activated, requests still go to the old one under its generation.
        let was_activated = next.phase == GroupPhase::Steady && group.generation != next.generation;
        if was_activated {
            debug_assert!(next.generation > group.generation, "a new primary has a higher generation");
            group.generation = next.generation;
        }
        group.replication = Some(next);

        if was_activated {
            self.abort_moves_involving(version, id);
        }
        CommandOutcome::Done
    }
}

#[cfg(test)]
#[path = "replication_tests.rs"]
mod tests;
