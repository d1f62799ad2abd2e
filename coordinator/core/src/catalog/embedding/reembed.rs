//! The state of a re-embedding job, its commands, and the choice of its next action. ADR 0038 describes
//! the protocol.
//!
//! A job builds *new tables*, which have their own name and collection ID. That ID also identifies the job.

use crate::catalog::{Catalog, Collection, CommandOutcome, CommandRejection};
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::reembed::{ReembedPhase, ReembedProgress, ReembedStatus};
use atoll_proto::types::limits::MAX_COLLECTION_NAME_BYTES;
use atoll_proto::{CatalogVersion, CollectionId, CollectionName, CollectionSettings, Distribution};
use serde::{Deserialize, Serialize};
use std::mem;

/// The most pending texts with which a job switches. Searches wait until they are embedded.
const MAX_PENDING_AT_SWITCH: u64 = 250;

/// A collection's re-embedding job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReembedJob {
    pub state: ReembedState,
    /// The tables that requests do not use: the new ones before the switch, and the old ones after it.
    pub other: OtherTables,
    /// Whether the job may switch although some entries would have no vector.
    pub allow_missing_vectors: bool,
    /// The last report of the job's driver.
    pub progress: ReembedProgress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReembedState {
    /// Requests use the old tables, whose writes are mirrored to the new ones.
    Building,
    /// Requests use the new tables. The old ones are dropped.
    Switched,
    /// Requests use the old tables. The new ones are dropped.
    Cancelling,
}

/// A second table in each shard, which agents know as a collection of its own.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherTables {
    pub id: CollectionId,
    pub name: CollectionName,
    pub settings: CollectionSettings,
}

/// A change of a re-embedding job. Each is a no-op if its collection or its job does not exist.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReembedStep {
    /// Starts a job. If the same one is running, only updates `allow_missing_vectors`.
    Start {
        collection: CollectionId,
        model: NewModel,
        allow_missing_vectors: bool,
    },
    Cancel {
        collection: CollectionId,
    },
    Report {
        job: CollectionId,
        progress: ReembedProgress,
    },
    Switch {
        job: CollectionId,
    },
    Finish {
        job: CollectionId,
    },
}

/// The settings that a job changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewModel {
    pub embedder: String,
    pub model: String,
    pub dimensions: u32,
}

/// The state of a job's new tables, after a pass that embedded the pending texts.
#[derive(Debug, Clone, Copy)]
pub struct ReembedObservation {
    pub pending_texts: u64,
    pub missing_vectors: u64,
    pub has_indexes: bool,
    /// Whether the old and the new tables were found to have the same entries.
    pub is_verified: bool,
}

/// The next action of a job's driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReembedAction {
    Embed,
    AwaitOperator,
    AwaitIndexes,
    /// The old tables must be gone, because their writes can still add pending texts.
    AwaitDrop,
    Verify,
    Switch,
    Finish,
}

impl NewModel {
    /// Returns `settings` as they are after the job.
    pub fn apply_to(&self, settings: &CollectionSettings) -> CollectionSettings {
        CollectionSettings {
            embedder: Some(self.embedder.clone()),
            model: Some(self.model.clone()),
            dimensions: Some(self.dimensions),
            ..settings.clone()
        }
    }
}

impl ReembedJob {
    /// Returns the driver's next action. `has_converged` must have been read before `observed`.
    pub fn next_action(&self, has_converged: bool, observed: ReembedObservation) -> ReembedAction {
        match self.state {
            ReembedState::Building if observed.pending_texts > MAX_PENDING_AT_SWITCH => ReembedAction::Embed,
            ReembedState::Building if observed.missing_vectors > 0 && !self.allow_missing_vectors => {
                ReembedAction::AwaitOperator
            }
            ReembedState::Building if !observed.has_indexes => ReembedAction::AwaitIndexes,
            ReembedState::Building if !observed.is_verified => ReembedAction::Verify,
            ReembedState::Building => ReembedAction::Switch,
            ReembedState::Switched if observed.pending_texts > 0 => ReembedAction::Embed,
            ReembedState::Switched if has_converged => ReembedAction::Finish,
            ReembedState::Switched | ReembedState::Cancelling => ReembedAction::AwaitDrop,
        }
    }
}

