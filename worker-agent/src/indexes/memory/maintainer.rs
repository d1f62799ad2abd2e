//! The task that builds the in-memory indexes of one kind and keeps them current.
//!
//! The task's indexes belong to one *epoch*, the lifetime of its connection. If that connection
//! ends, the server may have crashed and may reuse transaction IDs, so the indexes are rebuilt.

use super::table::TableState;
use super::version::{IncrementalBuild, UpdateError};
use crate::indexes::memory::change_feed::ChangeFeed;
use crate::postgres::connect::{ConnectOptions, PgError};
use crate::state::index_registry::{IndexSet, PublishedIndexes};
use crate::state::memory_index::MemoryIndexKind;
use crate::state::worker::{ServerState, WorkerContext};
use atoll_common::failpoint;
use atoll_proto::error_chain;
use atoll_proto::internal::index::{Cursor, IndexPosition};
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The delay between polls. A search reads writes since the last poll from the table instead of the
/// index.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The delay between polls while no transaction finishes.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest pause between two cycles, however many refreshes are requested.
const MIN_CYCLE_DELAY: Duration = Duration::from_millis(5);
/// Each table lengthens the poll interval of quiet tables by this much, which limits their polls to
/// a few percent of one CPU.
const QUIET_INTERVAL_PER_TABLE: Duration = Duration::from_millis(5);
/// The minimum interval between listings of the tables, unless a refresh is requested.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// Between two listings, the task waits at least this many times as long as a listing takes.
const LIST_PAUSE_FACTOR: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Maintains the indexes of one kind until `stop` is cancelled.
///
/// `socket` is a managed server's Unix socket. It is preferred because a standby has its primary's
/// passwords, which this agent does not have.
pub async fn maintain(
    worker: Arc<WorkerContext>,
    kind: MemoryIndexKind,
    socket: Option<ConnectOptions>,
    stop: CancellationToken,
) {
    let indexes = worker.indexes.of_kind(kind);
    loop {
        let mut connect_options = worker.watch_connect_options();
        tokio::select! {
            Err(error) = run_epoch(&worker, kind, socket.as_ref()) => {
                tracing::debug!(error = error_chain(&error), "the {} indexes lost their connection", kind.as_str());
            }
            // An external server's endpoint has changed.
            _ = connect_options.changed() => {}
            () = stop.cancelled() => return,
        }
        let discarded = std::mem::replace(
            &mut *indexes.write(),
            PublishedIndexes { disconnected: true, ..PublishedIndexes::default() },
        );
        drop(discarded);
        indexes.reserved_bytes.store(0, Ordering::Relaxed);
        sleep(RETRY_DELAY).await;
    }
}

