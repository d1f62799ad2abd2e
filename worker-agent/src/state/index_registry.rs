//! The published state of the tables' indexes, which searches, moves and status reports read.

use super::index_version::{IndexDefinition, IndexPart, IndexVersion};
use super::list_registry::ListRegistry;
use atoll_index::{IndexSize, StorageError};
use atoll_proto::internal::agent::{DesiredCollection, DesiredState, REFERENCE_SCHEMA, shard_schema};
use atoll_proto::internal::index::{AgentIndexState, AgentIndexStatus, Epoch};
use atoll_proto::{CollectionId, Distribution, Durability};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

const WARM_POLL_INTERVAL: Duration = Duration::from_millis(20);
const TABLES_PER_INTERVAL: usize = 2_000;
/// Keeps the row counts younger than 2 minutes, after which searches warn of stale statistics.
const MAX_INTERVAL_FACTOR: usize = 8;
/// After this long, `wait_until_built` skips tables that are unknown or unavailable.
const WARM_START_TIMEOUT: Duration = Duration::from_secs(10);

/// The current version of each table's index.
#[derive(Debug, Default)]
pub struct IndexRegistry {
    desired: Mutex<Option<Arc<DesiredState>>>,
    published: RwLock<PublishedIndexes>,
    last_report: Mutex<IndexReport>,
    refresh_requested: AtomicBool,
    /// A poll has been requested for each table with a write that committed before this time.
    changes_found_at: Mutex<Option<Instant>>,
    /// Makes the maintainer take a new position now.
    pub(crate) wake: Notify,
    pub(crate) lists: ListRegistry,
}

#[derive(Debug, Default)]
pub(crate) struct PublishedIndexes {
    /// False until the maintainer has listed the tables for the first time.
    pub(crate) is_listed: bool,
    /// Identifies the maintainer's connection, to which all of these indexes belong.
    pub(crate) epoch: Epoch,
    /// True after that connection has ended. The indexes no longer advance, and a coordinator uses
    /// them only on a connection to the same run of the server.
    pub(crate) disconnected: bool,
    /// By collection and schema.
    pub(crate) tables: HashMap<CollectionId, HashMap<String, Arc<TableHandle>>>,
}

/// The status of all indexes, for coordinators.
#[derive(Debug, Clone, Default)]
pub(crate) struct IndexReport {
    /// A random number that changes with the other fields. `None` until there has been an index.
    pub(crate) id: Option<u64>,
    pub(crate) quantized: Vec<AgentIndexStatus>,
    pub(crate) text: Vec<AgentIndexStatus>,
}

/// Connects the task of one table with the users of its index.
#[derive(Debug)]
pub(crate) struct TableHandle {
    pub(crate) published: watch::Sender<PublishedTable>,
    /// Wakes the table's task.
    pub(crate) wake: Notify,
    poll_requested: AtomicBool,
    /// A failure, with the ID of the build that it concerns.
    reported_error: Mutex<Option<(u64, StorageError)>>,
}

/// One table's index, as of the last change.
#[derive(Debug, Clone, Default)]
pub(crate) struct PublishedTable {
    /// True until the table's saved index has been opened or rejected.
    pub(crate) is_loading: bool,
    /// The index that searches use. After a change of the settings, it can lack a part.
    pub(crate) version: Option<Arc<IndexVersion>>,
    /// The size of the build in progress.
    pub(crate) built: IndexSize,
    /// True if no build can succeed at present.
    pub(crate) is_unavailable: bool,
    /// The index has all writes that committed before this time. Until its first poll, this is the start
    /// of its task. `None` if it does not advance.
    pub(crate) current_as_of: Option<Instant>,
    /// The time since which the table has changes that are not applied.
    pub(crate) pending_since: Option<Instant>,
}

impl IndexRegistry {
    /// Sets the collections to index, unless a newer desired state is known.
    pub fn set_desired(&self, desired: &DesiredState) {
        let mut current = self.desired.lock();
        if current.as_ref().is_none_or(|current| current.catalog_version < desired.catalog_version) {
            *current = Some(Arc::new(DesiredState { catalog: None, ..desired.clone() }));
            self.request_refresh();
        }
    }

