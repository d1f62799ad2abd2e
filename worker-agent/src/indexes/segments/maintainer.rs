//! The task that follows the server's transactions and tables, and runs a task for each table.
//!
//! All indexes belong to one *epoch*, the lifetime of the maintainer's connection. If that connection
//! ends, the server may have crashed and may reuse transaction IDs. The next epoch therefore starts
//! from the last checkpoint that the server's history contains.

use super::change_feed::{ChangeFeed, ReaderPool, TableInfo};
use super::checkpoint::{Checkpointer, LoggedTables};
use super::context::{EpochContext, IndexedTable, Tick};
use super::manifest::{Manifest, SavedTable};
use super::table::TableTask;
use super::{cache, lists};
use crate::config::machine::disk_space;
use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::system_catalogs::CatalogFingerprint;
use crate::state::index_registry::{PublishedIndexes, TableHandle};
use crate::state::index_version::IndexDefinition;
use crate::state::worker::{ServerState, WorkerContext};
use atoll_common::failpoint;
use atoll_common::fs::raise_open_file_limit;
use atoll_index::Store;
use atoll_proto::internal::index::Cursor;
use atoll_proto::{CollectionId, error_chain};
use atoll_text::Analyzer;
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The delay between polls. A search reads writes since the last poll from the table instead of the
/// index.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The delay between polls while no transaction finishes.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest pause between two positions, however many are requested.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The minimum interval between checks for created, altered and dropped tables, unless a refresh is
/// requested.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// Between two such checks, the task waits at least this many times as long as the last one took.
const LIST_PAUSE_FACTOR: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The indexes leave this much free beyond half of the disk's reserve. That is more than the ballast
/// file releases for PostgreSQL's WAL.
const MIN_FREE_BYTES: u64 = 48 << 20;

/// Maintains the indexes in `directory` until `stop` is cancelled.
///
/// `socket` is a managed server's Unix socket. It is preferred because a standby has its primary's
/// passwords, which this agent does not have. `memory_bytes` is the worker's share of its machine.
pub async fn maintain(
    worker: Arc<WorkerContext>,
    directory: PathBuf,
    socket: Option<ConnectOptions>,
    memory_bytes: Option<u64>,
    stop: CancellationToken,
) {
    // The other half of the file descriptors is left for connections.
    let max_open_segments = raise_open_file_limit() / 2;
    let open_store = move || Store::open(directory, has_space).with_max_open_segments(max_open_segments);
    let Ok(store) = spawn_blocking(open_store).await.map(Arc::new) else { return };

    tokio::select! {
        _ = run_epochs(&worker, &store, socket.as_ref()) => {}
        _ = lists::maintain(&worker, &store) => {}
        _ = cache::refresh(&worker, &store, memory_bytes) => {}
        () = stop.cancelled() => {}
    }
}

async fn run_epochs(worker: &Arc<WorkerContext>, store: &Arc<Store>, socket: Option<&ConnectOptions>) -> Infallible {
    let files_lock = Arc::default();

    loop {
        let mut connect_options = worker.watch_connect_options();
        tokio::select! {
            Err(error) = run_epoch(worker, store, &files_lock, socket) => {
                tracing::debug!(error = error_chain(&error), "the indexes lost their connection");
            }
            // An external server's endpoint has changed.
            _ = connect_options.changed() => {}
        }

        worker.indexes.write().disconnected = true;
        sleep(RETRY_DELAY).await;
    }
}

/// Connects, and maintains the indexes until the connection fails.
async fn run_epoch(
    worker: &Arc<WorkerContext>,
    store: &Arc<Store>,
    files_lock: &Arc<Mutex<()>>,
    socket: Option<&ConnectOptions>,
) -> Result<Infallible, PgError> {
    wait_until_needed(worker, store).await;

    let options = socket.cloned().unwrap_or_else(|| worker.connect_options());
    let feed = ChangeFeed::connect(&options).await?;
    let first_tick = take_tick(&feed, &Cursor::default()).await?;
    let readers = ReaderPool::new(options, feed.epoch());
    let context = Arc::new(EpochContext::new(Arc::clone(worker), Arc::clone(store), readers, first_tick));

    let checkpointer = Checkpointer::restore(&context, &feed, Arc::clone(files_lock)).await?;
    let (logged_tables, tables_to_save) = watch::channel(None);
    let maintainer = Maintainer {
        context: Arc::clone(&context),
        feed: &feed,
        saved: checkpointer.saved_tables().iter().map(|table| (table.oid, table.clone())).collect(),
        tables: BTreeMap::new(),
        tasks: JoinSet::new(),
        logged_tables,
        listing: None,
    };

    tokio::select! {
        result = maintainer.run() => result,
        result = checkpointer.run(tables_to_save) => result,
    }
}

