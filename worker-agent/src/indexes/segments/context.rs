//! The state that the maintainer shares with the tables' tasks during one epoch.

use super::change_feed::{ReaderPool, TableInfo};
use crate::state::index_version::IndexDefinition;
use crate::state::worker::WorkerContext;
use atoll_index::Store;
use atoll_proto::internal::index::IndexPosition;
use atoll_text::Analyzer;
use std::sync::Arc;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

/// The resources of one epoch.
#[derive(Debug)]
pub(super) struct EpochContext {
    pub(super) worker: Arc<WorkerContext>,
    pub(super) store: Arc<Store>,
    pub(super) readers: ReaderPool,
    pub(super) ticks: watch::Sender<Tick>,
    /// Limits the large builds of tables that have no usable index. With 2, a huge table does not hold up
    /// a smaller one, and tables still become ready one after the other.
    pub(super) urgent_builds: Arc<Semaphore>,
    /// Limits the large builds that replace an outdated index, which needs disk space for both.
    pub(super) rebuilds: Arc<Semaphore>,
    /// The admitted builds take turns, with one step each.
    pub(super) build_turn: Semaphore,
    /// One merge runs at a time, which bounds their memory and leaves CPUs to searches.
    pub(super) merge_turn: Semaphore,
    /// Saved indexes are opened one at a time, because verifying their checksums reads them.
    pub(super) load_turn: Semaphore,
}

/// The server's latest position.
#[derive(Debug, Clone)]
pub(super) struct Tick {
    pub(super) position: IndexPosition,
    /// The position covers all writes that committed before this time.
    pub(super) taken_at: Instant,
}

/// A table, and the index that it should have.
#[derive(Debug, Clone)]
pub(super) struct IndexedTable {
    pub(super) info: TableInfo,
    pub(super) definition: IndexDefinition,
    /// The analyzer that `definition` names.
    pub(super) analyzer: Option<Arc<Analyzer>>,
}

impl EpochContext {
    pub(super) fn new(worker: Arc<WorkerContext>, store: Arc<Store>, readers: ReaderPool, first_tick: Tick) -> Self {
        Self {
            worker,
            store,
            readers,
            ticks: watch::Sender::new(first_tick),
            urgent_builds: Arc::new(Semaphore::new(2)),
            rebuilds: Arc::new(Semaphore::new(1)),
            build_turn: Semaphore::new(1),
            merge_turn: Semaphore::new(1),
            load_turn: Semaphore::new(1),
        }
    }

    pub(super) fn position(&self) -> IndexPosition {
        self.ticks.borrow().position.clone()
    }
}
