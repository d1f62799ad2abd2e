//! The published state of the in-memory indexes, which searches, moves and status reports read.
//!
//! Each kind of index has its own *maintainer*, the task that builds and updates the indexes.

use super::memory_index::{IndexDefinition, MemoryIndex, MemoryIndexKind};
use atoll_proto::internal::agent::{DesiredCollection, DesiredState, REFERENCE_SCHEMA, shard_schema};
use atoll_proto::internal::index::{AgentIndexState, AgentIndexStatus, Epoch, IndexPosition};
use atoll_proto::{CollectionId, Distribution, Durability};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

const WARM_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this long, `wait_until_built` skips tables that are unknown or unavailable.
const WARM_START_TIMEOUT: Duration = Duration::from_secs(10);

/// The current version of each table's indexes.
#[derive(Debug)]
pub struct IndexRegistry {
    memory_limit_bytes: u64,
    desired: Mutex<Option<Arc<DesiredState>>>,
    quantized: IndexSet,
    text: IndexSet,
}

/// The indexes of one kind.
#[derive(Debug, Default)]
pub(crate) struct IndexSet {
    published: RwLock<PublishedIndexes>,
    refresh_requested: AtomicBool,
    /// Wakes the maintainer.
    pub(crate) wake: Notify,
    /// The memory that indexes of the other kind must leave to these.
    pub(crate) reserved_bytes: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct PublishedIndexes {
    /// Identifies the maintainer's connection, to which all of these indexes belong.
    pub(crate) epoch: Epoch,
    /// True after the maintainer failed to connect, until it succeeds.
    pub(crate) disconnected: bool,
    /// By collection and schema.
    pub(crate) tables: HashMap<CollectionId, HashMap<String, PublishedTable>>,
}

/// One table's index, as of the last change.
#[derive(Debug)]
pub(crate) struct PublishedTable {
    pub(crate) definition: IndexDefinition,
    /// The index, or the reason that there is none.
    pub(crate) version: Result<Arc<IndexVersion>, AgentIndexState>,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// The time since which the table has changes that are not applied.
    pub(crate) pending_since: Option<Instant>,
    /// Set by scans. The maintainer polls a searched table more often.
    pub(crate) searched: Arc<AtomicBool>,
}

/// An immutable index that contains all writes up to its position.
#[derive(Debug)]
pub(crate) struct IndexVersion {
    pub(crate) index: MemoryIndex,
    pub(crate) position: IndexPosition,
}

impl IndexRegistry {
    /// Creates an empty registry for indexes that may use `memory_limit_bytes` together.
    pub fn new(memory_limit_bytes: u64) -> Self {
        Self {
            memory_limit_bytes,
            desired: Mutex::default(),
            quantized: IndexSet::default(),
            text: IndexSet::default(),
        }
    }

    /// Returns the memory that all indexes may use together.
    pub fn memory_limit_bytes(&self) -> u64 {
        self.memory_limit_bytes
    }

    /// Sets the collections to index, unless a newer desired state is known.
    pub fn set_desired(&self, desired: &DesiredState) {
        let mut current = self.desired.lock().unwrap_or_else(PoisonError::into_inner);
        if current.as_ref().is_none_or(|current| current.catalog_version < desired.catalog_version) {
            *current = Some(Arc::new(DesiredState { catalog: None, ..desired.clone() }));
            self.request_refresh();
        }
    }

    /// Makes the maintainers list the tables now, because one may have been created or renamed.
    pub fn request_refresh(&self) {
        self.quantized.request_refresh();
        self.text.request_refresh();
    }

