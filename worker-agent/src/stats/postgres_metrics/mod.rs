//! Exports PostgreSQL's statistics as Prometheus metrics, in place of a separate
//! `postgres_exporter`.
//!
//! Queries run at an interval and not per scrape, so frequent scrapes add no load. Each query has
//! its own timeout, and a failure omits only that query's metrics unless the connection is lost.
//! Metrics that need no query are computed per scrape, so they stay current while the server is
//! slow.

mod aggregation;
mod risks;
mod statements;

use crate::config::machine::{MachineResources, disk_space};
use crate::postgres::Row;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::server::idle_connection::IdleConnection;
use crate::state::issues::IssueSource;
use crate::state::worker::WorkerContext;
use crate::stats::is_full_scan_due;
use crate::stats::query_load::QueryLoadMeter;
use crate::stats::statement_metrics::StatementMeter;
use crate::telemetry::{PgMetric, PgSample, postgres};
use aggregation::{ObjectAggregator, ObjectSample};
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::error_chain;
use atoll_proto::internal::agent::DiskSpace;
use risks::VacuumRisks;
use statements::{FULL_SCANS, MetricsQuery, for_version};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after reading the metrics is this many times the duration, up to
/// `MAX_COLLECTION_DELAY`. That keeps the load near 5 % of one connection's time on a server with
/// many tables.
const COLLECTION_DELAY_FACTOR: u32 = 19;
/// Caps the extra delay, because a slow server still needs monitoring.
const MAX_COLLECTION_DELAY: Duration = Duration::from_secs(60);

/// Collects the metrics periodically until `stop` is cancelled.
pub async fn run(worker: Arc<WorkerContext>, stop: CancellationToken) {
    tokio::select! {
        () = collect_periodically(&worker) => {}
        () = stop.cancelled() => {}
    }
}

/// Returns the metrics that need no query: whether the server is up, and its disk usage. If the
/// server is not ready, also discards the cached query results.
pub fn scrape_time_samples(worker: &WorkerContext) -> Vec<PgSample> {
    let up = worker.server.version_num().is_some();
    if !up {
        // The cached statistics are stale.
        worker.metrics.set_postgres_samples(Vec::new());
    }

    let mut samples = vec![unlabeled_sample(&postgres::UP, f64::from(u8::from(up)))];
    if let Some(DiskSpace { bytes, free_bytes }) = worker.config.data_dir().and_then(disk_space) {
        samples.push(unlabeled_sample(&postgres::DISK_BYTES, bytes as f64));
        samples.push(unlabeled_sample(&postgres::DISK_FREE_BYTES, free_bytes as f64));
    }
    samples
}

async fn collect_periodically(worker: &WorkerContext) {
    // An external server's machine is unknown.
    let machine = worker.config.data_dir().map(|_| MachineResources::detect()).unwrap_or_default();
    let machine_share = machine.shared_by(worker.config.postgres.servers_on_machine);
    let mut collector = MetricsCollector { machine_share, ..MetricsCollector::default() };
    let mut vacuum_risks = VacuumRisks::default();

    loop {
        let started_at = Instant::now();
        let samples = collector.collect(worker).await;
        worker.status.issues.set(IssueSource::Vacuum, vacuum_risks.observe(&samples, started_at));
        worker.metrics.set_postgres_samples(samples);

        let delay = collection_delay(worker.config.stats_interval(), started_at.elapsed());
        tokio::time::sleep(delay).await;
    }
}

/// Returns the delay after a collection that took `elapsed`.
fn collection_delay(interval: Duration, elapsed: Duration) -> Duration {
    (elapsed * COLLECTION_DELAY_FACTOR).min(MAX_COLLECTION_DELAY).max(interval)
}

/// Runs the metrics queries and holds the state between collections.
#[derive(Debug, Default)]
struct MetricsCollector {
    idle_connection: IdleConnection,
    aggregator: ObjectAggregator,
    /// The server's share of the machine.
    machine_share: MachineResources,
    query_load: QueryLoadMeter,
    statements: StatementMeter,
    /// `None` if the last collection failed.
    full_scan: Option<FullScan>,
    /// The queries whose last run failed.
    failing: HashMap<&'static str, FailureStreak>,
    /// The queries for which a missing privilege was logged.
    denied: HashSet<&'static str>,
}

/// The last results of the queries that visit all tables.
#[derive(Debug)]
struct FullScan {
    samples: Vec<PgSample>,
    started_at: Instant,
}

impl MetricsCollector {
    async fn collect(&mut self, worker: &WorkerContext) -> Vec<PgSample> {
        if worker.is_passive() {
            worker.status.issues.set(IssueSource::Memory, Vec::new());
        }

        let mut samples = Vec::new();
        if let Some(version) = worker.server.version_num()
            && let Err(error) = self.run_queries(worker, version, &mut samples).await
        {
            // The health check reports connection problems.
            tracing::debug!(error = error_chain(&error), "failed to collect PostgreSQL metrics");
        }
        samples
    }

