//! Plans the HNSW indexes of all tables whenever the agent has recounted their rows or the desired
//! state changes. Runs one step (`CREATE INDEX` or `DROP INDEX`) at a time, and publishes the
//! progress in the agent's status.

use super::definition::{IndexMethod, unix_seconds};
use super::job::{HnswJob, PlannedTable, TableId};
use super::planner::{HnswStep, plan};
use crate::config::machine::MachineResources;
use crate::indexes::hnsw::sql::progress::CreateIndexProgress;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::postgres::system_catalogs::{self, CatalogFingerprint};
use crate::schema::sql::build_session;
use crate::schema::sql::existing::ExistingSchemas;
use crate::server::idle_connection::IdleConnection;
use crate::state::status::HnswStatus;
use crate::state::worker::WorkerContext;
use atoll_common::backoff::Backoff;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::api::index_build::{HnswBuild, HnswBuildState};
use atoll_proto::error_chain;
use atoll_proto::internal::agent::{DesiredState, REFERENCE_SCHEMA, TableStats, shard_schema};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const CATALOG_QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between plans while a step is running.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed step. It doubles with each failure, up to `MAX_RETRY_DELAY`.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_RETRY_DELAY: Duration = Duration::from_hours(1);
/// Builds use no parallel workers for this long after one has run out of `/dev/shm`.
const PARALLEL_RETRY_DELAY: Duration = Duration::from_hours(1);

/// Maintains the HNSW indexes until `stop` is cancelled.
pub async fn run(
    worker: Arc<WorkerContext>,
    mut desired_state: watch::Receiver<Option<Arc<DesiredState>>>,
    stop: CancellationToken,
) {
    let mut row_counts = worker.status.counted_watch();
    // Row counts and new desired states trigger planning. This interval is a fallback for when
    // counting fails.
    let idle_interval = 2 * worker.config.stats_interval();
    let mut reconciler = HnswReconciler::new(worker);
    let mut failures = FailureStreak::default();

    loop {
        row_counts.mark_unchanged();
        let desired = desired_state.borrow_and_update().clone();
        let result = tokio::select! {
            result = reconciler.reconcile(desired.as_deref()) => result,
            () = stop.cancelled() => return,
        };

        match result {
            Ok(()) => failures.reset(),
            // The health check reports a server that is down.
            Err(error) if error.is_connection_unusable() || error.is_starting_or_stopping() => {
                tracing::debug!(error = error_chain(&error), "failed to plan HNSW indexes");
            }
            Err(error) => log_failure!(failures, error_chain(&error), "failed to plan HNSW indexes; will retry"),
        }

        let scaled_idle_interval = reconciler.worker.indexes.scaled_interval(idle_interval);
        let interval = if reconciler.job.is_some() { BUSY_INTERVAL } else { scaled_idle_interval };
        tokio::select! {
            () = reconciler.finish_job() => {}
            _ = row_counts.changed() => {}
            Ok(()) = desired_state.changed() => {}
            () = sleep(interval) => {}
            () = stop.cancelled() => return,
        }
    }
}

struct HnswReconciler {
    worker: Arc<WorkerContext>,
    /// The connection for queries of PostgreSQL's system catalogs.
    connection: IdleConnection,
    existing: ExistingSchemas,
    /// `existing` is current while the system catalogs have this fingerprint.
    fingerprint: Option<CatalogFingerprint>,
    job: Option<HnswJob>,
    /// Failed builds and failed drops have separate delays, so that the invalid index that a failed
    /// build leaves is dropped at once.
    failed_builds: HashMap<TableId, RetrySchedule>,
    failed_drops: HashMap<TableId, RetrySchedule>,
    /// Builds use no parallel workers until this time.
    serial_until: Instant,
}

/// The retry schedule of a table whose last step failed.
struct RetrySchedule {
    backoff: Backoff,
    retry_at: Instant,
}

impl HnswReconciler {
    fn new(worker: Arc<WorkerContext>) -> Self {
        Self {
            worker,
            connection: IdleConnection::default(),
            existing: ExistingSchemas::default(),
            fingerprint: None,
            job: None,
            failed_builds: HashMap::new(),
            failed_drops: HashMap::new(),
            serial_until: Instant::now(),
        }
    }

