//! The in-memory status that the agent's tasks update and that coordinators poll.
//!
//! Building a report never queries PostgreSQL, so it adds no load and works while the server is
//! down. Only the disk space is read on demand, from the operating system.

use crate::config::AgentConfig;
use crate::config::machine::{MachineResources, disk_space};
use crate::config::secret::random_hex;
use crate::state::issues::{IssueLog, IssueSource};
use crate::state::server_info::ServerInfo;
use crate::state::wal_tracker::WalTracker;
use atoll_proto::api::index_build::HnswBuild;
use atoll_proto::internal::agent::{
    AgentStatus, DesiredStateAck, DiskSpace, MoveCapabilities, PostgresInfo, TableStats,
};
use atoll_proto::internal::moves::MoveProgress;
use atoll_proto::internal::namespace_usage::{TableUsage, UsageRequest, UsageResponse};
use atoll_proto::{CatalogVersion, CollectionName, Lsn, MoveId, ShardId, WorkerId};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, LazyLock};
use std::time::Instant;
use tokio::sync::{Notify, watch};

/// This much WAL since the last count is a write burst. It corresponds to a few hundred rows.
const BURST_WAL_BYTES: u64 = 256 * 1024;

/// A random ID that distinguishes this agent process from all others.
static INSTANCE_ID: LazyLock<String> = LazyLock::new(random_hex::<16>);

static MACHINE: LazyLock<MachineResources> = LazyLock::new(MachineResources::detect);

/// Identifies a collection's table. The shard is `None` for a reference (unsharded) collection.
pub type TableKey = (Option<ShardId>, CollectionName);

/// The result of one count, which measures the rows and bytes of all tables.
#[derive(Debug)]
pub struct StatsSnapshot {
    /// The start time of the count.
    pub started_at: Instant,
    /// The visible LSN at the start of the count, if it was known.
    pub lsn: Option<Lsn>,
    pub database_bytes: u64,
    pub tables: Vec<TableStats>,
    /// See [`AgentStatus::idempotency_bytes`].
    pub idempotency_bytes: BTreeMap<String, u64>,
    /// The time since which some table has failed to be counted. `None` if all were counted.
    pub failing_since: Option<Instant>,
    /// See [`AgentStatus::unplaced_schemas`].
    pub unplaced_schemas: Vec<String>,
    /// See [`AgentStatus::emptied_schemas`].
    pub emptied_schemas: Vec<String>,
}

/// The state of all HNSW indexes.
#[derive(Debug, Clone, Default)]
pub struct HnswStatus {
    /// The tables of index kind `hnsw` or `vchordrq` that have a valid index.
    pub ready: HashSet<TableKey>,
    /// The running and queued builds.
    pub builds: Vec<HnswBuild>,
}

/// Holds the last observed state of the worker.
#[derive(Debug, Default)]
pub struct StatusStore {
    /// The PostgreSQL server's current and recently corrected problems.
    pub issues: IssueLog,
    /// The server's flushed WAL positions.
    pub wal: WalTracker,
    /// Starts a count ahead of schedule.
    pub recount: Notify,
    observed: RwLock<ObservedStatus>,
    /// The rows that the search indexes scanned since the last sample of the query load, by schema.
    scanned_rows: Mutex<HashMap<String, u64>>,
    /// The start time of the last count.
    counted: watch::Sender<Option<Instant>>,
    /// The start time of the count that the HNSW state is based on.
    hnsw_planned: watch::Sender<Option<Instant>>,
}

#[derive(Debug, Default)]
struct ObservedStatus {
    worker: Option<WorkerId>,
    postgres_up: bool,
    server_info: Option<PostgresInfo>,
    move_capabilities: Option<MoveCapabilities>,
    postgres_pid: Option<u32>,
    rejection: Option<String>,
    standby_problem: Option<String>,
    unplaced_schemas: Vec<String>,
    emptied_schemas: Vec<String>,
    applied_version: Option<CatalogVersion>,
    partial_apply: Option<DesiredStateAck>,
    apply_error: Option<String>,
    bytes: u64,
    released_ballast_bytes: u64,
    tables: Vec<TableStats>,
    /// Identifies `tables` together with `hnsw.ready`.
    tables_id: Option<u64>,
    idempotency_bytes: BTreeMap<String, u64>,
    query_loads: BTreeMap<String, u64>,
    namespace_usage: Vec<Arc<TableUsage>>,
    hnsw: HnswStatus,
    counted_at: Option<Instant>,
    counted_lsn: Option<Lsn>,
    /// The time since which some table's statistics have been stale because its count fails.
    stats_failing_since: Option<Instant>,
    visible_lsn: Option<Lsn>,
    moves: BTreeMap<MoveId, MoveProgress>,
}

