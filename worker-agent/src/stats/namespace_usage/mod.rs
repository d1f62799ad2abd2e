//! Finds the namespaces that have reached their collection's quota, on the primary.
//!
//! The task scans each table once, in pages, and then reads its changed rows by transaction ID.
//! One statement finds the tables that have any.
//! See `docs/explanation/adr/0030-namespace-quotas.md`.

mod ledger;
mod sql;

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::state::worker::{ServerState, WorkerContext};
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::internal::agent::{DesiredCollection, DesiredState, REFERENCE_SCHEMA};
use atoll_proto::internal::namespace_usage::TableUsage;
use atoll_proto::types::quota::NamespaceQuota;
use atoll_proto::{CollectionId, Distribution, error_chain};
use ledger::UsageLedger;
use sql::{Cursor, QuotaTable};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The shortest pause between two rounds. A longer round is followed by a pause of its own duration.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// One statement counts all of a namespace's rows in a table.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(120);
/// A table that was not polled for this long is scanned again, because its tombstones expire.
const MAX_POLL_GAP: Duration = Duration::from_mins(10);

type DesiredWatch = watch::Receiver<Option<Arc<DesiredState>>>;

/// Publishes the namespaces' usage until `stop` is cancelled. Connects only while a collection has a
/// quota.
pub async fn run(worker: Arc<WorkerContext>, mut desired: DesiredWatch, stop: CancellationToken) {
    let mut server = worker.server.watch();
    loop {
        // A crash can empty tables and reuse transaction IDs, so nothing outlives a connection.
        let is_primary = matches!(*server.borrow_and_update(), ServerState::Ready(_));
        tokio::select! {
            result = track(&worker, &mut desired), if is_primary => {
                // The health check reports a server that is down.
                if let Err(error) = result {
                    tracing::debug!(error = error_chain(&error), "stopped measuring the namespaces");
                }
                sleep(POLL_INTERVAL).await;
            }
            _ = server.changed() => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Waits for a quota, connects, and polls the tables until none has a quota or the connection fails.
async fn track(worker: &WorkerContext, desired: &mut DesiredWatch) -> Result<(), PgError> {
    let has_quota = |state: &Option<Arc<DesiredState>>| {
        state.iter().flat_map(|state| &state.collections).any(|found| found.settings.namespace_quota.is_some())
    };
    if desired.wait_for(has_quota).await.is_err() {
        return Ok(());
    }

    let session = worker.connect_options().connect(STATEMENT_TIMEOUT).await?;
    sql::prepare_session(&session).await?;

    let mut trackers = HashMap::new();
    let (mut previous, _) = sql::cursor(&session).await?;
    loop {
        let started_at = Instant::now();
        let Some(state) = desired.borrow().clone() else { return Ok(()) };
        let (cursor, now) = sql::cursor(&session).await?;
        trackers = select_trackers(&state, trackers, &cursor);

        if cursor != previous || trackers.values().any(|tracker| tracker.filenode.is_none()) {
            check_tables(&session, &mut trackers, &previous, &cursor).await?;
            previous = cursor.clone();
        }

        for tracker in trackers.values_mut() {
            match tracker.poll(&session, &cursor, now).await {
                Ok(()) => tracker.failures.reset(),
                Err(error) if error.is_connection_unusable() => return Err(error),
                // A drop or a move has removed the table, or `atoll doctor` reports the lock.
                Err(error) if error.is_undefined_object() || error.is_lock_timeout() => {}
                Err(error) => {
                    log_failure!(tracker.failures, error_chain(&error), "failed to measure the namespaces; will retry");
                }
            }
        }

        let reports = trackers.values().map(|tracker| Arc::clone(&tracker.report));
        worker.status.set_namespace_usage(reports.filter(|report| !report.namespaces.is_empty()).collect());
        if trackers.is_empty() {
            return Ok(());
        }

        sleep(POLL_INTERVAL.max(started_at.elapsed())).await;
    }
}

/// Restarts the trackers of replaced tables, and advances those of unchanged tables from `previous` to
/// `cursor`, which saves their polls.
async fn check_tables(
    session: &PgSession,
    trackers: &mut Trackers,
    previous: &Cursor,
    cursor: &Cursor,
) -> Result<(), PgError> {
    let states = sql::table_states(session, trackers.values().map(|tracker| &tracker.table), previous).await?;

    for (tracker, state) in trackers.values_mut().zip(states) {
        if state.filenode != tracker.filenode {
            tracker.restart_scan(state.filenode);
        }
        if !state.has_changes && tracker.cursor == *previous {
            tracker.cursor = cursor.clone();
        }
    }

    Ok(())
}

/// The trackers by collection and schema.
type Trackers = HashMap<(CollectionId, String), TableTracker>;

/// Returns a tracker for each served table with a quota. Reuses those in `previous` that are valid.
fn select_trackers(state: &DesiredState, mut previous: Trackers, cursor: &Cursor) -> Trackers {
    let mut trackers = Trackers::new();
    for collection in &state.collections {
        let Some(quota) = collection.settings.namespace_quota else { continue };
        let schemas = match collection.settings.distribution {
            Distribution::Hash => state.shard_schemas(),
            Distribution::Reference => vec![REFERENCE_SCHEMA.to_owned()],
        };

        // A shard's schema changes whenever its namespace is spread or merged.
        for schema in schemas {
            let key = (collection.id, schema);
            let is_valid = |found: &TableTracker| found.quota == quota && found.polled_at.elapsed() < MAX_POLL_GAP;
            let tracker = previous.remove(&key).filter(is_valid);
            let tracker = tracker.unwrap_or_else(|| TableTracker::new(state, collection, &key.1, quota, cursor));
            trackers.insert(key, tracker);
        }
    }
    trackers
}

/// Follows the usage of one table's namespaces.
struct TableTracker {
    table: QuotaTable,
    quota: NamespaceQuota,
    ledger: UsageLedger,
    /// The table's file that the ledger describes.
    filenode: Option<u32>,
    /// The ledger includes the changes of the transactions that had finished at this cursor.
    cursor: Cursor,
    /// The first scan continues after this namespace. `None` once the scan is complete.
    scan_after: Option<String>,
    polled_at: Instant,
    report: Arc<TableUsage>,
    failures: FailureStreak,
}

impl TableTracker {
    fn new(
        state: &DesiredState,
        collection: &DesiredCollection,
        schema: &str,
        quota: NamespaceQuota,
        cursor: &Cursor,
    ) -> Self {
        let spread = state.spread_namespaces.iter().map(ToString::to_string).collect();
        let report =
            TableUsage { id: 0, collection: collection.id, schema: schema.to_owned(), namespaces: HashMap::new() };
        Self {
            table: QuotaTable::new(schema, collection),
            quota,
            ledger: UsageLedger::new(quota, spread),
            filenode: None,
            cursor: cursor.clone(),
            scan_after: Some(String::new()),
            polled_at: Instant::now(),
            report: Arc::new(report),
            failures: FailureStreak::default(),
        }
    }

    /// Starts again with another file of the table. The previous file's rows left no tombstones.
    fn restart_scan(&mut self, filenode: Option<u32>) {
        self.filenode = filenode;
        self.scan_after = Some(String::new());

        self.ledger.clear();
        self.update_report();
    }

    /// Applies the changes up to `cursor`, and then one page of the first scan. After an error, the
    /// next call repeats the failed step.
    async fn poll(&mut self, session: &PgSession, cursor: &Cursor, now: SystemTime) -> Result<(), PgError> {
        let mut changes = Vec::new();
        if *cursor != self.cursor {
            changes = self.table.changes(session, &self.cursor).await?;
        }

        let outdated = self.ledger.add_changes(changes, now);
        if !outdated.is_empty() {
            let counts = self.table.count(session, &outdated).await?;
            if self.ledger.record_counts(&outdated, counts) {
                self.update_report();
            }
        }
        self.cursor = cursor.clone();
        self.polled_at = Instant::now();

        if let Some(after) = &self.scan_after {
            let (counts, next) = self.table.count_page(session, after).await?;
            if self.ledger.record_counts(&[], counts) {
                self.update_report();
            }
            self.scan_after = next;
        }
        Ok(())
    }

    fn update_report(&mut self) {
        self.report = Arc::new(TableUsage {
            id: rand::random(),
            collection: self.report.collection,
            schema: self.report.schema.clone(),
            namespaces: self.ledger.report(),
        });
    }
}
