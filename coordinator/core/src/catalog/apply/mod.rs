//! The catalog's state machine. [`Catalog::apply`] dispatches each command to one function, which
//! checks for rejections first and then makes the change.

mod aliases;
mod coordinators;
mod groups;
mod keys;
mod moves;
mod rebalance;
mod reference_copies;
mod replication;
mod reshard;
mod schedule;

use super::embedding::reembed::ReembedState;
use super::events::Baseline;
use super::{
    Catalog, CatalogCommand, ClusterParameters, Collection, CommandEnvelope, CommandOutcome, CommandRejection,
    Coordinator, Group, Placement, RestoredGroup, Worker,
};
use crate::failover::ReplicationChange;
use crate::rebalance::initial_placement;
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::internal::agent::WorkerRegistration;
use atoll_proto::internal::catalog_history::CatalogPosition;
use atoll_proto::{
    CatalogVersion, CollectionId, CollectionName, CollectionSettings, CoordinatorId, Generation, GroupId, GroupName,
    WorkerId,
};
use std::collections::{BTreeMap, BTreeSet};

/// The effect that a worker's registration has on the catalog.
#[derive(Debug, Clone, PartialEq)]
pub enum RegistrationEffect {
    /// The registration is a heartbeat, which needs no Raft log entry.
    Unchanged { worker: WorkerId, group: GroupId },
    /// The registration changes an existing worker.
    Update { worker: WorkerId },
    /// The registration adds a worker.
    Admit,
    /// The registration is invalid and changes nothing.
    Rejected(CommandRejection),
}

impl Catalog {
    /// Like [`Self::apply`], but also records a change in [`Self::history`] and [`Self::events`].
    pub fn apply_entry(&mut self, index: u64, entry: CommandEnvelope) -> CommandOutcome {
        let previous_version = self.version;
        let timeline = entry.timeline.filter(|_| !entry.command.concerns_only_coordinators());
        let entry_version = self.version_at(index);
        let baseline = entry.unix_ms.map(|unix_ms| Baseline::capture(self, &entry.command, unix_ms));

        let outcome = self.apply(index, entry.command);
        debug_assert!(self.version >= previous_version, "the catalog version never decreases");

        if let Some(timeline) = timeline
            && self.version != previous_version
        {
            self.history.record(CatalogPosition { timeline, version: self.version });
        }
        if let Some(baseline) = baseline
            && outcome.is_change(entry_version)
        {
            baseline.record_changes(self);
        }

        outcome
    }

