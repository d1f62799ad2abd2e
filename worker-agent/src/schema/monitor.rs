//! Runs the drift check on the primary, periodically and on request, and executes its repairs.

use super::compare::{Drift, Remedy, compare};
use crate::desired::apply::Applier;
use crate::desired::plan;
use crate::issues::Check;
use crate::pg::connect::PgError;
use crate::pg::drift::{self, ActualTable};
use crate::pg::spare::Spare;
use crate::pg::table_spec::TableSpec;
use crate::stop::Stop;
use crate::worker::Worker;
use atoll_proto::agent::DesiredState;
use atoll_proto::issue::IssueKind;
use atoll_proto::{Distribution, chain};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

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
    worker: Arc<Worker>,
    applier: Arc<Applier>,
    requested: Notify,
    /// The start time of the last completed check.
    checked: watch::Sender<Option<Instant>>,
}

impl DriftMonitor {
    /// Creates a monitor, which does nothing until [`Self::run`] is called.
    pub fn new(worker: Arc<Worker>, applier: Arc<Applier>) -> Self {
        Self { worker, applier, requested: Notify::new(), checked: watch::Sender::new(None) }
    }

    /// Requests a check and waits up to a second for its result to reach the worker's status.
    pub async fn check_now(&self) {
        let (now, mut checked) = (Some(Instant::now()), self.checked.subscribe());
        self.requested.notify_one();
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, checked.wait_for(|started| *started >= now)).await;
    }

    /// Checks and repairs until `stop`.
    pub async fn run(&self, mut stop: Stop) {
        let checks = async {
            let (mut spare, mut failed_repairs) = (Spare::default(), BTreeMap::new());
            loop {
                let started = Instant::now();
                let drift = self.check(&mut spare).await.unwrap_or_else(|error| {
                    // The health check reports a server that is down.
                    tracing::debug!(error = chain(&error), "failed to check for schema drift");
                    Vec::new()
                });
                self.checked.send_replace(Some(started));
                let pause = self.worker.config.stats_interval().max(started.elapsed() * PAUSE_PER_CHECK_TIME);
                if !self.repair(&drift, &mut failed_repairs).await {
                    let _ = tokio::time::timeout(pause, self.requested.notified()).await;
                }
            }
        };
        tokio::select! {
            () = checks => {}
            () = stop.told() => {}
        }
    }

    /// Publishes and returns the drift. Keeps the previous result while a desired state is being applied.
    async fn check(&self, spare: &mut Spare) -> Result<Vec<Drift>, PgError> {
        let issues = &self.worker.status.issues;
        if self.worker.server.ready().is_err() {
            issues.set(Check::Schema, Vec::new());
            return Ok(Vec::new());
        }
        let Some((desired, converged)) = self.applier.last_attempt().await else { return Ok(Vec::new()) };
        let session = spare.take(&self.worker, STATEMENT_TIMEOUT).await?;
        let schemas: Vec<String> = plan::schemas(&desired).into_iter().map(|(schema, _)| schema).collect();
        let tables = drift::read_tables(&session, &schemas).await?;
        spare.keep(session);
        if self.applier.last_attempt().await.is_none_or(|(now, _)| now.catalog_version != desired.catalog_version) {
            return Ok(Vec::new());
        }
        let drift = find_drift(&desired, converged, &tables);
        issues.set(Check::Schema, drift.iter().map(Drift::issue).collect());
        Ok(drift)
    }

    /// Executes the safe repairs. Returns true if one succeeded.
    async fn repair(&self, drift: &[Drift], failed: &mut BTreeMap<IssueKind, Instant>) -> bool {
        failed.retain(|_, retry_at| Instant::now() < *retry_at);
        let mut repaired = false;
        for one in drift {
            let repair = match &one.remedy {
                Remedy::Repair(repair) if !failed.contains_key(&one.issue()) => repair,
                Remedy::Reapply => {
                    self.applier.invalidate().await;
                    continue;
                }
                Remedy::Repair(_) | Remedy::Manual(_) => continue,
            };
            let started = Instant::now();
            let result = async {
                let session = self.worker.target().connect(Duration::ZERO).await?;
                drift::repair(session, &one.schema, &one.table, repair).await
            };
            match result.await {
                Ok(false) => {}
                Ok(true) => {
                    self.worker.status.issues.record_correction(one.issue());
                    repaired = true;
                }
                Err(error) => {
                    tracing::warn!(error = chain(&error), "failed to repair schema drift");
                    let delay = REPAIR_RETRY_DELAY + started.elapsed() * PAUSE_PER_CHECK_TIME;
                    failed.insert(one.issue(), Instant::now() + delay);
                }
            }
        }
        repaired
    }
}

/// Unless the server has `converged` on the desired state, a missing table may just not exist yet.
fn find_drift(desired: &DesiredState, converged: bool, tables: &[ActualTable]) -> Vec<Drift> {
    let by_name: HashMap<(&str, &str), &ActualTable> =
        tables.iter().map(|table| ((table.schema.as_str(), table.name.as_str()), table)).collect();
    let specs = |distribution: Distribution| -> Vec<TableSpec> {
        let collections = desired.collections.iter().filter(|one| one.settings.distribution == distribution);
        collections.map(TableSpec::of_collection).chain([TableSpec::idempotency()]).collect()
    };
    let mut drift = Vec::new();
    for (schema, distribution) in plan::schemas(desired) {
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
