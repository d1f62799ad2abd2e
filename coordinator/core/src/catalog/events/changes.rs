//! Describes the difference between the catalog before and after a command as events.

use super::{Liveness, Recorder};
use crate::catalog::{Catalog, CatalogCommand, Collection, Group, Worker};
use crate::failover::ReplicationChange;
use crate::moves::MoveJob;
use atoll_proto::api::admin::events::EventKind;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::finding::Severity;
use atoll_proto::api::moves::{MoveKind, MovePhase};
use atoll_proto::internal::replication::GroupPhase;
use atoll_proto::{CollectionId, CollectionName, CollectionSettings, CoordinatorId, GroupId, MoveId, WorkerId};
use jiff::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// The parts of the catalog whose changes are events, as they were before a command.
pub(in crate::catalog) struct Baseline {
    time: Timestamp,
    action: Action,
    coordinators: BTreeSet<CoordinatorId>,
    workers: BTreeMap<WorkerId, Worker>,
    groups: BTreeMap<GroupId, Group>,
    collections: BTreeMap<CollectionId, Collection>,
    aliases: BTreeMap<CollectionName, CollectionName>,
    unfinished_moves: Vec<MoveId>,
    loss_count: usize,
    liveness: Liveness,
}

/// The meaning of a command, where a comparison of the catalogs cannot show it.
#[derive(Clone, Copy)]
enum Action {
    /// The command replaces the whole catalog, and the text describes that.
    Replace(&'static str),
    AcceptLoss(WorkerId),
    Other,
}

impl Action {
    fn of(command: &CatalogCommand) -> Self {
        if let CatalogCommand::ChangeGroup { change: ReplicationChange::AcceptLoss { survivor }, .. } = command {
            Self::AcceptLoss(survivor.worker)
        } else if matches!(command, CatalogCommand::InitCluster { .. }) {
            Self::Replace("the cluster was created")
        } else if matches!(command, CatalogCommand::RestoreCluster { .. }) {
            Self::Replace("the cluster was restored from an archive")
        } else if matches!(command, CatalogCommand::RecoverCatalog { .. }) {
            Self::Replace("the catalog was recovered from the workers' copies")
        } else {
            Self::Other
        }
    }
}

impl Baseline {
    /// Captures `catalog` before it applies `command`, which the leader appended at `unix_ms`.
    pub(in crate::catalog) fn capture(catalog: &Catalog, command: &CatalogCommand, unix_ms: i64) -> Self {
        let unfinished_moves = catalog.moves.iter().filter(|(_, job)| !job.phase.is_terminal());

        Self {
            time: Timestamp::from_millisecond(unix_ms).unwrap_or_default(),
            action: Action::of(command),
            coordinators: catalog.coordinators.keys().copied().collect(),
            workers: catalog.workers.clone(),
            groups: catalog.groups.clone(),
            collections: catalog.collections.clone(),
            aliases: catalog.aliases.clone(),
            unfinished_moves: unfinished_moves.map(|(id, _)| *id).collect(),
            loss_count: catalog.losses.len(),
            liveness: catalog.events.liveness.clone(),
        }
    }

    /// Adds the command's events to `catalog`, which the command has changed.
    pub(in crate::catalog) fn record_changes(self, catalog: &mut Catalog) {
        let mut events = Recorder { log: std::mem::take(&mut catalog.events), time: self.time };

        if let Action::Replace(detail) = self.action {
            events.info(EventKind::Cluster, detail.to_owned());
            events.log.liveness = Liveness::default();
        } else {
            self.coordinator_changes(catalog, &mut events);
            self.worker_changes(catalog, &mut events);
            self.group_changes(catalog, &mut events);
            self.loss_changes(catalog, &mut events);
            self.move_changes(catalog, &mut events);
            self.collection_changes(catalog, &mut events);
            self.alias_changes(catalog, &mut events);
        }

        events.log.lost_primaries.retain(|id| catalog.workers.contains_key(id));
        catalog.events = events.log;
    }