    async fn reconcile(&mut self, desired: Option<&DesiredState>) -> Result<(), PgError> {
        if self.worker.is_passive() {
            // The server is not its group's active primary. A standby receives its indexes through
            // replication.
            self.publish(&[], None);
            return Ok(());
        }

        let (Some(desired), Some((counted_at, stats)), Ok(_)) =
            (desired, self.worker.status.tables(), self.worker.server.check_ready())
        else {
            return Ok(());
        };

        let session = self.connection.take(&self.worker, CATALOG_QUERY_TIMEOUT).await?;
        self.refresh_existing(&session).await?;

        let tables = plan_tables(desired, &self.existing, &stats);
        let needs_build = |id: &TableId| tables.iter().any(|table| table.plan.needs_build && table.id() == *id);
        self.failed_builds.retain(|id, _| needs_build(id));

        if let Some(job) = self.job.as_mut().filter(|job| job.is_build()) {
            let mut progress = CreateIndexProgress::read(&session, &[job.pid]).await?;
            job.progress = progress.remove(&job.pid).unwrap_or_default();

            let collection = desired.collections.iter().find(|collection| collection.id == job.table.collection.id);
            // Cancel the build if its collection was dropped or changed its index kind. Repeat this
            // at each plan, because PostgreSQL ignores a cancel that arrives before the statement.
            if collection.and_then(IndexMethod::of) != IndexMethod::of(&job.table.collection) {
                job.cancelled = true;
                build_session::cancel(&session, job.pid).await?;
            }
        }
        self.connection.store(session);

        let started = self.start_next_job(&tables).await;
        self.publish(&tables, Some(counted_at));
        started
    }

    /// Reads the tables and their vector indexes again, unless they cannot have changed.
    async fn refresh_existing(&mut self, session: &PgSession) -> Result<(), PgError> {
        let fingerprint = system_catalogs::fingerprint(session, system_catalogs::TABLES).await?;
        if self.fingerprint == Some(fingerprint) {
            return Ok(());
        }

        self.existing = ExistingSchemas::read(session).await?;

        // A build starts and fails without a change of the catalogs.
        let tables = self.existing.schemas.values().flat_map(BTreeMap::values);
        let is_stable =
            tables.flat_map(|table| table.vector_indexes.values()).all(|index| index.valid && !index.building);
        self.fingerprint = is_stable.then_some(fingerprint);
        Ok(())
    }

    /// Starts the first step that can run: drops, then missing indexes, then rebuilds.
    async fn start_next_job(&mut self, tables: &[PlannedTable]) -> Result<(), PgError> {
        let now = Instant::now();
        let parallel_workers = if now < self.serial_until { 0 } else { MachineResources::cores().saturating_sub(1) };

        let mut steps: Vec<_> = tables.iter().filter_map(|table| Some((table, table.plan.step?))).collect();
        steps.sort_by_key(|(table, step)| (matches!(step, HnswStep::Build(_)), table.plan.ready));

        for (table, step) in steps {
            let is_delayed = self.failures(step).get(&table.id()).is_some_and(|retry| now < retry.retry_at);
            if self.job.is_none() && !is_delayed {
                self.job = HnswJob::start(&self.worker, table, step, parallel_workers).await?;
            }
        }
        Ok(())
    }