/// Waits for the server and a collection with this kind of index, connects, and maintains the
/// indexes until the connection fails.
async fn run_epoch(
    worker: &WorkerContext,
    kind: MemoryIndexKind,
    socket: Option<&ConnectOptions>,
) -> Result<Infallible, PgError> {
    let indexes = worker.indexes.of_kind(kind);
    let mut server = worker.server.watch();
    drop(server.wait_for(|state| matches!(state, ServerState::Ready(_) | ServerState::Standby)).await);
    while !worker
        .indexes
        .desired()
        .is_some_and(|desired| desired.collections.iter().any(|collection| kind.definition(collection).is_some()))
    {
        indexes.wake.notified().await;
    }
    let feed = ChangeFeed::connect(socket.unwrap_or(&worker.connect_options())).await?;
    *indexes.write() = PublishedIndexes { epoch: feed.epoch(), ..PublishedIndexes::default() };
    let mut maintainer =
        IndexMaintainer { worker, kind, indexes, feed, tables: BTreeMap::new(), used_bytes: 0, listing: None };
    loop {
        failpoint::pause_at(|| format!("{}-index-poll", kind.as_str())).await;
        match maintainer.cycle().await {
            Ok(None) => {}
            Ok(Some(pause)) => {
                sleep(MIN_CYCLE_DELAY).await;
                drop(timeout(pause, indexes.wake.notified()).await);
            }
            Err(error) if error.is_connection_unusable() => return Err(error),
            // A locked catalog or a recovery conflict does not end the epoch.
            Err(error) => {
                tracing::debug!(error = error_chain(&error), "failed to poll for changes");
                maintainer.listing = None;
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

struct IndexMaintainer<'a> {
    worker: &'a WorkerContext,
    kind: MemoryIndexKind,
    indexes: &'a IndexSet,
    feed: ChangeFeed,
    /// The indexed tables, by OID.
    tables: BTreeMap<u32, TableState>,
    /// The memory of this task's indexes.
    used_bytes: u64,
    listing: Option<TableListing>,
}

/// The last listing of tables.
struct TableListing {
    /// The transactions that had finished. DDL needs a transaction, so the list is current while
    /// the cursor is unchanged.
    cursor: Cursor,
    started: Instant,
    elapsed: Duration,
}

impl IndexMaintainer<'_> {
    /// Polls and builds once. Returns the pause before the next cycle, or `None` if builds are waiting.
    async fn cycle(&mut self) -> Result<Option<Duration>, PgError> {
        let previous = self.feed.cursor().clone();
        let position = self.feed.position().await?;
        self.refresh_tables(&position.cursor).await?;
        self.poll_tables(&position).await?;
        let pause = if position.cursor == previous { IDLE_POLL_INTERVAL } else { POLL_INTERVAL };
        let is_building = self.build_tables(&position).await?;
        let reserved_bytes = self.tables.values().map(TableState::reserved_bytes).sum();
        self.indexes.reserved_bytes.store(reserved_bytes, Ordering::Relaxed);
        Ok((!is_building).then_some(pause))
    }

    /// Finds created, renamed, rewritten and dropped tables, and changed settings.
    async fn refresh_tables(&mut self, cursor: &Cursor) -> Result<(), PgError> {
        if let Some(last) = &self.listing {
            let age = last.started.elapsed();
            let is_due = last.cursor != *cursor && age >= LIST_INTERVAL;
            if age < last.elapsed * LIST_PAUSE_FACTOR || !(self.indexes.take_refresh_request() || is_due) {
                return Ok(());
            }
        }
        let started = Instant::now();
        let listed = self.feed.tables().await?;
        let desired = self.worker.indexes.desired();
        let collections = desired.iter().flat_map(|desired| &desired.collections);
        let definitions: HashMap<_, _> =
            collections.filter_map(|collection| Some((collection.id, self.kind.definition(collection)?))).collect();
        let mut previous = std::mem::take(&mut self.tables);
        for info in listed {
            let Some(&definition) = definitions.get(&info.collection) else { continue };
            let unchanged = previous.remove(&info.oid).filter(|table| table.definition == definition);
            let mut table = unchanged.unwrap_or_else(|| TableState::new(info.clone(), definition));
            table.update_info(info);
            self.tables.insert(table.info.oid, table);
        }
        if !previous.is_empty() {
            self.feed.clear_statements();
        }
        let mut published: HashMap<_, HashMap<_, _>> = HashMap::new();
        for table in self.tables.values() {
            published.entry(table.info.collection).or_default().insert(table.info.schema.clone(), table.to_published());
        }
        std::mem::swap(&mut self.indexes.write().tables, &mut published);
        self.used_bytes = self.tables.values().map(TableState::bytes).sum();
        self.listing = Some(TableListing { cursor: cursor.clone(), started, elapsed: started.elapsed() });
        Ok(())
    }

    /// Brings the serving indexes up to `position`.
    async fn poll_tables(&mut self, position: &IndexPosition) -> Result<(), PgError> {
        let (quiet_interval, now) = (QUIET_INTERVAL_PER_TABLE * self.tables.len() as u32, Instant::now());
        for table in self.tables.values_mut().filter(|table| table.needs_poll(position, quiet_interval, now)) {
            table.pending_since.get_or_insert(now);
            publish(self.indexes, table);
            let bytes_before = table.bytes();
            let Some(serving) = &mut table.serving else { continue };
            let max_bytes =
                self.worker.indexes.budget_bytes(self.kind).saturating_sub(self.used_bytes - serving.bytes());
            match serving.catch_up(&mut self.feed, &table.info, position, max_bytes).await {
                Ok(changed_rows) => table.record_poll(changed_rows, now),
                Err(UpdateError::Postgres(error)) if error.is_connection_unusable() => return Err(error),
                Err(error) => {
                    tracing::debug!(schema = table.info.schema, error = error_chain(&error), "failed to poll a table");
                    table.poll_failed(&error, Instant::now());
                }
            }
            self.used_bytes = self.used_bytes - bytes_before + table.bytes();
            publish(self.indexes, table);
        }
        Ok(())
    }

    /// Advances builds for about one poll interval. Returns true if more work is waiting.
    async fn build_tables(&mut self, position: &IndexPosition) -> Result<bool, PgError> {
        let started = Instant::now();
        loop {
            let now = Instant::now();
            let waiting = self.tables.values_mut().filter(|table| table.needs_build(now));
            // Tables without an index come first. A started build precedes a new one, and a small
            // table a large one.
            let priority =
                |table: &&mut TableState| (table.serving.is_some(), table.build.is_none(), table.info.estimated_rows);
            let Some(table) = waiting.min_by_key(priority) else { return Ok(false) };
            if started.elapsed() >= POLL_INTERVAL {
                return Ok(true);
            }
            let bytes_before = table.bytes();
            let other_bytes = self.used_bytes - table.build.as_ref().map_or(0, |build| build.partial.bytes());
            let max_bytes = self.worker.indexes.budget_bytes(self.kind).saturating_sub(other_bytes);
            match build_step(&mut self.feed, table, position, max_bytes).await {
                Ok(true) => {
                    table.finish_build();
                    self.worker.metrics.index_builds.inc();
                }
                Ok(false) => {}
                Err(UpdateError::Postgres(error)) if error.is_connection_unusable() => return Err(error),
                Err(error) => table.build_failed(&error, Instant::now()),
            }
            self.used_bytes = self.used_bytes - bytes_before + table.bytes();
            publish(self.indexes, table);
        }
    }
}

/// Returns true if the build is complete.
async fn build_step(
    feed: &mut ChangeFeed,
    table: &mut TableState,
    position: &IndexPosition,
    max_bytes: u64,
) -> Result<bool, UpdateError> {
    let build = match &mut table.build {
        Some(build) => build,
        None if table.definition.estimated_bytes(table.info.estimated_rows) > max_bytes => {
            return Err(UpdateError::OverBudget);
        }
        None => table.build.insert(IncrementalBuild::start(feed, &table.info, table.definition, position).await?),
    };
    build.step(feed, &table.info, position, max_bytes).await
}

fn publish(indexes: &IndexSet, table: &TableState) {
    let (schema, entry) = (table.info.schema.clone(), table.to_published());
    // The previous version is freed after the lock is released.
    let _previous = indexes.write().tables.entry(table.info.collection).or_default().insert(schema, entry);
}