    /// Applies the command in the Raft log entry at `index`.
    ///
    /// New groups, workers, collections, moves and joining coordinators use the entry's version
    /// (`index` plus `version_offset`) as their ID, so IDs are never reused.
    pub fn apply(&mut self, index: u64, command: CatalogCommand) -> CommandOutcome {
        let version = self.version_at(index);
        // Restore nonces and WAL positions, which detect restored data directories, are recorded
        // periodically and affect nothing that depends on the version. Neither does liveness.
        let keeps_version = matches!(
            command,
            CatalogCommand::ChangeGroup { change: ReplicationChange::RecordNonces { .. }, .. }
                | CatalogCommand::RecordWal { .. }
                | CatalogCommand::RecordLiveness { .. }
        );
        let loss_count = self.losses.len();

        let outcome = match command {
            CatalogCommand::InitCluster {
                cluster_id,
                shard_count,
                initial_groups,
                replicas,
                coordinator,
                http,
                internal,
            } => {
                let cluster = ClusterParameters {
                    id: cluster_id,
                    hash: atoll_proto::types::ring::HASH_FUNCTION.to_owned(),
                    shard_count,
                    initial_groups,
                    replicas: replicas.max(1),
                };
                self.init_cluster(version, cluster, coordinator, Coordinator { http, internal })
            }
            CatalogCommand::RestoreCluster { settings, plan } => self.restore_cluster(index, settings, *plan),
            CatalogCommand::RecoverCatalog { decided_at, catalog, taken_over } => {
                self.recover_catalog(index, decided_at, *catalog, &taken_over)
            }
            CatalogCommand::AddCoordinator { http, internal } => {
                self.add_coordinator(version, Coordinator { http, internal })
            }
            CatalogCommand::SetCoordinatorAddresses { id, http, internal } => {
                self.set_coordinator_addresses(id, Coordinator { http, internal })
            }
            CatalogCommand::RemoveCoordinator { id } => self.remove_coordinator(id),
            CatalogCommand::RegisterWorker(worker) => self.register_worker(version, worker),
            CatalogCommand::PutCollection { name, settings } => self.put_collection(version, name, settings),
            CatalogCommand::CreateCollection { name, settings } => match self.collection(&name) {
                Some((_, existing)) if existing.settings != settings => {
                    CommandOutcome::Rejected(CommandRejection::NameIsCollection { name })
                }
                Some(_) | None => self.put_collection(version, name, settings),
            },
            CatalogCommand::UpdateCollection { id, expected, settings } => {
                self.update_collection(version, id, &expected, settings)
            }
            CatalogCommand::ReindexCollection { id } => self.reindex_collection(version, id),
            CatalogCommand::Reembed { step } => self.apply_reembed_step(version, step),
            CatalogCommand::DropCollection { id } => self.drop_collection(version, id),
            CatalogCommand::PutAlias { name, collection } => self.put_alias(name, collection),
            CatalogCommand::RemoveAlias { name } => self.remove_alias(&name),
            CatalogCommand::MarkCollectionConverged { id, changed_at } => {
                self.mark_collection_converged(id, changed_at)
            }
            CatalogCommand::MarkCopiesStale { collection, groups } => {
                self.mark_copies_stale(version, collection, &groups)
            }
            CatalogCommand::MarkCopyInSync { collection, group, marked_at } => {
                self.mark_copy_in_sync(collection, group, marked_at)
            }
            CatalogCommand::StartMove { token, shard, to, max_write_pause_ms } => {
                self.start_move(version, token, shard, to, max_write_pause_ms)
            }
            CatalogCommand::StartReshard { token, request, max_write_pause_ms } => {
                self.start_reshard(version, token, &request, max_write_pause_ms)
            }
            CatalogCommand::AdvanceMove { id, decided_at, to, phase_result } => {
                self.advance_move(version, id, decided_at, to, phase_result)
            }
            CatalogCommand::CancelMove { id } => self.cancel_move(version, id),
            CatalogCommand::CompleteCleanup { id, decided_at, cleanup } => {
                self.complete_cleanup(id, decided_at, cleanup)
            }
            CatalogCommand::ApplyPlan { plan_id, planned_at, parallel, moves } => {
                self.apply_plan(version, plan_id, planned_at, parallel, moves)
            }
            CatalogCommand::BeginPlannedMove { run_began_at, move_index } => {
                self.begin_planned_move(version, run_began_at, move_index)
            }
            CatalogCommand::SkipPlannedMove { run_began_at, move_index } => {
                self.skip_planned_move(run_began_at, move_index)
            }
            CatalogCommand::RequestRunState { requested } => self.request_run_state(version, requested),
            CatalogCommand::SetGroupState { id, state } => self.set_group_state(version, id, state),
            CatalogCommand::ResizeGroup { id, primary, size } => self.resize_group(version, id, primary, size),
            CatalogCommand::RemoveGroup { id, lost } => self.remove_group(version, id, lost),
            CatalogCommand::ChangeGroup { id, decided_at, change } => {
                self.change_group(version, id, decided_at, change)
            }
            CatalogCommand::RecordWal { group, report } => self.record_wal(group, &report),
            CatalogCommand::AcknowledgeLoss { group } => self.acknowledge_losses(group),
            CatalogCommand::RecordLiveness { liveness } => self.record_liveness(liveness),
            CatalogCommand::SetRebalancePolicy { policy, now_s } => self.set_rebalance_policy(policy, now_s),
            CatalogCommand::FireSchedule { due_s, now_s, plan } => self.fire_schedule(version, due_s, now_s, plan),
            CatalogCommand::RewindSchedule { now_s } => self.rewind_schedule(now_s),
            CatalogCommand::PauseScheduledRun { run_began_at, until_s } => {
                self.pause_scheduled_run(run_began_at, until_s)
            }
            CatalogCommand::CreateKey { caller, id, key } => self.create_key(caller, id, key),
            CatalogCommand::RemoveKey { caller, id, open } => self.remove_key(caller, id, open),
            CatalogCommand::RecoverKey { id, key } => self.recover_key(id, key),
            CatalogCommand::PutSqlLogin { name, login } => self.put_sql_login(name, login),
            CatalogCommand::RemoveSqlLogin { name } => self.remove_sql_login(&name),
            CatalogCommand::SkipVersions { past } => self.skip_versions(version, past),
            CatalogCommand::CatchUp => CommandOutcome::Unchanged,
        };

        // A new loss needs a version, because only then do the workers' copies receive it.
        if outcome.is_change(version) && (!keeps_version || self.losses.len() != loss_count) {
            // Recompute the version, because the command may have just changed the offset.
            self.version = CatalogVersion(self.version_at(index));
        }
        outcome
    }