/// Waits for the server and for a collection that needs an index. If none does, the files are removed.
async fn wait_until_needed(worker: &WorkerContext, store: &Arc<Store>) {
    let mut server = worker.server.watch();
    drop(server.wait_for(|state| matches!(state, ServerState::Ready(_) | ServerState::Standby)).await);

    loop {
        if let Some(desired) = worker.indexes.desired() {
            if desired.collections.iter().any(|collection| !IndexDefinition::of(&collection.settings).is_empty()) {
                return;
            }

            worker.indexes.write().tables.clear();
            let store = Arc::clone(store);
            drop(spawn_blocking(move || Manifest::default().remove_other_files(&store)).await);
        }

        worker.indexes.wake.notified().await;
    }
}

struct Maintainer<'a> {
    context: Arc<EpochContext>,
    feed: &'a ChangeFeed,
    /// The saved indexes, by OID. The first listing takes them.
    saved: HashMap<u32, SavedTable>,
    /// The indexed tables, by OID.
    tables: BTreeMap<u32, RunningTable>,
    tasks: JoinSet<()>,
    logged_tables: watch::Sender<Option<LoggedTables>>,
    listing: Option<TableListing>,
}

/// A table that has a task. Dropping it ends the task.
struct RunningTable {
    table: watch::Sender<IndexedTable>,
    handle: Arc<TableHandle>,
}

/// The last check of the list of tables.
struct TableListing {
    /// The transactions that had finished. DDL needs a transaction, so the list is current while
    /// the cursor is unchanged.
    cursor: Cursor,
    fingerprint: CatalogFingerprint,
    started: Instant,
    elapsed: Duration,
}

