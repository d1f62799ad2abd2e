//! Counts the rows and bytes of the tables that this worker serves, in the background.
//!
//! A count runs at each `stats.interval_seconds`, after a new desired state, on request, and when a
//! burst of writes ends. Bursts are detected from the WAL position that the health check already
//! reads, so an idle server gets no additional queries.

mod bloat;
pub mod namespace_usage;
pub mod postgres_metrics;
mod query_load;
pub mod row_counts;
mod statement_metrics;
pub mod table_locks;

use crate::postgres::error::PgError;
use crate::schema::expiry::served_schemas;
use crate::schema::sql::{move_records, orphans};
use crate::server::idle_connection::IdleConnection;
use crate::state::status::StatsSnapshot;
use crate::state::worker::WorkerContext;
use crate::stats::row_counts::{RecountPolicy, RowCounter, TableSize};
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::internal::agent::{
    DesiredShard, DesiredState, FRESH_STATUS_TIMEOUT, IDEMPOTENCY_TABLE, REFERENCE_SCHEMA, TableStats, shard_schema,
};
use atoll_proto::{CollectionName, error_chain};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const COUNT_STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval for checking whether a burst has ended. Longer than the health check's interval, so
/// that each check sees a new WAL position.
const BURST_CHECK_INTERVAL: Duration = Duration::from_millis(1_500);
/// A requested count waits this many times the duration of the last count. That limits the load
/// from clients that poll.
const REQUEST_DELAY_FACTOR: u32 = 3;
/// Each table lengthens the interval of the statements that must visit all tables or their files by this
/// much. That keeps their load independent of the number of tables.
const FULL_SCAN_INTERVAL_PER_TABLE: Duration = Duration::from_millis(250);
const MAX_FULL_SCAN_INTERVAL: Duration = Duration::from_mins(5);
/// Up to this many tables, such statements cost too little to be delayed.
const MAX_UNDELAYED_TABLES: usize = 40;

/// The last measurement of the database's size, which reads the size of every file.
#[derive(Debug, Clone, Copy)]
struct DatabaseSize {
    bytes: u64,
    measured_at: Instant,
}

/// Runs the counting loop until `stop` is cancelled.
pub async fn run(
    worker: Arc<WorkerContext>,
    mut current: watch::Receiver<Option<Arc<DesiredState>>>,
    stop: CancellationToken,
) {
    let mut counter = RowCounter::default();
    let mut database_size = None;
    let mut idle_connection = IdleConnection::default();
    let mut server_start = None;
    let mut failures = FailureStreak::default();
    let mut recount = RecountPolicy::Outdated;

    loop {
        let started_at = Instant::now();
        let desired = current.borrow_and_update().clone();
        if let Some(desired) = desired
            && let Ok(started_at_us) = worker.server.check_ready()
        {
            // The server may have been a standby, and replayed changes are not in its statistics.
            if server_start.replace(started_at_us) != Some(started_at_us) {
                counter = RowCounter::default();
                database_size = None;
                failures.reset();
            }

            database_size.take_if(|size: &mut DatabaseSize| is_full_scan_due(&worker, size.measured_at));

            match count(&worker, &desired, &mut counter, &mut database_size, &mut idle_connection, recount, started_at)
                .await
            {
                Ok(()) => failures.reset(),
                // A table or schema was dropped during the count.
                Err(error) if error.is_undefined_object() || error.is_starting_or_stopping() => {}
                Err(error) => {
                    log_failure!(failures, error_chain(&error), "failed to count rows and bytes, will retry");
                }
            }
        }

        let interval = worker.indexes.scaled_interval(worker.config.stats_interval());
        let request_delay = started_at.elapsed() * REQUEST_DELAY_FACTOR;
        let requested = async { tokio::join!(sleep(request_delay), worker.status.recount.notified()) };
        recount = tokio::select! {
            () = sleep(interval) => RecountPolicy::Outdated,
            changed = current.changed() => if changed.is_ok() { RecountPolicy::Outdated } else { return },
            _ = requested => RecountPolicy::Changed,
            () = end_of_burst(&worker) => RecountPolicy::Changed,
            () = stop.cancelled() => return,
        };
    }
}

/// Requests a count, and waits for it and for the decision on which HNSW indexes to build. Returns
/// false if that takes longer than [`FRESH_STATUS_TIMEOUT`] or the server is not a running primary.
/// Cancel safe.
pub async fn refresh(worker: &WorkerContext) -> bool {
    if worker.server.check_ready().is_err() {
        return false;
    }

    let requested_at = Instant::now();
    let mut planned = worker.status.hnsw_planned_watch();
    worker.status.recount.notify_one();

    let refreshed = planned.wait_for(|counted_at| *counted_at >= Some(requested_at));
    matches!(timeout(FRESH_STATUS_TIMEOUT, refreshed).await, Ok(Ok(_)))
}