    /// Appends the results of all queries to `samples`, and samples the query load. Fails if no
    /// usable connection is available, or if the query load cannot be read.
    async fn run_queries(
        &mut self,
        worker: &WorkerContext,
        version: u32,
        samples: &mut Vec<PgSample>,
    ) -> Result<(), PgError> {
        let recent = self.full_scan.take().filter(|scan| !is_full_scan_due(worker, scan.started_at));
        let session = self.idle_connection.take(worker, STATEMENT_TIMEOUT).await?;
        samples.extend(self.read_samples(&session, &for_version(version)).await?);

        let statement_samples = self.statements.collect(&session).await;
        samples.extend(self.tolerate_failure("read pg_stat_statements", statement_samples)?.unwrap_or_default());

        if let Some(scan) = recent {
            samples.extend_from_slice(&scan.samples);
            self.full_scan = Some(scan);
        } else {
            let started_at = Instant::now();
            let scan = FullScan { samples: self.read_samples(&session, FULL_SCANS).await?, started_at };
            samples.extend_from_slice(&scan.samples);

            self.query_load.sample(&session, &worker.status).await?;
            self.full_scan = Some(scan);

            let memory_issue = risks::check_memory(&session, self.machine_share).await?;
            worker.status.issues.set(IssueSource::Memory, memory_issue.into_iter().collect());
        }

        self.idle_connection.store(session);
        Ok(())
    }

    /// Returns the results of the queries that succeed. Fails if the connection becomes unusable.
    async fn read_samples(&mut self, session: &PgSession, queries: &[MetricsQuery]) -> Result<Vec<PgSample>, PgError> {
        let mut samples = Vec::new();
        for query in queries {
            let result = session.query(query.operation, query.sql, &[]).await;
            if let Some(rows) = self.tolerate_failure(query.operation, result)? {
                samples.extend(self.samples_from_rows(query, &rows));
            }
        }

        Ok(samples)
    }

    /// Logs a query's failure and returns `None`. Fails only if the connection is unusable.
    fn tolerate_failure<T>(
        &mut self,
        operation: &'static str,
        result: Result<T, PgError>,
    ) -> Result<Option<T>, PgError> {
        match result {
            Ok(output) => {
                self.failing.remove(operation);
                return Ok(Some(output));
            }
            Err(error) if error.is_connection_unusable() => return Err(error),
            // The user of an external server need not have `pg_monitor`, so this is no warning.
            Err(error) if error.is_permission_denied() => {
                if self.denied.insert(operation) {
                    tracing::info!(
                        error = error_chain(&error),
                        operation,
                        "failed to collect some PostgreSQL metrics: grant `pg_monitor` to the agent's user"
                    );
                }
            }
            Err(error) => {
                let error = error_chain(&error);
                let failures = self.failing.entry(operation).or_default();
                log_failure!(failures, error, operation, "failed to collect some PostgreSQL metrics");
            }
        }

        Ok(None)
    }

    fn samples_from_rows(&mut self, query: &MetricsQuery, rows: &[Row]) -> Vec<PgSample> {
        if !query.is_per_object {
            return rows.iter().flat_map(|row| samples_from_row(query, row)).collect();
        }

        let object_samples = rows.iter().flat_map(|row| {
            let oid: i64 = row.get("object");
            samples_from_row(query, row).map(move |sample| ObjectSample { oid, sample })
        });
        self.aggregator.aggregate(object_samples)
    }
}

/// Returns a sample for each of the query's metrics whose column is not null.
fn samples_from_row(query: &MetricsQuery, row: &Row) -> impl Iterator<Item = PgSample> {
    query.metrics.iter().filter_map(|metric| {
        let value = row.get::<_, Option<f64>>(metric.name)?;
        let labels = metric.labels.iter().map(|label| row.get::<_, String>(*label)).collect();
        Some(PgSample { metric, labels, value })
    })
}

fn unlabeled_sample(metric: &'static PgMetric, value: f64) -> PgSample {
    PgSample { metric, labels: Vec::new(), value }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_with_collection_time_up_to_a_limit() {
        let interval = Duration::from_secs(10);
        let seconds = Duration::from_secs;
        assert_eq!(collection_delay(interval, Duration::from_millis(20)), interval);
        assert_eq!(collection_delay(interval, seconds(2)), seconds(38));
        assert_eq!(collection_delay(interval, seconds(25)), seconds(60));
        assert_eq!(
            collection_delay(seconds(300), seconds(25)),
            seconds(300),
            "the delay is never below the configured interval"
        );
    }
}