    fn coordinator_changes(&self, after: &Catalog, events: &mut Recorder) {
        let kind = EventKind::Coordinator;
        let liveness = events.log.liveness.clone();

        for (id, coordinator) in &after.coordinators {
            if !self.coordinators.contains(id) {
                events.info(kind, format!("coordinator {id} joined at {}", coordinator.http));
            }
            match (self.liveness.down_coordinators.contains(id), liveness.down_coordinators.contains(id)) {
                (false, true) => events.warn(kind, format!("coordinator {id} is down")),
                (true, false) => events.info(kind, format!("coordinator {id} is up again")),
                (false, false) | (true, true) => {}
            }
        }

        for id in self.coordinators.iter().filter(|id| !after.coordinators.contains_key(id)) {
            events.info(kind, format!("coordinator {id} was removed"));
        }

        if let Some(leader) = liveness.leader.filter(|_| liveness.leader != self.liveness.leader) {
            events.info(kind, format!("coordinator {leader} became the leader"));
        }
    }

    fn worker_changes(&self, after: &Catalog, events: &mut Recorder) {
        let kind = EventKind::Worker;

        for (id, worker) in &after.workers {
            let name = &worker.name;
            let Some(before) = self.workers.get(id) else {
                events.info(kind, format!("worker {name} joined group {}", after.group_name(worker.group)));
                continue;
            };

            if before.uid != worker.uid {
                events.info(kind, format!("a new agent replaced worker {name}"));
            }
            match (self.liveness.down_workers.contains(id), events.log.liveness.down_workers.contains(id)) {
                (false, true) => events.warn(kind, format!("worker {name} is down")),
                (true, false) => {
                    events.info(kind, format!("worker {name} is up again"));
                    events.log.lost_primaries.remove(id);
                }
                (false, false) | (true, true) => {}
            }
        }

        for (_, worker) in self.workers.iter().filter(|(id, _)| !after.workers.contains_key(id)) {
            events.info(kind, format!("worker {} was removed", worker.name));
        }
    }

    fn group_changes(&self, after: &Catalog, events: &mut Recorder) {
        for (id, before) in &self.groups {
            let name = &before.name;
            let Some(group) = after.groups.get(id) else {
                events.info(EventKind::Group, format!("group {name} was removed"));
                continue;
            };

            if group.state != before.state {
                events.info(EventKind::Group, format!("group {name} is now {}", group.state));
            }
            if group.replicas() != before.replicas() {
                let sizes = format!("from {} to {}", before.replicas(), group.replicas());
                events.info(EventKind::Group, format!("the number of workers in group {name} was changed {sizes}"));
            }

            self.primary_changes(before, group, events);
            self.in_sync_changes(before, group, events);
        }
    }

    fn primary_changes(&self, before: &Group, after: &Group, events: &mut Recorder) {
        let kind = EventKind::Failover;
        let name = &after.name;
        let old = self.worker_name(before.primary);

        if phase(before) == GroupPhase::Steady {
            match phase(after) {
                GroupPhase::Steady => {}
                GroupPhase::HandingOver { to } => {
                    let new = self.worker_name(to.worker);
                    events.info(kind, format!("a switchover of group {name} from {old} to {new} started"));
                }
                GroupPhase::Fencing { .. } | GroupPhase::Promoting { .. } => {
                    events.warn(kind, format!("group {name} lost its primary {old}, and a failover started"));
                    events.log.lost_primaries.insert(before.primary);
                }
            }
        }

        if after.generation == before.generation {
            return;
        }

        events.log.lost_primaries.remove(&after.primary);
        if after.replication.is_none() {
            events.warn(kind, format!("an external tool changed the primary server of group {name}"));
        } else if after.primary == before.primary {
            events.info(kind, format!("{old} is the primary of group {name} again"));
        } else {
            let new = self.worker_name(after.primary);
            events.info(kind, format!("{new} replaced {old} as the primary of group {name}"));
        }
    }

    fn in_sync_changes(&self, before: &Group, after: &Group, events: &mut Recorder) {
        for id in &after.members {
            match (before.in_sync.contains(id), after.in_sync.contains(id)) {
                (true, false) => {
                    events.warn(EventKind::Worker, format!("worker {} is no longer in sync", self.worker_name(*id)));
                }
                // A failover can add members that it has not reached.
                (false, true) if phase(after) == GroupPhase::Steady => {
                    events.info(EventKind::Worker, format!("worker {} is in sync", self.worker_name(*id)));
                    events.log.lost_primaries.remove(id);
                }
                (false, _) | (true, true) => {}
            }
        }
    }