/// Returns true if a statement that visits all tables, and last ran at `scanned_at`, may run again.
fn is_full_scan_due(worker: &WorkerContext, scanned_at: Instant) -> bool {
    let tables = worker.indexes.table_count();
    let interval = FULL_SCAN_INTERVAL_PER_TABLE * u32::try_from(tables).unwrap_or(u32::MAX);

    tables <= MAX_UNDELAYED_TABLES || scanned_at.elapsed() >= interval.min(MAX_FULL_SCAN_INTERVAL)
}

/// Returns when a burst of WAL was written since the last count, and under 10 % of it since the
/// previous check. Steady writes need over 10 checks for that, longer than the default interval.
async fn end_of_burst(worker: &WorkerContext) {
    let mut previous = 0;
    loop {
        sleep(BURST_CHECK_INTERVAL).await;
        let uncounted = worker.status.uncounted_wal_bytes();
        if worker.status.has_uncounted_burst() && uncounted.saturating_sub(previous) < uncounted / 10 {
            return;
        }
        previous = uncounted;
    }
}

/// Publishes the table sizes, the lag of outgoing moves, and the shard schemas that are
/// orphaned (`unplaced`) or were recreated without their rows (`emptied`). Measures the database if
/// `database_size` is `None`.
async fn count(
    worker: &WorkerContext,
    desired: &DesiredState,
    counter: &mut RowCounter,
    database_size: &mut Option<DatabaseSize>,
    idle_connection: &mut IdleConnection,
    recount: RecountPolicy,
    started_at: Instant,
) -> Result<(), PgError> {
    let lsn = worker.status.visible_lsn();
    let session = idle_connection.take(worker, COUNT_STATEMENT_TIMEOUT).await?;
    session.disable_access_statistics().await?;

    // Move commands also update the lag, but the source receives none while the target copies the
    // shard and builds its indexes.
    for id in &desired.moves {
        let lag_bytes = move_records::lag_bytes(&session, *id).await?;
        worker.status.set_move_lag(*id, lag_bytes);
    }

    let database_bytes = match *database_size {
        Some(size) => size.bytes,
        None => {
            let bytes = RowCounter::database_bytes(&session).await?;
            *database_size = Some(DatabaseSize { bytes, measured_at: started_at });
            bytes
        }
    };

    let sizes = counter.count(&session, &served_schemas(desired), recount).await?;
    let idempotency_bytes = idempotency_bytes(&sizes);
    let tables = by_shard(desired, sizes);
    let unplaced = orphans::unplaced_schemas(&session, desired).await?;
    let emptied = orphans::emptied_schemas(&session, desired).await?;
    idle_connection.store(session);

    let failing_since = counter.failing_since();
    worker.status.set_stats(StatsSnapshot {
        started_at,
        lsn,
        database_bytes,
        tables,
        idempotency_bytes,
        failing_since,
        unplaced_schemas: unplaced,
        emptied_schemas: emptied,
    });
    Ok(())
}

fn idempotency_bytes(sizes: &[TableSize]) -> BTreeMap<String, u64> {
    let tables = sizes.iter().filter(|size| size.name == IDEMPOTENCY_TABLE);
    tables.map(|size| (size.schema.clone(), size.bytes)).collect()
}

fn by_shard(desired: &DesiredState, sizes: Vec<TableSize>) -> Vec<TableStats> {
    let mut shards: BTreeMap<String, Option<&DesiredShard>> =
        desired.shards.iter().map(|s| (shard_schema(s.shard, s.generation), Some(s))).collect();
    shards.insert(REFERENCE_SCHEMA.to_owned(), None);

    let mut tables = Vec::with_capacity(sizes.len());
    for size in sizes {
        let TableSize { schema, name, rows, bytes, vector_index_bytes, reclaimable_bytes, large_namespaces } = size;
        let Some(shard) = shards.get(&schema) else { continue };
        // The idempotency table has a name that is invalid for a collection, and so may a manually created one.
        let Ok(collection) = CollectionName::parse(&name) else { continue };

        tables.push(TableStats {
            shard: shard.map(|placed| placed.shard),
            generation: shard.map(|placed| placed.generation),
            collection,
            rows,
            bytes,
            vector_index_bytes,
            reclaimable_bytes,
            large_namespaces: large_namespaces.into(),
            // The status store fills this in when it builds a report.
            hnsw_ready: false,
        });
    }
    tables
}