    /// Waits for the running job and records its result. Stays pending if there is no job. Cancel
    /// safe.
    async fn finish_job(&mut self) {
        let Some(job) = &mut self.job else { return std::future::pending().await };
        let result = (&mut job.result).await;
        let Some(HnswJob { table, step, started_at, cancelled, .. }) = self.job.take() else { return };

        let schema = &table.schema;
        let collection = &table.collection.name;
        let elapsed = started_at.elapsed();
        let error = match result {
            Ok(()) => {
                tracing::info!(schema, %collection, ?step, took_ms = elapsed.as_millis(), "HNSW index step finished");
                self.failures(step).remove(&table.id());
                if matches!(step, HnswStep::Build(_)) {
                    self.worker.metrics.build_seconds.observe(elapsed.as_secs_f64());
                }
                return;
            }
            // The next plan omits a dropped table. Any other missing object, such as an operator
            // class, would fail the same step again, so it needs the retry delay.
            Err(error) if cancelled || error.is_undefined_table() => return,
            Err(error) => error,
        };

        // Schema changes and moves cancel the agent's statements when they need the table.
        if error.is_cancelled() || error.is_connection_unusable() {
            tracing::info!(
                schema, %collection, ?step, error = error_chain(&error), "HNSW index step interrupted; will retry"
            );
        } else {
            tracing::warn!(schema, %collection, ?step, error = error_chain(&error), "HNSW index step failed; will retry");
        }

        let now = Instant::now();
        if error.is_out_of_shared_memory() {
            self.serial_until = now + PARALLEL_RETRY_DELAY;
        }

        // A lost connection is delayed too, because the build may have crashed the server.
        let first_failure = || RetrySchedule { backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY), retry_at: now };
        let retry = self.failures(step).entry(table.id()).or_insert_with(first_failure);
        retry.retry_at = now + retry.backoff.next_delay();
    }

    fn failures(&mut self, step: HnswStep) -> &mut HashMap<TableId, RetrySchedule> {
        match step {
            HnswStep::Build(_) => &mut self.failed_builds,
            HnswStep::Drop(_) => &mut self.failed_drops,
        }
    }

    fn publish(&self, tables: &[PlannedTable], counted_at: Option<Instant>) {
        let ready = tables.iter().filter(|table| table.plan.ready);
        let ready = ready.map(|table| (table.shard, table.collection.name.clone())).collect();
        let builds: Vec<HnswBuild> =
            tables.iter().filter(|table| table.plan.needs_build).map(|table| self.build_status(table)).collect();

        let active = builds.iter().filter(|build| build.state == HnswBuildState::Building).count();
        self.worker.metrics.builds_active.set(active as i64);
        self.worker.metrics.builds_waiting.set((builds.len() - active) as i64);
        self.worker.status.set_hnsw(HnswStatus { ready, builds }, counted_at);
    }

    fn build_status(&self, table: &PlannedTable) -> HnswBuild {
        let job = self.job.as_ref().filter(|job| job.is_build() && job.table.id() == table.id());
        let state = match job {
            Some(_) => HnswBuildState::Building,
            None if self.failed_builds.contains_key(&table.id()) => HnswBuildState::Failed,
            None => HnswBuildState::Waiting,
        };

        HnswBuild {
            shard: table.shard,
            collection: table.collection.name.clone(),
            rows: table.rows,
            state,
            phase: job.and_then(|job| job.progress.phase.clone()),
            progress: job.map(|job| job.progress.fraction_done(table.rows)),
            seconds: job.map(|job| job.started_at.elapsed().as_secs()),
            waits_for: job.and_then(|job| job.progress.waits_for.clone()),
        }
    }
}

/// Plans every table that the group serves and that has a row count. A reference collection's table
/// belongs to no shard, so its shard is `None`.
fn plan_tables(desired: &DesiredState, existing: &ExistingSchemas, stats: &[TableStats]) -> Vec<PlannedTable> {
    let now_s = unix_seconds();
    let collections: HashMap<_, _> =
        desired.collections.iter().map(|collection| (&collection.name, collection)).collect();

    let shards =
        desired.shards.iter().map(|placed| (Some(placed.shard), shard_schema(placed.shard, placed.generation)));
    let schemas: HashMap<_, _> = shards.chain([(None, REFERENCE_SCHEMA.to_owned())]).collect();

    let plan_table = |stats: &TableStats| {
        let schema = schemas.get(&stats.shard)?;
        let collection = *collections.get(&stats.collection)?;
        let table = existing.schemas.get(schema)?.get(collection.name.as_str())?;

        (table.collection == Some(collection.id)).then(|| PlannedTable {
            shard: stats.shard,
            schema: schema.clone(),
            collection: collection.clone(),
            rows: stats.rows,
            plan: plan(collection, stats.rows, &table.vector_indexes, now_s),
        })
    };

    stats.iter().filter_map(plan_table).collect()
}