    /// Raises `version_offset` so that this entry gets the version after `past`.
    fn skip_versions(&mut self, version: u64, past: CatalogVersion) -> CommandOutcome {
        if version > past.0 {
            return CommandOutcome::Unchanged;
        }

        self.version_offset += past.0 + 1 - version;
        CommandOutcome::Done
    }

    fn init_cluster(
        &mut self,
        version: u64,
        cluster: ClusterParameters,
        id: CoordinatorId,
        coordinator: Coordinator,
    ) -> CommandOutcome {
        if let Some(cluster) = &self.cluster {
            return CommandOutcome::Rejected(CommandRejection::AlreadyInitialized { cluster_id: cluster.id.clone() });
        }

        self.cluster = Some(cluster);
        self.coordinators.insert(id, coordinator);

        let name = CollectionName::parse("memory_entries").expect("the default collection name is valid");
        self.put_collection(version, name, CollectionSettings::initial_collection())
    }

    fn register_worker(&mut self, version: u64, registration: WorkerRegistration) -> CommandOutcome {
        match self.check_registration(&registration) {
            RegistrationEffect::Rejected(rejection) => CommandOutcome::Rejected(rejection),
            // Keep the version, so that heartbeats do not make coordinators rebuild their routing
            // tables.
            RegistrationEffect::Unchanged { .. } => CommandOutcome::Unchanged,
            RegistrationEffect::Update { worker } => self.update_worker(version, worker, registration),
            RegistrationEffect::Admit => self.admit_worker(version, registration),
        }
    }

    /// Returns the effect that [`CatalogCommand::RegisterWorker`] would have. Every heartbeat calls
    /// this, so it must not copy the catalog.
    pub fn check_registration(&self, registration: &WorkerRegistration) -> RegistrationEffect {
        if self.cluster.is_none() {
            return RegistrationEffect::Rejected(CommandRejection::NotInitialized);
        }

        // Check for a removal before the lookup by name, because another worker may have reused the
        // name.
        let rejection = self.check_not_removed(registration).or_else(|| self.check_replication_support(registration));
        if let Some(rejection) = rejection {
            return RegistrationEffect::Rejected(rejection);
        }

        let Some((worker, existing)) = self.worker(&registration.name) else {
            return self.check_admission(registration).map_or(RegistrationEffect::Admit, RegistrationEffect::Rejected);
        };
        if let Some(rejection) = self.check_worker_update(worker, registration) {
            return RegistrationEffect::Rejected(rejection);
        }

        if *existing == updated_worker(existing, registration.clone()) {
            return RegistrationEffect::Unchanged { worker, group: existing.group };
        }
        RegistrationEffect::Update { worker }
    }

    /// Checks a registration under a new name.
    fn check_admission(&self, registration: &WorkerRegistration) -> Option<CommandRejection> {
        let name = requested_group_name(registration);
        let group = self.groups.values().find(|group| group.name == name);

        group
            .and_then(|group| self.check_group_capacity(group))
            .or_else(|| self.check_restored_worker(&name, registration))
    }

    /// Checks a registration under an existing name: a heartbeat, changed details, or a new agent
    /// that replaces a lost member.
    fn check_worker_update(&self, id: WorkerId, registration: &WorkerRegistration) -> Option<CommandRejection> {
        let before = &self.workers[&id];
        let name = registration.name.to_string();
        let group = &self.groups[&before.group];
        let is_new_agent = before.uid != registration.uid;

        if before.replaced_uids.contains(&registration.uid) {
            return Some(CommandRejection::WorkerReplaced { name });
        }
        if is_new_agent && !self.is_replaceable(group, id) {
            return Some(CommandRejection::NameTaken { name });
        }

        let same_data = before.server_info.system_identifier == registration.server_info.system_identifier;
        if !same_data && !is_new_agent && !self.is_clone_of_member(group, id, &registration.server_info) {
            return Some(CommandRejection::DataDirectoryChanged {
                name,
                expected: before.server_info.system_identifier.clone(),
                actual: registration.server_info.system_identifier.clone(),
            });
        }

        if registration.group.as_ref().is_some_and(|requested| *requested != group.name) {
            return Some(CommandRejection::GroupMismatch { name, group: group.name.to_string() });
        }

        None
    }