impl Collection {
    /// Returns true from a job's switch until its end. Meanwhile, the newest entries may lack their vectors.
    pub fn is_switching(&self) -> bool {
        self.reembed.as_ref().is_some_and(|job| job.state == ReembedState::Switched)
    }

    /// Returns the IDs by which agents know the tables of this collection, whose own ID is `id`.
    pub fn table_ids(&self, id: CollectionId) -> impl Iterator<Item = CollectionId> + use<> {
        [Some(id), self.reembed.as_ref().map(|job| job.other.id)].into_iter().flatten()
    }

    /// Returns the collection as it is after its job's switch.
    pub fn after_switch(&self) -> Self {
        match self.reembed.as_deref() {
            Some(ReembedJob { state: ReembedState::Building, other, .. }) => {
                Self { table: Some(other.name.clone()), settings: other.settings.clone(), ..self.clone() }
            }
            Some(_) | None => self.clone(),
        }
    }

    /// Describes the collection's job for the API.
    pub fn reembed_status(&self) -> Option<ReembedStatus> {
        let job = self.reembed.as_ref()?;
        let (settings, phase) = match job.state {
            ReembedState::Building => (&job.other.settings, job.progress.phase),
            ReembedState::Switched => (&self.settings, ReembedPhase::Switching),
            ReembedState::Cancelling => (&job.other.settings, ReembedPhase::Cancelling),
        };

        Some(ReembedStatus {
            embedder: settings.embedder.clone().unwrap_or_default(),
            allow_missing_vectors: job.allow_missing_vectors,
            progress: ReembedProgress { phase, ..job.progress.clone() },
        })
    }

    /// Returns the ID of this collection's job, if that needs a driver.
    fn running_job(&self, id: CollectionId) -> Option<CollectionId> {
        let job = self.reembed.as_ref().filter(|_| self.state == CollectionState::Active)?;
        match job.state {
            ReembedState::Building => Some(job.other.id),
            ReembedState::Switched => Some(id),
            ReembedState::Cancelling => None,
        }
    }

    fn mark_changed(&mut self, version: u64) {
        self.changed_at = CatalogVersion(version);
        self.converged = false;
    }
}

impl Catalog {
    /// Returns the IDs of the jobs that need a driver.
    pub fn running_reembeds(&self) -> Vec<CollectionId> {
        self.collections.iter().filter_map(|(id, collection)| collection.running_job(*id)).collect()
    }

    /// Returns the collection of a job that needs a driver.
    pub fn reembedded_collection(&self, job: CollectionId) -> Option<(CollectionId, &Collection)> {
        let mut collections = self.collections.iter().map(|(id, collection)| (*id, collection));
        collections.find(|(id, collection)| collection.running_job(*id) == Some(job))
    }

    /// Returns the collection that has tables with this name, or is building or dropping them.
    pub fn table_owner(&self, table: &CollectionName) -> Option<&Collection> {
        self.collections.values().find(|collection| {
            collection.table_name() == table || collection.reembed.as_ref().is_some_and(|job| job.other.name == *table)
        })
    }

    pub(in crate::catalog) fn apply_reembed_step(&mut self, version: u64, step: ReembedStep) -> CommandOutcome {
        let applied = match step {
            ReembedStep::Start { collection, model, allow_missing_vectors } => {
                self.start_reembed(version, collection, &model, allow_missing_vectors)
            }
            ReembedStep::Cancel { collection } => self.cancel_reembed(version, collection),
            ReembedStep::Report { job, progress } => self.report_reembed(job, progress),
            ReembedStep::Switch { job } => self.switch_reembed(version, job),
            ReembedStep::Finish { job } => self.finish_reembed(job),
        };

        applied.unwrap_or(CommandOutcome::Unchanged)
    }

