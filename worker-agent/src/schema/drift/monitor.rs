//! Runs the drift check on the primary, periodically and on request, and executes its repairs.
//!
//! *Drift* is a difference between a table and the definition that Atoll created it with. The same
//! check reports [foreign objects](foreign_objects), checksum failures, and a server without autovacuum.

use super::compare::{DriftRemedy, SchemaDrift, compare};
use crate::postgres::checksums;
use crate::postgres::error::PgError;
use crate::postgres::system_catalogs::{self, CatalogFingerprint};
use crate::schema::apply::SchemaApplier;
use crate::schema::plan;
use crate::schema::sql::definitions;
use crate::schema::sql::definitions::ActualTable;
use crate::schema::sql::foreign_objects;
use crate::schema::sql::table_spec::TableSpec;
use crate::server::idle_connection::IdleConnection;
use crate::state::issues::IssueSource;
use crate::state::worker::WorkerContext;
use atoll_proto::internal::agent::DesiredState;
use atoll_proto::internal::server_issue::IssueKind;
use atoll_proto::{CatalogVersion, Distribution, error_chain};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// With many tables, the pause between checks grows to this multiple of a check's duration.
const PAUSE_PER_CHECK_TIME: u32 = 100;
/// A request waits this long for a new check, and then gets the previous result.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// A failed repair is retried after this delay, plus [`PAUSE_PER_CHECK_TIME`] times its duration.
const REPAIR_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Checks a worker's tables for drift.
#[derive(Debug)]
pub struct DriftMonitor {
    worker: Arc<WorkerContext>,
    applier: Arc<SchemaApplier>,
    requested: Notify,
    /// The start time of the last completed check.
    checked: watch::Sender<Option<Instant>>,
}

/// Everything that the result of comparing the tables depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ComparisonInput {
    catalog_version: CatalogVersion,
    converged: bool,
    fingerprint: CatalogFingerprint,
    is_autovacuum_on: bool,
}

impl DriftMonitor {
    /// Creates a monitor, which does nothing until [`Self::run`] is called.
    pub fn new(worker: Arc<WorkerContext>, applier: Arc<SchemaApplier>) -> Self {
        Self { worker, applier, requested: Notify::new(), checked: watch::Sender::new(None) }
    }