    fn update_worker(&mut self, version: u64, id: WorkerId, registration: WorkerRegistration) -> CommandOutcome {
        let before = &self.workers[&id];
        let group = before.group;
        let has_failed_over = registration.follows_primary && before.postgres != registration.postgres;

        let after = updated_worker(before, registration);
        self.workers.insert(id, after);

        if has_failed_over {
            self.record_external_failover(version, group);
        }
        CommandOutcome::WorkerRegistered { worker: id, group }
    }

    /// Adds a new worker. It joins or creates the requested group, or else one named after itself.
    fn admit_worker(&mut self, version: u64, registration: WorkerRegistration) -> CommandOutcome {
        let id = WorkerId(version);
        let group_name = requested_group_name(&registration);
        let existing = self.groups.iter().find(|(_, group)| group.name == group_name).map(|(group, _)| *group);

        let group = match existing {
            Some(group) => {
                self.join_group(version, group, id);
                group
            }
            None => self.create_group(version, group_name, id, &registration),
        };
        self.workers.insert(id, new_worker(registration, group));

        if self.is_restoring() {
            self.place_restored_shards(version);
        } else {
            self.place_initial_shards();
        }

        CommandOutcome::WorkerRegistered { worker: id, group }
    }

    fn create_group(
        &mut self,
        version: u64,
        name: GroupName,
        id: WorkerId,
        first_member: &WorkerRegistration,
    ) -> GroupId {
        let group_id = self.awaited_group(&name).map_or(GroupId(version), RestoredGroup::id);
        let group = Group {
            name,
            primary: id,
            generation: Generation(1),
            members: vec![id],
            in_sync: vec![id],
            state: GroupState::Active,
            state_changed_at: CatalogVersion(0),
            replication: self.initial_replication_state(version, id, first_member),
            removed_workers: Vec::new(),
        };

        self.groups.insert(group_id, group);
        group_id
    }

    /// Places all shards once `initial_groups` groups have all their workers. Groups that join
    /// later receive shards only through moves.
    fn place_initial_shards(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        if !self.placements.is_empty() || (self.full_groups().count() as u32) < cluster.initial_groups {
            return;
        }

        let candidates = self.full_groups().filter(|(_, group)| group.state == GroupState::Active);
        let capacities = candidates.map(|(id, group)| (id, self.primary(group).capacity)).collect();
        for (shard, group) in initial_placement(cluster.shard_count, &capacities) {
            self.placements.insert(shard, Placement { group, generation: Generation(1) });
        }
        debug_assert!(
            self.placements.is_empty() || self.ranges_partition_rows(),
            "the initial shards partition all rows"
        );
    }

    fn put_collection(&mut self, version: u64, name: CollectionName, settings: CollectionSettings) -> CommandOutcome {
        if self.cluster.is_none() {
            return CommandOutcome::Rejected(CommandRejection::NotInitialized);
        }
        if let Some(collection) = self.aliases.get(&name).cloned() {
            return CommandOutcome::Rejected(CommandRejection::NameIsAlias { name, collection });
        }

        if let Some(owner) = self.table_owner(&name).filter(|owner| owner.name != name) {
            return CommandOutcome::Rejected(CommandRejection::NameIsTable { name, collection: owner.name.clone() });
        }

        let blocker = self.check_collections_mutable();
        let Some((id, existing)) = self.collections.iter_mut().find(|(_, existing)| existing.name == name) else {
            return match blocker {
                Some(rejection) => CommandOutcome::Rejected(rejection),
                None => self.create_collection(version, name, settings),
            };
        };

        if existing.state == CollectionState::Dropping {
            return CommandOutcome::Rejected(CommandRejection::BeingDropped { name });
        }
        if let Some(field) = existing.settings.changed_immutable_field(&settings) {
            return CommandOutcome::Rejected(CommandRejection::SettingsConflict {
                name,
                field: field.to_owned(),
                current: existing.settings.describe_value(field),
                requested: settings.describe_value(field),
            });
        }

        if existing.settings != settings {
            if existing.reembed.is_some() {
                return CommandOutcome::Rejected(CommandRejection::ReembedInProgress { name });
            }
            if let Some(rejection) = blocker {
                return CommandOutcome::Rejected(rejection);
            }
            existing.settings = settings;
            existing.changed_at = CatalogVersion(version);
            existing.converged = false;
        }

        CommandOutcome::CollectionPut { id: *id, changed_at: existing.changed_at }
    }