    fn loss_changes(&self, after: &Catalog, events: &mut Recorder) {
        if let Action::AcceptLoss(survivor) = self.action {
            let detail =
                format!("an operator accepted the loss of the writes that {} lacks", self.worker_name(survivor));
            events.add(EventKind::Failover, Severity::Error, detail);
        }

        for loss in after.losses.iter().skip(self.loss_count) {
            let detail = format!("group {} has lost writes, because its WAL went back", after.group_name(loss.group));
            events.add(EventKind::Failover, Severity::Error, detail);
        }
    }

    fn move_changes(&self, after: &Catalog, events: &mut Recorder) {
        for id in &self.unfinished_moves {
            let Some(job) = after.moves.get(id).filter(|job| job.phase.is_terminal()) else { continue };
            let title = format!("{} (move {id})", describe_job(after, job));

            if job.phase == MovePhase::Done {
                events.info(EventKind::Move, format!("{title} is done"));
            } else if let Some(error) = &job.error {
                events.warn(EventKind::Move, format!("{title} failed: {error}"));
            } else {
                events.info(EventKind::Move, format!("{title} was cancelled"));
            }
        }
    }

    fn collection_changes(&self, after: &Catalog, events: &mut Recorder) {
        let kind = EventKind::Collection;

        for (id, collection) in &after.collections {
            let name = &collection.name;
            let Some(before) = self.collections.get(id) else {
                // The switch of a re-embedding job gives the collection a new ID.
                let change = if collection.is_switching() { "switched to its new vectors" } else { "was created" };
                events.info(kind, format!("collection {name} {change}"));
                continue;
            };

            match (&before.reembed, &collection.reembed) {
                (None, Some(_)) => events.info(kind, format!("re-embedding of collection {name} started")),
                (Some(_), None) if !before.is_switching() => {
                    events.info(kind, format!("re-embedding of collection {name} was cancelled"));
                }
                (Some(_), _) | (None, None) => {}
            }
            if collection.settings != before.settings {
                let settings = changed_settings(&before.settings, &collection.settings).join(", ");
                events.info(kind, format!("the settings of collection {name} were changed: {settings}"));
            }
            if collection.reindex_epoch != before.reindex_epoch {
                events.info(kind, format!("a reindex of collection {name} started"));
            }
            if collection.state == CollectionState::Dropping && before.state != CollectionState::Dropping {
                events.info(kind, format!("collection {name} was dropped"));
            }
        }
    }

    fn alias_changes(&self, after: &Catalog, events: &mut Recorder) {
        for (name, collection) in &after.aliases {
            if self.aliases.get(name) != Some(collection) {
                events.info(EventKind::Collection, format!("alias {name} now points to collection {collection}"));
            }
        }

        for name in self.aliases.keys().filter(|name| !after.aliases.contains_key(*name)) {
            events.info(EventKind::Collection, format!("alias {name} was removed"));
        }
    }

    fn worker_name(&self, id: WorkerId) -> String {
        self.workers.get(&id).map_or_else(|| id.to_string(), |worker| worker.name.to_string())
    }
}

fn phase(group: &Group) -> GroupPhase {
    group.replication.as_ref().map_or(GroupPhase::Steady, |state| state.phase)
}

fn describe_job(catalog: &Catalog, job: &MoveJob) -> String {
    let shard = job.shard();
    let namespace = job.namespace.as_ref().map(ToString::to_string).unwrap_or_default();

    match job.kind {
        MoveKind::Move => {
            let source = catalog.group_name(job.source_group());
            let target = catalog.group_name(job.target_group());
            format!("the move of shard {shard} from {source} to {target}")
        }
        MoveKind::Split => format!("the split of shard {shard}"),
        MoveKind::Compact => format!("the compaction of shard {shard}"),
        MoveKind::Isolate => format!("the isolation of namespace {namespace}"),
        MoveKind::Spread => format!("the spread of namespace {namespace} over {} shards", job.targets.len()),
        MoveKind::Merge => format!("the merge of namespace {namespace}"),
    }
}

/// Returns the API's names of the settings that differ.
fn changed_settings(before: &CollectionSettings, after: &CollectionSettings) -> Vec<String> {
    let [before, after] = [before, after].map(|settings| serde_json::json!(settings));
    let objects = [&before, &after].into_iter().filter_map(serde_json::Value::as_object);
    let names: BTreeSet<&String> = objects.flat_map(serde_json::Map::keys).collect();

    names.into_iter().filter(|name| before[name.as_str()] != after[name.as_str()]).cloned().collect()
}