    /// Requests a check and waits up to a second for its result to reach the worker's status.
    pub async fn check_now(&self) {
        let now = Some(Instant::now());
        let mut checked = self.checked.subscribe();
        self.requested.notify_one();
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, checked.wait_for(|started| *started >= now)).await;
    }

    /// Checks for drift and repairs it until `stop` is cancelled.
    pub async fn run(&self, stop: CancellationToken) {
        let checks = async {
            let mut idle_connection = IdleConnection::default();
            let mut failed_repairs = BTreeMap::new();
            let mut clean_input = None;
            let mut previous_check_time = Duration::ZERO;

            loop {
                let started = Instant::now();
                let drift = self.check(&mut idle_connection, &mut clean_input).await.unwrap_or_else(|error| {
                    // The health check reports a server that is down.
                    tracing::debug!(error = error_chain(&error), "failed to check for schema drift");
                    Vec::new()
                });
                self.checked.send_replace(Some(started));

                // One slow check, for example behind a lock, must not postpone the next by minutes.
                let check_time = started.elapsed();
                let typical_time = check_time.min(previous_check_time);
                previous_check_time = check_time;
                let pause = self.worker.config.stats_interval().max(typical_time * PAUSE_PER_CHECK_TIME);

                if self.repair(&drift, &mut failed_repairs).await {
                    continue;
                }

                if tokio::time::timeout(pause, self.requested.notified()).await.is_ok() {
                    clean_input = None;
                }
            }
        };

        tokio::select! {
            () = checks => {}
            () = stop.cancelled() => {}
        }
    }

    /// Publishes and returns the drift. Keeps the previous result while a desired state is being
    /// applied. `clean_input` is the input of the last comparison if that found no drift. The tables are
    /// compared again only if it has changed.
    async fn check(
        &self,
        idle_connection: &mut IdleConnection,
        clean_input: &mut Option<ComparisonInput>,
    ) -> Result<Vec<SchemaDrift>, PgError> {
        let previous_input = clean_input.take();
        let issues = &self.worker.status.issues;
        if self.worker.server.check_ready().is_err() {
            issues.set(IssueSource::ForeignObjects, Vec::new());
            issues.set(IssueSource::Checksums, Vec::new());
            issues.set(IssueSource::Schema, Vec::new());
            return Ok(Vec::new());
        }

        let Some((desired, converged)) = self.applier.last_attempt().await else { return Ok(Vec::new()) };
        let session = idle_connection.take(&self.worker, STATEMENT_TIMEOUT).await?;
        // This comes first, because a corrupt system catalog fails the other queries.
        let checksum_issue = checksums::failure_issue(&session).await?;
        issues.set(IssueSource::Checksums, Vec::from_iter(checksum_issue));

        let is_autovacuum_on = definitions::is_autovacuum_on(&session).await?;
        let fingerprint = system_catalogs::fingerprint(&session, system_catalogs::DEFINITIONS).await?;
        let input =
            ComparisonInput { catalog_version: desired.catalog_version, converged, fingerprint, is_autovacuum_on };
        if previous_input == Some(input) {
            idle_connection.store(session);
            *clean_input = previous_input;
            return Ok(Vec::new());
        }

        let schemas: Vec<String> = plan::desired_schemas(&desired).into_iter().map(|(schema, _)| schema).collect();
        let tables = definitions::read_tables(&session, &schemas).await?;
        let foreign = foreign_objects::issues(&session, &desired).await?;
        idle_connection.store(session);

        let latest = self.applier.last_attempt().await;
        if latest.is_none_or(|(latest, _)| latest.catalog_version != desired.catalog_version) {
            return Ok(Vec::new());
        }

        issues.set(IssueSource::ForeignObjects, foreign);

        let drift = find_drift(&desired, converged, &tables);
        let mut found = Vec::new();
        if !is_autovacuum_on {
            found.push(IssueKind::AutovacuumOff);
        }
        found.extend(drift.iter().map(SchemaDrift::issue));
        issues.set(IssueSource::Schema, found);

        *clean_input = drift.is_empty().then_some(input);
        Ok(drift)
    }

    /// Executes the safe repairs. Returns true if one succeeded. `failed` holds the retry time of
    /// each repair that failed.
    async fn repair(&self, drift: &[SchemaDrift], failed: &mut BTreeMap<IssueKind, Instant>) -> bool {
        failed.retain(|_, retry_at| Instant::now() < *retry_at);

        let mut repaired = false;
        for difference in drift {
            let repair = match &difference.remedy {
                DriftRemedy::Repair(repair) if !failed.contains_key(&difference.issue()) => repair,
                DriftRemedy::Reapply => {
                    self.applier.invalidate().await;
                    continue;
                }
                DriftRemedy::Repair(_) | DriftRemedy::Manual(_) => continue,
            };

            let started = Instant::now();
            let result = async {
                let session = self.worker.connect_options().connect(Duration::ZERO).await?;
                definitions::repair(session, &difference.schema, &difference.table, repair).await
            };

            match result.await {
                Ok(false) => {}
                Ok(true) => {
                    self.worker.status.issues.record_correction(difference.issue());
                    repaired = true;
                }
                Err(error) => {
                    tracing::warn!(error = error_chain(&error), "failed to repair schema drift");
                    let delay = REPAIR_RETRY_DELAY + started.elapsed() * PAUSE_PER_CHECK_TIME;
                    failed.insert(difference.issue(), Instant::now() + delay);
                }
            }
        }
        repaired
    }
}

/// Compares all tables with their specifications. A missing table counts as drift only if the
/// server has `converged`, because it may otherwise not have been created yet.
fn find_drift(desired: &DesiredState, converged: bool, tables: &[ActualTable]) -> Vec<SchemaDrift> {
    let by_name: HashMap<(&str, &str), &ActualTable> =
        tables.iter().map(|table| ((table.schema.as_str(), table.name.as_str()), table)).collect();
    let specs = |distribution: Distribution| -> Vec<TableSpec> {
        let collections =
            desired.collections.iter().filter(|collection| collection.settings.distribution == distribution);
        collections.map(TableSpec::for_collection).chain([TableSpec::idempotency()]).collect()
    };

    let mut drift = Vec::new();
    for (schema, distribution) in plan::desired_schemas(desired) {
        // A move renames the source schema before the desired state drops the shard.
        if !desired.moves.is_empty() && tables.iter().all(|table| table.schema != schema) {
            continue;
        }

        for spec in specs(distribution) {
            let actual = by_name.get(&(schema.as_str(), spec.name.as_str())).copied();
            if converged || actual.is_some() {
                drift.extend(compare(&schema, &spec, actual));
            }
        }
    }
    drift
}