impl Maintainer<'_> {
    async fn run(mut self) -> Result<Infallible, PgError> {
        loop {
            failpoint::pause_at(|| "index-poll".to_owned()).await;

            match self.cycle().await {
                Ok(pause) => {
                    sleep(MIN_POLL_INTERVAL).await;
                    drop(timeout(pause, self.context.worker.indexes.wake.notified()).await);
                }
                Err(error) if error.is_connection_unusable() => return Err(error),
                // A locked catalog or a recovery conflict does not end the epoch.
                Err(error) => {
                    tracing::debug!(error = error_chain(&error), "failed to poll for changes");
                    self.listing = None;
                    sleep(IDLE_POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Publishes a new position, wakes the tasks of the changed tables, and updates the list of tables.
    /// Returns the pause before the next cycle.
    async fn cycle(&mut self) -> Result<Duration, PgError> {
        while let Some(result) = self.tasks.try_join_next() {
            // A panic ends the agent, like that of any other task.
            if let Some(panic) = result.err().and_then(|error| error.try_into_panic().ok()) {
                std::panic::resume_unwind(panic);
            }
        }

        let previous = self.context.position().cursor;
        let tick = take_tick(self.feed, &previous).await?;
        let cursor = tick.position.cursor.clone();
        let taken_at = tick.taken_at;
        let changed = if cursor == previous { Vec::new() } else { self.feed.changed_tables(&previous).await? };

        // The position comes first, so that a woken task polls at one that covers its table's changes.
        self.context.ticks.send_replace(tick);
        for running in changed.iter().filter_map(|oid| self.tables.get(oid)) {
            running.handle.request_poll();
        }
        self.context.worker.indexes.set_changes_found_at(taken_at);

        self.refresh_tables(&cursor).await?;

        Ok(if cursor == previous { IDLE_POLL_INTERVAL } else { POLL_INTERVAL })
    }

    /// Lists the tables again if that was requested, or if the system catalogs have changed.
    async fn refresh_tables(&mut self, cursor: &Cursor) -> Result<(), PgError> {
        // The fingerprint with which the current list remains valid.
        let mut known = None;
        if let Some(last) = &self.listing {
            let age = last.started.elapsed();
            if age < last.elapsed * LIST_PAUSE_FACTOR {
                return Ok(());
            }

            if !self.context.worker.indexes.take_refresh_request() {
                if last.cursor == *cursor || age < LIST_INTERVAL {
                    return Ok(());
                }
                known = Some(last.fingerprint);
            }
        }

        let started = Instant::now();
        let fingerprint = self.feed.tables_fingerprint().await?;
        if known != Some(fingerprint) {
            let listed = self.feed.tables().await?;
            self.update_tables(listed);
        }

        self.listing = Some(TableListing { cursor: cursor.clone(), fingerprint, started, elapsed: started.elapsed() });
        Ok(())
    }

    /// Starts and ends tasks for created and dropped tables, and passes on renames and changed settings.
    fn update_tables(&mut self, listed: Vec<TableInfo>) {
        let definitions = self.definitions();
        let mut previous = std::mem::take(&mut self.tables);
        let mut saved = std::mem::take(&mut self.saved);

        let mut published =
            PublishedIndexes { is_listed: true, epoch: self.feed.epoch(), ..PublishedIndexes::default() };
        let mut logged_tables = Vec::new();
        for info in listed {
            let Some((definition, analyzer)) = definitions.get(&info.collection).cloned() else { continue };
            let table = IndexedTable { info: info.clone(), definition, analyzer };

            let running = match previous.remove(&info.oid) {
                Some(running) => running.updated(table),
                // A crash empties an unlogged table, but keeps the marker.
                None => self.start_task(table, saved.remove(&info.oid).filter(|_| info.is_logged)),
            };

            if info.is_logged {
                logged_tables.push((info.oid, Arc::clone(&running.handle)));
            }
            published.tables.entry(info.collection).or_default().insert(info.schema, Arc::clone(&running.handle));
            self.tables.insert(info.oid, running);
        }

        // The previous indexes are freed after the lock is released.
        std::mem::swap(&mut *self.context.worker.indexes.write(), &mut published);
        self.logged_tables.send_replace(Some(logged_tables));
    }

    /// Returns the definition and the analyzer of each collection that has an index. The analyzers of
    /// the running tables are reused.
    fn definitions(&self) -> HashMap<CollectionId, (IndexDefinition, Option<Arc<Analyzer>>)> {
        let in_use = self.tables.values().filter_map(|running| running.table.borrow().analyzer.clone());
        let mut analyzers: HashMap<_, _> = in_use.map(|analyzer| (analyzer.id(), analyzer)).collect();

        let desired = self.context.worker.indexes.desired();
        let mut definitions = HashMap::new();
        for collection in desired.iter().flat_map(|desired| &desired.collections) {
            let definition = IndexDefinition::of(&collection.settings);
            let analyzer = collection.settings.text_index.as_ref().zip(definition.analyzer).map(|(settings, id)| {
                Arc::clone(analyzers.entry(id).or_insert_with(|| Arc::new(Analyzer::new(settings))))
            });

            if !definition.is_empty() {
                definitions.insert(collection.id, (definition, analyzer));
            }
        }

        definitions
    }

    fn start_task(&mut self, table: IndexedTable, saved: Option<SavedTable>) -> RunningTable {
        let handle = Arc::new(TableHandle::new(saved.is_some()));
        let previous = self.context.worker.indexes.read().table(table.info.collection, &table.info.schema).cloned();
        let (table, updates) = watch::channel(table);

        let task = TableTask::new(Arc::clone(&self.context), Arc::clone(&handle), updates);
        self.tasks.spawn(task.run(saved, previous));
        RunningTable { table, handle }
    }
}

impl RunningTable {
    /// Wakes the table's task if its table or its settings have changed.
    fn updated(self, table: IndexedTable) -> Self {
        self.table.send_if_modified(|current| {
            let has_changed = current.info != table.info || current.definition != table.definition;
            *current = table;
            has_changed
        });

        self
    }
}

async fn take_tick(feed: &ChangeFeed, previous: &Cursor) -> Result<Tick, PgError> {
    let taken_at = Instant::now();
    let position = feed.position(previous).await?;

    Ok(Tick { position, taken_at })
}

/// Coordinators stop writing at the disk's reserve, so the indexes can still catch up with them.
fn has_space(directory: &Path) -> bool {
    disk_space(directory)
        .is_none_or(|disk| disk.bytes == 0 || disk.free_bytes >= disk.reserve_bytes() / 2 + MIN_FREE_BYTES)
}