impl ObservedStatus {
    fn tables_unless_known(&self, known_id: Option<u64>) -> Vec<TableStats> {
        if known_id.is_some() && known_id == self.tables_id {
            return Vec::new();
        }

        self.tables.iter().map(|table| self.with_hnsw_state(table)).collect()
    }

    fn with_hnsw_state(&self, table: &TableStats) -> TableStats {
        let hnsw_ready = self.hnsw.ready.contains(&(table.shard, table.collection.clone()));
        TableStats { hnsw_ready, ..table.clone() }
    }

    /// Returns the age of the oldest statistics, or `None` before the first count.
    fn stats_age_seconds(&self) -> Option<u64> {
        self.counted_at.iter().chain(&self.stats_failing_since).map(|at| at.elapsed().as_secs()).max()
    }
}

impl StatusStore {
    /// Returns the catalog version of the last desired state that was applied in full.
    pub fn applied_version(&self) -> Option<CatalogVersion> {
        self.read(|observed| observed.applied_version)
    }

    /// Returns the data directory's disk, or `None` for an external server. The space of a released
    /// ballast file does not count as free.
    pub fn disk(&self, config: &AgentConfig) -> Option<DiskSpace> {
        let disk = config.data_dir().and_then(disk_space)?;
        let released_bytes = self.read(|observed| observed.released_ballast_bytes);
        Some(DiskSpace { free_bytes: disk.free_bytes.saturating_sub(released_bytes), ..disk })
    }

    /// Builds the status report for coordinators. It has no tables if their ID is `known_tables`.
    pub fn report(&self, config: &AgentConfig, known_tables: Option<u64>) -> AgentStatus {
        let disk = self.disk(config);
        self.read(|observed| AgentStatus {
            name: config.name.clone(),
            worker: observed.worker,
            instance_id: Some(INSTANCE_ID.clone()),
            postgres_up: observed.postgres_up,
            server_info: observed.server_info.clone(),
            move_capabilities: observed.move_capabilities,
            postgres_pid: observed.postgres_pid,
            data_dir: config.data_dir().map(|path| path.display().to_string()),
            applied_version: observed.applied_version,
            partial_apply: observed.partial_apply.clone(),
            apply_error: observed.rejection.clone().or_else(|| observed.apply_error.clone()),
            standby_problem: observed.standby_problem.clone(),
            issues: self.issues.report(),
            unplaced_schemas: observed.unplaced_schemas.clone(),
            emptied_schemas: observed.emptied_schemas.clone(),
            bytes: observed.bytes,
            tables: observed.tables_unless_known(known_tables),
            tables_id: observed.tables_id,
            idempotency_bytes: observed.idempotency_bytes.clone(),
            stats_age_seconds: observed.stats_age_seconds(),
            query_loads: observed.query_loads.clone(),
            quantized_indexes: Vec::new(),
            text_indexes: Vec::new(),
            indexes_id: None,
            builds: observed.hnsw.builds.clone(),
            visible_lsn: observed.visible_lsn,
            moves: observed.moves.values().cloned().collect(),
            disk,
            memory_bytes: MACHINE.shared_by(config.postgres.servers_on_machine).memory_bytes,
            // The caller fills in these, and the fields of the search indexes above.
            archive: None,
            member: None,
            stats_pending: false,
        })
    }

    /// Updates a move's progress, and preserves its wait reason.
    pub fn set_move_progress(&self, progress: MoveProgress) {
        self.write(|observed| {
            let wait_reason = observed.moves.remove(&progress.id).and_then(|previous| previous.wait_reason);
            observed.moves.insert(progress.id, MoveProgress { wait_reason, ..progress });
        });
    }