    fn create_collection(
        &mut self,
        version: u64,
        name: CollectionName,
        settings: CollectionSettings,
    ) -> CommandOutcome {
        let id = CollectionId(version);
        let changed_at = CatalogVersion(version);
        let collection = Collection {
            name,
            settings,
            state: CollectionState::Creating,
            changed_at,
            converged: false,
            reindex_epoch: 0,
            copies: BTreeMap::new(),
            table: None,
            original_id: None,
            reembed: None,
        };

        self.collections.insert(id, collection);
        CommandOutcome::CollectionPut { id, changed_at }
    }

    fn update_collection(
        &mut self,
        version: u64,
        id: CollectionId,
        expected: &CollectionSettings,
        settings: CollectionSettings,
    ) -> CommandOutcome {
        let Some(existing) = self.collections.get(&id) else { return CommandOutcome::Unchanged };
        // A retried command finds its own settings.
        if existing.settings != *expected && existing.settings != settings {
            return CommandOutcome::Unchanged;
        }

        self.put_collection(version, existing.name.clone(), settings)
    }

    fn reindex_collection(&mut self, version: u64, id: CollectionId) -> CommandOutcome {
        let blocker = self.check_collections_mutable();
        let Some(existing) = self.collections.get_mut(&id) else { return CommandOutcome::Unchanged };
        if existing.state == CollectionState::Dropping {
            return CommandOutcome::Rejected(CommandRejection::BeingDropped { name: existing.name.clone() });
        }
        if let Some(rejection) = blocker {
            return CommandOutcome::Rejected(rejection);
        }

        existing.reindex_epoch += 1;
        existing.changed_at = CatalogVersion(version);
        existing.converged = false;
        CommandOutcome::CollectionPut { id, changed_at: existing.changed_at }
    }

    fn drop_collection(&mut self, version: u64, id: CollectionId) -> CommandOutcome {
        let blocker = self.check_not_aliased(id).or_else(|| self.check_collections_mutable());
        let Some(existing) = self.collections.get_mut(&id) else { return CommandOutcome::Unchanged };

        if existing.state != CollectionState::Dropping {
            if let Some(rejection) = blocker {
                return CommandOutcome::Rejected(rejection);
            }
            existing.state = CollectionState::Dropping;
            existing.changed_at = CatalogVersion(version);
            existing.converged = false;
        }

        CommandOutcome::CollectionPut { id, changed_at: existing.changed_at }
    }

    fn mark_collection_converged(&mut self, id: CollectionId, changed_at: CatalogVersion) -> CommandOutcome {
        let Some(collection) = self.collections.get_mut(&id) else { return CommandOutcome::Unchanged };
        if collection.changed_at != changed_at || collection.converged {
            return CommandOutcome::Unchanged;
        }

        match collection.state {
            CollectionState::Dropping => {
                debug_assert!(self.check_not_aliased(id).is_none(), "no alias points to a dropped collection");
                self.collections.remove(&id);
            }
            CollectionState::Creating | CollectionState::Active => {
                collection.state = CollectionState::Active;
                collection.converged = true;
                collection.reembed.take_if(|job| job.state == ReembedState::Cancelling);
            }
        }
        CommandOutcome::Done
    }
}

fn requested_group_name(registration: &WorkerRegistration) -> GroupName {
    match &registration.group {
        Some(name) => name.clone(),
        None => GroupName::parse(registration.name.as_str()).expect("worker and group names have the same syntax"),
    }
}

fn updated_worker(before: &Worker, registration: WorkerRegistration) -> Worker {
    let mut replaced_uids = before.replaced_uids.clone();
    if before.uid != registration.uid {
        replaced_uids.insert(before.uid.clone());
    }

    Worker { replaced_uids, ..new_worker(registration, before.group) }
}

fn new_worker(registration: WorkerRegistration, group: GroupId) -> Worker {
    // Destructure exhaustively, so that a new field cannot be forgotten here.
    let WorkerRegistration {
        uid,
        name,
        group: _,
        mode,
        agent_url,
        postgres,
        pooler,
        server_info,
        capacity,
        location,
        archives,
        agent_version,
        incarnation: _,
        follows_primary: _,
    } = registration;

    let capacity = capacity.max(1);
    let replaced_uids = BTreeSet::new();
    Worker {
        uid,
        name,
        group,
        mode,
        agent_url,
        postgres,
        pooler,
        server_info,
        capacity,
        location,
        archives,
        agent_version,
        replaced_uids,
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