    /// Makes the maintainer list the tables now, because one may have been created or renamed.
    pub fn request_refresh(&self) {
        self.refresh_requested.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    /// Stops serving a table's index until the next listing, because a new table is about to take its name.
    pub fn withdraw(&self, collection: CollectionId, schema: &str) {
        if let Some(tables) = self.write().tables.get_mut(&collection) {
            tables.remove(schema);
        }
    }

    /// Waits until the collections' indexes in a schema are ready, or cannot be built.
    ///
    /// The wait has no limit while a build is queued or running. Cancel safe.
    pub async fn wait_until_built<'a>(&self, schema: &str, collections: impl Iterator<Item = &'a DesiredCollection>) {
        let started = Instant::now();
        self.request_refresh();

        let mut wanted = Vec::new();
        for collection in collections {
            let definition = IndexDefinition::of(&collection.settings);
            if !definition.is_empty() {
                wanted.push(collection.id);
            }
        }

        for collection in wanted {
            loop {
                match self.build_state(collection, schema) {
                    Some(AgentIndexState::Ready) => break,
                    Some(AgentIndexState::Unavailable) | None if started.elapsed() > WARM_START_TIMEOUT => break,
                    Some(AgentIndexState::Building | AgentIndexState::Unavailable) | None => {}
                }
                tokio::time::sleep(WARM_POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the status of one part of each index that the group's tables should have. Only a
    /// primary has indexes of ephemeral collections, because a standby cannot read unlogged tables.
    pub fn status(&self, part: IndexPart, is_primary: bool) -> Vec<AgentIndexStatus> {
        let Some(desired) = self.desired() else { return Vec::new() };
        let shards = desired.shards.iter();
        let shards: Vec<_> =
            shards.map(|placed| (Some(placed.shard), shard_schema(placed.shard, placed.generation))).collect();
        let reference = [(None, REFERENCE_SCHEMA.to_owned())];

        let published = self.read();
        let mut statuses = Vec::new();
        for collection in &desired.collections {
            let definition = IndexDefinition::of(&collection.settings);
            if !definition.has(part) || (collection.settings.durability == Durability::Ephemeral && !is_primary) {
                continue;
            }

            let schemas = match collection.settings.distribution {
                Distribution::Hash => &shards[..],
                Distribution::Reference => &reference,
            };
            for (shard, schema) in schemas {
                let table = published.table(collection.id, schema).filter(|_| !published.disconnected);
                let table = table.map(|table| table.published.borrow().clone()).unwrap_or_default();
                let serving = table.version_with(part, definition);
                let size = serving.map_or(table.built, |version| version.index.size());
                let (rows, bytes) = part_size(size, part, definition);

                statuses.push(AgentIndexStatus {
                    shard: *shard,
                    collection: collection.name.clone(),
                    state: serving.map_or(published.missing_state(&table), |_| AgentIndexState::Ready),
                    rows,
                    bytes,
                    lag_seconds: table.pending_since.map_or(0.0, |since| since.elapsed().as_secs_f64()),
                });
            }
        }

        statuses
    }

    /// Returns the [`Self::status`] of both parts, or only the ID if that is `known_id`.
    pub(crate) fn report(&self, is_primary: bool, known_id: Option<u64>) -> IndexReport {
        let quantized = self.status(IndexPart::Quantized, is_primary);
        let text = self.status(IndexPart::Text, is_primary);

        let mut last = self.last_report.lock();
        if last.quantized != quantized || last.text != text {
            *last = IndexReport { id: Some(rand::random()), quantized, text };
        }

        if last.id == known_id { IndexReport { id: known_id, ..IndexReport::default() } } else { last.clone() }
    }

    pub(crate) fn desired(&self) -> Option<Arc<DesiredState>> {
        self.desired.lock().clone()
    }

    /// Returns the number of tables that the desired state places on this worker.
    pub(crate) fn table_count(&self) -> usize {
        self.desired().map_or(0, |desired| desired.shards.len() * desired.collections.len())
    }

    /// Lengthens the `interval` of a task that checks every table, so that thousands of quiet tables do
    /// not keep a CPU busy.
    pub(crate) fn scaled_interval(&self, interval: Duration) -> Duration {
        let factor = (self.table_count() / TABLES_PER_INTERVAL).clamp(1, MAX_INTERVAL_FACTOR);
        interval * factor as u32
    }

    pub(crate) fn set_changes_found_at(&self, time: Instant) {
        *self.changes_found_at.lock() = Some(time);
    }

    /// Returns true if a table has no write from before `time` that still awaits a poll.
    pub(crate) fn is_quiet_until(&self, table: &TableHandle, time: Instant) -> bool {
        let is_checked = *self.changes_found_at.lock() >= Some(time);

        is_checked && !table.is_poll_requested() && table.published.borrow().pending_since.is_none()
    }

    pub(crate) fn take_refresh_request(&self) -> bool {
        self.refresh_requested.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, PublishedIndexes> {
        self.published.read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, PublishedIndexes> {
        self.published.write()
    }

    /// Returns `Ready` if a table's index has all parts that its collection's settings require.
    /// Returns `None` if the table is unknown.
    fn build_state(&self, collection: CollectionId, schema: &str) -> Option<AgentIndexState> {
        let desired = self.desired()?;
        let settings = &desired.collections.iter().find(|desired| desired.id == collection)?.settings;

        let published = self.read();
        let table = published.table(collection, schema).filter(|_| !published.disconnected)?.published.borrow().clone();
        let is_built =
            table.version.as_ref().is_some_and(|version| version.tracking.definition == IndexDefinition::of(settings));

        Some(if is_built { AgentIndexState::Ready } else { published.missing_state(&table) })
    }
}

impl PublishedIndexes {
    pub(crate) fn table(&self, collection: CollectionId, schema: &str) -> Option<&Arc<TableHandle>> {
        self.tables.get(&collection)?.get(schema)
    }

    /// Returns the reason why a table lacks an index.
    fn missing_state(&self, table: &PublishedTable) -> AgentIndexState {
        if self.disconnected { AgentIndexState::Unavailable } else { table.missing_state() }
    }
}

impl TableHandle {
    /// Creates the handle of a table. `is_loading` is true if the table has a saved index. The first
    /// poll counts as requested, because that index may lack any write.
    pub(crate) fn new(is_loading: bool) -> Self {
        Self {
            published: watch::Sender::new(PublishedTable { is_loading, ..PublishedTable::default() }),
            wake: Notify::new(),
            poll_requested: AtomicBool::new(true),
            reported_error: Mutex::default(),
        }
    }

    /// Makes the table's task poll at the first position that it has not seen.
    pub(crate) fn request_poll(&self) {
        if !self.poll_requested.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    pub(crate) fn is_poll_requested(&self) -> bool {
        self.poll_requested.load(Ordering::Acquire)
    }

    pub(crate) fn clear_poll_request(&self) {
        self.poll_requested.store(false, Ordering::Release);
    }

    /// Notifies the table's task that a file of `version` is damaged or missing.
    pub(crate) fn report(&self, version: &IndexVersion, error: StorageError) {
        *self.reported_error.lock() = Some((version.tracking.build_id, error));
        self.wake.notify_one();
    }

    /// Returns the last reported failure, unless it concerns an index that `serving` has replaced.
    pub(crate) fn take_reported_error(&self, serving: &IndexVersion) -> Option<StorageError> {
        let (build_id, error) = self.reported_error.lock().take()?;

        (build_id == serving.tracking.build_id).then_some(error)
    }
}

impl PublishedTable {
    /// Returns the index if it has `part`, built with the settings of `wanted`.
    fn version_with(&self, part: IndexPart, wanted: IndexDefinition) -> Option<&Arc<IndexVersion>> {
        self.version.as_ref().filter(|version| version.tracking.definition.intersection(wanted).has(part))
    }

    /// Returns the reason why the table lacks an index, or a part of one.
    pub(crate) fn missing_state(&self) -> AgentIndexState {
        if self.is_unavailable { AgentIndexState::Unavailable } else { AgentIndexState::Building }
    }
}

/// Returns the rows and bytes of one part. The attributes count as text if the index has text.
fn part_size(size: IndexSize, part: IndexPart, definition: IndexDefinition) -> (u64, u64) {
    match part {
        IndexPart::Quantized if definition.has(IndexPart::Text) => (size.vector_rows, size.vector_bytes),
        IndexPart::Quantized => (size.vector_rows, size.bytes),
        IndexPart::Text => (size.text_rows, size.bytes - size.vector_bytes),
    }
}