    fn start_reembed(
        &mut self,
        version: u64,
        id: CollectionId,
        model: &NewModel,
        allow_missing_vectors: bool,
    ) -> Option<CommandOutcome> {
        let name = self.collections.get(&id)?.name.clone();
        let table = new_table_name(&name, version);
        let name_conflict = self.table_owner(&table).map(|owner| owner.name.clone());
        let name_conflict =
            name_conflict.map(|collection| CommandRejection::NameIsTable { name: table.clone(), collection });
        let blocker = self.check_collections_mutable().or(name_conflict);

        let collection = self.collections.get_mut(&id)?;
        debug_assert_eq!(collection.settings.distribution, Distribution::Hash, "the proposer checks this");
        let settings = model.apply_to(&collection.settings);
        if collection.state == CollectionState::Dropping {
            return Some(CommandOutcome::Rejected(CommandRejection::BeingDropped { name }));
        }

        if let Some(job) = &mut collection.reembed {
            if job.state != ReembedState::Building || job.other.settings != settings {
                return Some(CommandOutcome::Rejected(CommandRejection::ReembedInProgress { name }));
            }

            let was_allowed = mem::replace(&mut job.allow_missing_vectors, allow_missing_vectors);
            return (was_allowed != allow_missing_vectors).then_some(CommandOutcome::Done);
        }
        if let Some(rejection) = blocker {
            return Some(CommandOutcome::Rejected(rejection));
        }

        let other = OtherTables { id: CollectionId(version), name: table, settings };
        let progress = ReembedProgress::default();
        let job = ReembedJob { state: ReembedState::Building, other, allow_missing_vectors, progress };
        collection.reembed = Some(Box::new(job));
        collection.mark_changed(version);
        Some(CommandOutcome::Done)
    }

    /// The job ends when the collection has converged.
    fn cancel_reembed(&mut self, version: u64, id: CollectionId) -> Option<CommandOutcome> {
        let collection = self.collections.get_mut(&id)?;
        let job = collection.reembed.as_mut()?;

        match job.state {
            ReembedState::Building => job.state = ReembedState::Cancelling,
            ReembedState::Cancelling => return None,
            ReembedState::Switched => {
                let name = collection.name.clone();
                return Some(CommandOutcome::Rejected(CommandRejection::ReembedSwitched { name }));
            }
        }

        collection.mark_changed(version);
        Some(CommandOutcome::Done)
    }

    fn report_reembed(&mut self, job: CollectionId, progress: ReembedProgress) -> Option<CommandOutcome> {
        let (id, _) = self.reembedded_collection(job)?;
        let job = self.collections.get_mut(&id)?.reembed.as_mut()?;
        if job.progress == progress {
            return None;
        }

        job.progress = progress;
        Some(CommandOutcome::Done)
    }

    /// Exchanges the old and the new tables. The collection takes the ID of the new ones, so a request that
    /// has resolved it before cannot continue with them.
    fn switch_reembed(&mut self, version: u64, job_id: CollectionId) -> Option<CommandOutcome> {
        let (old_id, old) =
            self.reembedded_collection(job_id).filter(|(_, old)| old.converged && !old.is_switching())?;
        let old_tables = OtherTables { id: old_id, name: old.table_name().clone(), settings: old.settings.clone() };

        let mut collection = old.after_switch();
        let job = collection.reembed.as_mut()?;
        job.state = ReembedState::Switched;
        job.other = old_tables;
        job.progress.problem = None;
        collection.original_id = old.original_id.or(Some(old_id));
        collection.mark_changed(version);

        self.collections.remove(&old_id);
        self.collections.insert(job_id, collection);
        Some(CommandOutcome::Done)
    }

    fn finish_reembed(&mut self, job: CollectionId) -> Option<CommandOutcome> {
        let collection = self.collections.get_mut(&job).filter(|found| found.converged && found.is_switching())?;
        collection.reembed = None;
        Some(CommandOutcome::Done)
    }
}

/// Returns a name such as `notes_v182`, which no earlier job has used.
fn new_table_name(collection: &CollectionName, version: u64) -> CollectionName {
    let suffix = format!("_v{version}");
    let prefix: String = collection.as_str().chars().take(MAX_COLLECTION_NAME_BYTES - suffix.len()).collect();

    CollectionName::parse(&format!("{prefix}{suffix}")).expect("a shortened name with this suffix is valid")
}

#[cfg(test)]
#[path = "reembed_tests.rs"]
mod tests;