    /// Sets the bytes of WAL by which the target of an outgoing move lags.
    pub fn set_move_lag(&self, id: MoveId, bytes: Option<u64>) {
        self.write(|observed| observed.moves.entry(id).or_insert(MoveProgress::empty(id)).lag_bytes = bytes);
    }

    /// Sets or clears the reason why a move is waiting.
    pub fn set_move_wait_reason(&self, id: MoveId, wait_reason: Option<String>) {
        self.write(|observed| observed.moves.entry(id).or_insert(MoveProgress::empty(id)).wait_reason = wait_reason);
    }

    /// Discards the progress of all moves but those in `open`.
    pub fn retain_moves(&self, open: &[MoveId]) {
        self.write(|observed| observed.moves.retain(|id, _| open.contains(id)));
    }

    /// Returns true if PostgreSQL responded to the last health check.
    pub fn postgres_up(&self) -> bool {
        self.read(|observed| observed.postgres_up)
    }

    pub fn set_worker_id(&self, worker: Option<WorkerId>) {
        self.write(|observed| observed.worker = worker);
    }

    /// Sets the managed server's postmaster PID. A new process counts as down until it responds.
    pub fn set_postgres_pid(&self, pid: Option<u32>) {
        self.write(|observed| {
            if observed.postgres_pid != pid {
                observed.postgres_pid = pid;
                observed.postgres_up = false;
                observed.visible_lsn = None;
            }
        });
    }

    /// Records whether PostgreSQL responded to a health check.
    pub fn set_postgres_up(&self, up: bool) {
        if up {
            self.issues.set(IssueSource::Exit, Vec::new());
        }

        self.write(|observed| {
            observed.postgres_up = up;
            // The server that comes back may be a different one, so its LSN must be read again.
            observed.visible_lsn = observed.visible_lsn.filter(|_| up);
        });
    }

    /// Sets the free disk space that belongs to the ballast file, which the status does not report as free.
    pub fn set_released_ballast_bytes(&self, bytes: u64) {
        self.write(|observed| observed.released_ballast_bytes = bytes);
    }

    /// Sets the LSN below which every write is visible.
    pub fn set_visible_lsn(&self, lsn: Option<Lsn>) {
        self.write(|observed| observed.visible_lsn = lsn);
    }

    /// Records the server's properties and, if it failed validation, the reason.
    pub fn set_server_info(&self, info: &ServerInfo, rejection: Option<String>) {
        self.write(|observed| {
            observed.server_info = Some(info.to_postgres_info());
            observed.move_capabilities = Some(info.move_capabilities);
            observed.rejection = rejection;
        });
    }

    /// Sets or clears the problem with the role password that this standby would set after a
    /// promotion.
    pub fn set_standby_problem(&self, problem: Option<String>) {
        self.write(|observed| observed.standby_problem = problem);
    }

    /// Records why none of the configured endpoints can be used.
    pub fn set_rejection(&self, rejection: String) {
        self.write(|observed| observed.rejection = Some(rejection));
    }

    /// Sets the applied catalog version, as read from the server.
    pub fn set_applied_version(&self, version: Option<CatalogVersion>) {
        self.write(|observed| {
            observed.applied_version = version;
            observed.partial_apply = None;
        });
    }

    /// Records that a desired state was applied, except to blocked collections. Clears the last error.
    pub fn record_apply_success(&self, ack: &DesiredStateAck) {
        self.write(|observed| {
            observed.apply_error = None;
            if ack.blocked.is_empty() {
                observed.applied_version = Some(ack.catalog_version);
                observed.partial_apply = None;
            } else {
                observed.partial_apply = Some(ack.clone());
            }
        });
    }

    /// Records why a desired state could not be applied.
    pub fn record_apply_failure(&self, error: String) {
        self.write(|observed| observed.apply_error = Some(error));
    }

    /// Watches the start time of the last completed count.
    pub fn counted_watch(&self) -> watch::Receiver<Option<Instant>> {
        self.counted.subscribe()
    }

