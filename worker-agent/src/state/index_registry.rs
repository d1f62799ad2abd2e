//! The published state of the quantized indexes, which searches, moves and status reports read.
//!
//! A *quantized index* is the agent's in-memory vector index of one table. The *maintainer* is the
//! task that builds and updates these indexes.

use atoll_index::Index;
use atoll_proto::internal::agent::{DesiredCollection, DesiredState, REFERENCE_SCHEMA, shard_schema};
use atoll_proto::internal::quantized::{Cursor, Epoch, QuantizedIndexState, QuantizedIndexStatus};
use atoll_proto::{CollectionId, Distribution, IndexKind};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

const WARM_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this long, `wait_until_built` skips tables that are unknown or unavailable.
const WARM_START_TIMEOUT: Duration = Duration::from_secs(10);

/// The current version of each table's index.
#[derive(Debug)]
pub struct IndexRegistry {
    memory_limit_bytes: u64,
    desired: Mutex<Option<Arc<DesiredState>>>,
    published: RwLock<PublishedIndexes>,
    refresh_requested: AtomicBool,
    /// Wakes the maintainer.
    pub(crate) wake: Notify,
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
    /// The index, or the reason that there is none.
    pub(crate) version: Result<Arc<IndexVersion>, QuantizedIndexState>,
    pub(crate) rows: u64,
    pub(crate) bytes: u64,
    /// The time since which the table has changes that are not applied.
    pub(crate) pending_since: Option<Instant>,
    /// Set by scans. The maintainer polls a searched table more often.
    pub(crate) searched: Arc<AtomicBool>,
}

/// An immutable index that contains all writes that its cursor, a set of finished transactions,
/// covers.
#[derive(Debug)]
pub(crate) struct IndexVersion {
    pub(crate) index: Index,
    pub(crate) cursor: Cursor,
}

impl IndexRegistry {
    /// Creates an empty registry for indexes that may use `memory_limit_bytes` together.
    pub fn new(memory_limit_bytes: u64) -> Self {
        Self {
            memory_limit_bytes,
            desired: Mutex::default(),
            published: RwLock::default(),
            refresh_requested: AtomicBool::new(false),
            wake: Notify::new(),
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
            *current = Some(Arc::new(desired.clone()));
            self.request_refresh();
        }
    }

    /// Makes the maintainer list the tables now, because one may have been created or renamed.
    pub fn request_refresh(&self) {
        self.refresh_requested.store(true, Ordering::Relaxed);
        self.wake.notify_one();
    }

    /// Waits until the collections' indexes in a schema are ready, or cannot be built.
    ///
    /// The wait has no limit while a build is queued or running. Cancel safe.
    pub async fn wait_until_built<'a>(&self, schema: &str, collections: impl Iterator<Item = &'a DesiredCollection>) {
        let started = Instant::now();
        self.request_refresh();
        for collection in collections.filter(|collection| is_quantized(collection)) {
            loop {
                let state = self.read().table(collection.id, schema).map(PublishedTable::state);
                match state {
                    Some(QuantizedIndexState::Ready | QuantizedIndexState::OverBudget) => break,
                    Some(QuantizedIndexState::Unavailable) | None if started.elapsed() > WARM_START_TIMEOUT => break,
                    Some(QuantizedIndexState::Building | QuantizedIndexState::Unavailable) | None => {}
                }
                tokio::time::sleep(WARM_POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the index status of each quantized collection's table that the group serves.
    pub fn status(&self) -> Vec<QuantizedIndexStatus> {
        let Some(desired) = self.desired() else { return Vec::new() };
        let shards: Vec<_> = desired
            .shards
            .iter()
            .map(|placed| (Some(placed.shard), shard_schema(placed.shard, placed.generation)))
            .collect();
        let reference = [(None, REFERENCE_SCHEMA.to_owned())];
        let (published, mut statuses) = (self.read(), Vec::new());
        for collection in desired.collections.iter().filter(|collection| is_quantized(collection)) {
            let schemas = match collection.settings.distribution {
                Distribution::Hash => &shards[..],
                Distribution::Reference => &reference,
            };
            for (shard, schema) in schemas {
                let table = published.table(collection.id, schema);
                let pending_since = table.and_then(|table| table.pending_since);
                statuses.push(QuantizedIndexStatus {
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

    pub(crate) fn state_of_unknown_table(&self) -> QuantizedIndexState {
        if self.disconnected { QuantizedIndexState::Unavailable } else { QuantizedIndexState::Building }
    }
}

impl PublishedTable {
    fn state(&self) -> QuantizedIndexState {
        self.version.as_ref().map_or_else(|state| *state, |_| QuantizedIndexState::Ready)
    }
}

/// Returns true if the agent keeps an index of the collection's tables.
pub(crate) fn is_quantized(collection: &DesiredCollection) -> bool {
    collection.settings.index_kind() == IndexKind::Quantized
}
