//! Read-only queries on the catalog.

use super::embedding::reembed::ReembedState;
use super::{Catalog, Collection, Group, Worker};
use crate::moves::{MoveJob, MoveSide};
use crate::rebalance::ShardMove;
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::internal::agent::{DesiredCollection, DesiredShard, DesiredState, Mirror, WorkerRegistration};
use atoll_proto::internal::moves::MoveSpec;
use atoll_proto::types::limits::MAX_MOVES_PER_GROUP;
use atoll_proto::{CollectionId, CollectionName, Distribution, GroupId, MoveId, WorkerId, WorkerName};

impl Catalog {
    /// Returns the version of the Raft log entry at `index`.
    pub fn version_at(&self, index: u64) -> u64 {
        index + self.version_offset
    }

    /// Returns the ID by which workers and archives know the cluster. `None` before it is initialized.
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster.as_ref().map(|cluster| cluster.id.as_str())
    }

    /// Returns true if the cluster has never placed a shard, and so cannot hold entries.
    pub fn is_new(&self) -> bool {
        self.placements.is_empty() && self.restore.is_none()
    }

    /// Looks up a collection by name, in any state.
    pub fn collection(&self, name: &CollectionName) -> Option<(CollectionId, &Collection)> {
        self.collections.iter().find(|(_, collection)| collection.name == *name).map(|(id, found)| (*id, found))
    }

    /// Returns the name of the collection that `name` points to, or `name` if it is not an alias.
    pub fn resolve_alias<'a>(&'a self, name: &'a CollectionName) -> &'a CollectionName {
        self.aliases.get(name).unwrap_or(name)
    }

    /// Looks up a worker by name.
    pub fn worker(&self, name: &WorkerName) -> Option<(WorkerId, &Worker)> {
        self.workers.iter().find(|(_, worker)| worker.name == *name).map(|(id, found)| (*id, found))
    }

    /// Returns the worker that has this agent's UID under a different name. Admitting the agent
    /// would put two workers on one database.
    ///
    /// The proposer must check this. [`Catalog::apply`] does not, so that existing Raft logs replay
    /// to the same state.
    pub fn find_renamed_worker(&self, registration: &WorkerRegistration) -> Option<&Worker> {
        let keeps_name = self.worker(&registration.name).is_some_and(|(_, worker)| worker.uid == registration.uid);
        self.workers.values().find(|worker| !keeps_name && worker.uid == registration.uid)
    }

    /// Returns the group's primary.
    pub fn primary(&self, group: &Group) -> &Worker {
        // `apply` adds and removes a group together with its workers.
        self.workers.get(&group.primary).expect("a group's primary is a registered worker")
    }

    /// Returns the desired state of a group's servers, or `None` before the cluster is initialized.
    pub fn desired_state(&self, group: GroupId) -> Option<DesiredState> {
        let cluster = self.cluster.as_ref()?;

        let owned = self.placements.iter().filter(|(_, placement)| placement.group == group);
        let shards =
            owned.map(|(shard, placement)| DesiredShard { shard: *shard, generation: placement.generation }).collect();

        let mut desired = DesiredState {
            cluster_id: cluster.id.clone(),
            catalog_version: self.version,
            group,
            shards,
            spread_namespaces: self.spread_namespaces(),
            collections: Vec::new(),
            dropping: Vec::new(),
            mirrors: Vec::new(),
            moves: self.open_moves(group),
            catalog: None,
            sql_logins: self.sql_logins.clone(),
        };

        for (id, collection) in &self.collections {
            self.add_desired_tables(&mut desired, *id, collection);
        }
        Some(desired)
    }

    /// Adds a collection, and the other tables of its re-embedding job, with the settings that apply to
    /// the group.
    fn add_desired_tables(&self, desired: &mut DesiredState, id: CollectionId, collection: &Collection) {
        let is_dropping = collection.state == CollectionState::Dropping;
        let mut tables = vec![(id, collection.table_name(), &collection.settings, is_dropping)];

        if let Some(job) = &collection.reembed {
            let other = &job.other;
            tables.push((other.id, &other.name, &other.settings, is_dropping || job.state != ReembedState::Building));
            desired.mirrors.push(match job.state {
                ReembedState::Building | ReembedState::Cancelling => Mirror { source: id, target: other.id },
                ReembedState::Switched => Mirror { source: other.id, target: id },
            });
        }

        for (id, name, settings, is_dropping) in tables {
            let settings = self.settings_for_group(settings, desired.group);
            let table = DesiredCollection { id, name: name.clone(), settings, reindex_epoch: collection.reindex_epoch };

            let list = if is_dropping { &mut desired.dropping } else { &mut desired.collections };
            list.push(table);
        }
    }

    /// Returns the groups that can receive shards.
    pub fn active_groups(&self) -> impl Iterator<Item = (GroupId, &Group)> {
        let active = self.groups.iter().filter(|(_, group)| group.state == GroupState::Active);
        active.map(|(id, group)| (*id, group))
    }

    /// Returns the name of a current or removed group, or an empty string for an unknown ID.
    pub fn group_name(&self, id: GroupId) -> String {
        let current = self.groups.get(&id).map(|group| &group.name);
        let name = current.or_else(|| self.removed_groups.get(&id).map(|removed| &removed.name));
        name.map(ToString::to_string).unwrap_or_default()
    }

    /// Returns the oldest [`super::FORMAT`] that can express the catalog.
    pub fn min_format(&self) -> u32 {
        1
    }

    /// Returns the moves from or to `group` that are in progress or have cleanup left.
    fn open_moves(&self, group: GroupId) -> Vec<MoveId> {
        self.moves.iter().filter(|(_, job)| job.is_open() && job.involves_group(group)).map(|(id, _)| *id).collect()
    }

    /// Returns the specification that the agent of `group` needs to execute a move. Returns `None` if
    /// the move does not exist.
    pub fn move_spec(&self, id: MoveId, group: GroupId) -> Option<MoveSpec> {
        let job = self.moves.get(&id)?;
        let primary_of = |group: GroupId| self.groups.get(&group).map(|found| self.primary(found));

        let sources = job.sources.iter().filter(|source| self.groups.contains_key(&source.group)).copied().collect();
        let address_of = |group: GroupId| Some((group, primary_of(group)?.postgres.clone()));
        let source_addresses = job.sources.iter().filter_map(|source| address_of(source.group)).collect();

        let mut collections = self.desired_state(group)?.collections;
        collections.retain(|collection| collection.settings.distribution == Distribution::Hash);

        Some(MoveSpec {
            id,
            group,
            sources,
            targets: job.targets.clone(),
            source_addresses,
            copy_generation: job.copy_generation,
            target_generation: job.target_generation,
            collections,
            ring_shards: self.initial_shard_count(),
            has_switched: job.phase.has_switched(),
        })
    }

    /// Returns the groups that execute the commands of one side of a move. A removed group is omitted.
    pub fn move_groups(&self, job: &MoveJob, side: MoveSide) -> Vec<GroupId> {
        job.groups(side).into_iter().filter(|group| self.groups.contains_key(group)).collect()
    }

    /// Returns a human-readable reason that a planned move has to wait, or `None` if it can start.
    pub fn move_wait_reason(&self, id: MoveId) -> Option<String> {
        let job = self.moves.get(&id)?;

        self.wait_reason(id, |group| job.involves_group(group))
    }

    /// Returns the reason that a move would have to wait if it were requested now, if any.
    pub fn next_move_wait_reason(&self, next: ShardMove) -> Option<String> {
        self.wait_reason(MoveId(u64::MAX), |group| next.involves_group(group))
    }

    /// A job waits for the earlier jobs of each of its groups, even if those are waiting too. It therefore
    /// cannot be overtaken, and a job that has started never has to wait again.
    fn wait_reason(&self, id: MoveId, involves_group: impl Fn(GroupId) -> bool) -> Option<String> {
        // Moves that are only cleaning up do not count, because they may be waiting for a lost
        // server.
        let earlier = || self.moves.range(..id).map(|(_, job)| job).filter(|job| job.is_pending());

        for (group_id, Group { name, .. }) in self.groups.iter().filter(|(id, _)| involves_group(**id)) {
            let ahead = earlier().filter(|job| job.involves_group(*group_id)).count();
            if ahead >= MAX_MOVES_PER_GROUP {
                return Some(format!(
                    "{ahead} earlier moves of group {name} must finish first; at most {MAX_MOVES_PER_GROUP} run at a time"
                ));
            }
        }

        let collection = self.collection_blocking_moves()?;
        let change = if collection.reembed.is_some() { "re-embedded" } else { "created or changed on all servers" };
        Some(format!("collection {} is being {change}", collection.name))
    }

    /// Returns an unconverged collection that moves must wait for. An agent does not rename a
    /// shard's schema while it is applying table changes. Moves also wait for a re-embedding job,
    /// because they would not copy its triggers.
    ///
    /// A collection that is being dropped is ignored, because a move does not copy it. The source
    /// rejects the move of a shard that still has its table.
    ///
    /// Reference collections (copied to every group) are ignored while the oldest group is drained
    /// but not yet removed. If that group is lost they never converge, and its removal may require
    /// draining a group with a stale copy first (see `CommandRejection::LaterCopyInSync`).
    pub(super) fn collection_blocking_moves(&self) -> Option<&Collection> {
        let is_leaving = |(id, group): (&GroupId, &Group)| {
            group.state == GroupState::Draining && self.placements.values().all(|placement| placement.group != *id)
        };
        let blocks_moves = |collection: &&Collection| {
            collection.settings.distribution == Distribution::Hash
                || !self.groups.first_key_value().is_some_and(is_leaving)
        };

        let changing =
            self.collections.values().filter(|collection| !collection.converged || collection.reembed.is_some());
        changing.filter(|collection| collection.state != CollectionState::Dropping).find(blocks_moves)
    }

    /// Returns the collections whose last change may not have reached every server yet.
    pub fn unconverged_collections(&self) -> impl Iterator<Item = (CollectionId, &Collection)> {
        self.collections.iter().filter(|(_, collection)| !collection.converged).map(|(id, found)| (*id, found))
    }
}