    /// Returns the last count's start time and table statistics, or `None` before the first count.
    pub fn tables(&self) -> Option<(Instant, Vec<TableStats>)> {
        self.read(|observed| Some((observed.counted_at?, observed.tables.clone())))
    }

    /// Publishes the result of a count.
    pub fn set_stats(&self, stats: StatsSnapshot) {
        let StatsSnapshot {
            started_at,
            lsn,
            database_bytes,
            tables,
            idempotency_bytes,
            failing_since,
            unplaced_schemas,
            emptied_schemas,
        } = stats;

        self.write(|observed| {
            if observed.tables != tables {
                observed.tables_id = Some(rand::random());
            }

            observed.counted_at = Some(started_at);
            observed.counted_lsn = lsn;
            observed.stats_failing_since = failing_since;
            observed.bytes = database_bytes;
            observed.tables = tables;
            observed.idempotency_bytes = idempotency_bytes;
            observed.unplaced_schemas = unplaced_schemas;
            observed.emptied_schemas = emptied_schemas;
        });
        self.counted.send_replace(Some(started_at));
    }

    /// Records that a search scanned `rows` of a search index in `schema`.
    pub fn add_scanned_rows(&self, schema: String, rows: u64) {
        *self.scanned_rows.lock().entry(schema).or_default() += rows;
    }

    /// Returns and resets the sums of [`Self::add_scanned_rows`].
    pub fn take_scanned_rows(&self) -> HashMap<String, u64> {
        std::mem::take(&mut *self.scanned_rows.lock())
    }

    /// Publishes [`AgentStatus::query_loads`].
    pub fn set_query_loads(&self, query_loads: BTreeMap<String, u64>) {
        self.write(|observed| observed.query_loads = query_loads);
    }

    /// Publishes the reports on all tables with a namespace quota.
    pub fn set_namespace_usage(&self, reports: Vec<Arc<TableUsage>>) {
        self.write(|observed| observed.namespace_usage = reports);
    }

    /// Returns the reports of [`Self::set_namespace_usage`], without repeating the known ones.
    pub fn namespace_usage(&self, request: &UsageRequest) -> UsageResponse {
        let mut response = UsageResponse::default();
        for report in self.read(|observed| observed.namespace_usage.clone()) {
            if request.known.contains(&report.id) {
                response.unchanged.insert(report.id);
            } else {
                response.changed.push(TableUsage::clone(&report));
            }
        }

        response
    }

    /// Publishes the state of the HNSW indexes, as planned from the count that started at
    /// `counted_at`.
    pub fn set_hnsw(&self, hnsw: HnswStatus, counted_at: Option<Instant>) {
        self.write(|observed| {
            if observed.hnsw.ready != hnsw.ready {
                observed.tables_id = Some(rand::random());
            }

            observed.hnsw = hnsw;
        });
        self.hnsw_planned.send_replace(counted_at);
    }

    /// Watches the start time of the count that the HNSW state is based on.
    pub fn hnsw_planned_watch(&self) -> watch::Receiver<Option<Instant>> {
        self.hnsw_planned.subscribe()
    }

    /// Returns the WAL position below which every write is visible.
    pub fn visible_lsn(&self) -> Option<Lsn> {
        self.read(|observed| observed.visible_lsn)
    }

    /// Returns the bytes of WAL since the last count started, or 0 if they are unknown.
    pub fn uncounted_wal_bytes(&self) -> u64 {
        self.read(|observed| {
            observed.visible_lsn.zip(observed.counted_lsn).map_or(0, |(now, then)| now.0.saturating_sub(then.0))
        })
    }

    /// Returns true if a burst of writes happened since the last count started.
    pub fn has_uncounted_burst(&self) -> bool {
        self.uncounted_wal_bytes() >= BURST_WAL_BYTES
    }

    fn read<T>(&self, read_fields: impl FnOnce(&ObservedStatus) -> T) -> T {
        read_fields(&self.observed.read())
    }

    fn write(&self, change: impl FnOnce(&mut ObservedStatus)) {
        change(&mut self.observed.write());
    }
}