    /// Waits until the collections' indexes in a schema are ready, or cannot be built.
    ///
    /// The wait has no limit while a build is queued or running. Cancel safe.
    pub async fn wait_until_built<'a>(&self, schema: &str, collections: impl Iterator<Item = &'a DesiredCollection>) {
        let started = Instant::now();
        self.request_refresh();
        let mut wanted = Vec::new();
        for collection in collections {
            let kinds = MemoryIndexKind::ALL.into_iter().filter(|kind| kind.definition(collection).is_some());
            wanted.extend(kinds.map(|kind| (collection.id, kind)));
        }
        for (collection, kind) in wanted {
            loop {
                let state = self.of_kind(kind).read().table(collection, schema).map(PublishedTable::state);
                match state {
                    Some(AgentIndexState::Ready | AgentIndexState::OverBudget) => break,
                    Some(AgentIndexState::Unavailable) | None if started.elapsed() > WARM_START_TIMEOUT => break,
                    Some(AgentIndexState::Building | AgentIndexState::Unavailable) | None => {}
                }
                tokio::time::sleep(WARM_POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the status of each index of one kind that the group's tables should have. Only a
    /// primary has indexes of ephemeral collections, because a standby cannot read unlogged tables.
    pub fn status(&self, kind: MemoryIndexKind, is_primary: bool) -> Vec<AgentIndexStatus> {
        let Some(desired) = self.desired() else { return Vec::new() };
        let shards: Vec<_> = desired
            .shards
            .iter()
            .map(|placed| (Some(placed.shard), shard_schema(placed.shard, placed.generation)))
            .collect();
        let reference = [(None, REFERENCE_SCHEMA.to_owned())];
        let (published, mut statuses) = (self.of_kind(kind).read(), Vec::new());
        for collection in &desired.collections {
            let Some(definition) = kind.definition(collection) else { continue };
            if collection.settings.durability == Durability::Ephemeral && !is_primary {
                continue;
            }
            let schemas = match collection.settings.distribution {
                Distribution::Hash => &shards[..],
                Distribution::Reference => &reference,
            };
            for (shard, schema) in schemas {
                // An index of the previous language is about to be discarded.
                let table = published.table(collection.id, schema).filter(|table| table.definition == definition);
                let pending_since = table.and_then(|table| table.pending_since);
                statuses.push(AgentIndexStatus {
                    shard: *shard,
                    collection: collection.name.clone(),
                    state: table.map_or(published.state_of_unknown_table(), PublishedTable::state),
                    rows: table.map_or(0, |table| table.rows),
                    bytes: table.map_or(0, |table| table.bytes),
                    lag_seconds: pending_since.map_or(0.0, |since| since.elapsed().as_secs_f64()),
                });
            }
        }
        statuses
    }

    pub(crate) fn desired(&self) -> Option<Arc<DesiredState>> {
        self.desired.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn of_kind(&self, kind: MemoryIndexKind) -> &IndexSet {
        match kind {
            MemoryIndexKind::Quantized => &self.quantized,
            MemoryIndexKind::Text => &self.text,
        }
    }

    /// Returns the memory that the indexes of one kind may use together.
    pub(crate) fn budget_bytes(&self, kind: MemoryIndexKind) -> u64 {
        let other = match kind {
            MemoryIndexKind::Quantized => &self.text,
            MemoryIndexKind::Text => &self.quantized,
        };
        self.memory_limit_bytes.saturating_sub(other.reserved_bytes.load(Ordering::Relaxed))
    }
}

impl IndexSet {
    /// Makes the maintainer list the tables now.
    pub(crate) fn request_refresh(&self) {
        self.refresh_requested.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    pub(crate) fn take_refresh_request(&self) -> bool {
        self.refresh_requested.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, PublishedIndexes> {
        self.published.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, PublishedIndexes> {
        self.published.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PublishedIndexes {
    pub(crate) fn table(&self, collection: CollectionId, schema: &str) -> Option<&PublishedTable> {
        self.tables.get(&collection)?.get(schema)
    }

    pub(crate) fn state_of_unknown_table(&self) -> AgentIndexState {
        if self.disconnected { AgentIndexState::Unavailable } else { AgentIndexState::Building }
    }
}

impl PublishedTable {
    fn state(&self) -> AgentIndexState {
        self.version.as_ref().map_or_else(|state| *state, |_| AgentIndexState::Ready)
    }
}
