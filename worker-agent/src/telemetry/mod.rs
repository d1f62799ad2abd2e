//! The agent's Prometheus metrics. Every metric is declared in this file.
//!
//! The agent's own metrics live in a registry. PostgreSQL's metrics are samples that are replaced
//! as a whole at each collection, so a value that could not be read is omitted.

use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{
    Encoder, GaugeVec, Histogram, HistogramOpts, IntCounter, IntGauge, IntGaugeVec, Opts, Registry, TextEncoder,
};
use std::collections::BTreeMap;

/// The names of the agent's own metrics.
pub mod names {
    /// Duration of HNSW index builds.
    pub const BUILD_SECONDS: &str = "hnsw_index_build_duration_seconds";
    /// Running HNSW index builds.
    pub const BUILDS_ACTIVE: &str = "hnsw_index_builds_active";
    /// Queued HNSW index builds.
    pub const BUILDS_WAITING: &str = "hnsw_index_builds_waiting";
    /// Rows in quantized and text indexes.
    pub const INDEX_ROWS: &str = "atoll_agent_index_rows";
    /// Size of the quantized and text indexes.
    pub const INDEX_BYTES: &str = "atoll_agent_index_bytes";
    /// Size of the index files' parts that are cached in memory.
    pub const INDEX_CACHE_BYTES: &str = "atoll_agent_index_cache_bytes";
    /// Rows in the inverted lists of a collection.
    pub const INDEX_LIST_ROWS: &str = "atoll_agent_index_list_rows";
    /// Time that changes have been waiting for a quantized or text index.
    pub const INDEX_LAG_SECONDS: &str = "atoll_agent_index_lag_seconds";
    /// Quantized and text indexes of tables, by state.
    pub const INDEX_TABLES: &str = "atoll_agent_index_tables";
    /// Time to serve a candidate request, in which a search scans the quantized and text indexes.
    pub const INDEX_SCAN_SECONDS: &str = "atoll_agent_index_scan_seconds";
    /// Finished builds of quantized and text indexes.
    pub const INDEX_BUILDS: &str = "atoll_agent_index_builds_total";
    /// Checkpoints in which the indexes were saved.
    pub const INDEX_CHECKPOINTS: &str = "atoll_agent_index_checkpoints_total";
    /// 1 if WAL is not being archived, else 0.
    pub const ARCHIVE_FAILING: &str = "atoll_agent_archive_failing";
    /// Completed WAL segments that are not archived yet.
    pub const ARCHIVE_PENDING_SEGMENTS: &str = "atoll_agent_archive_pending_segments";
    /// 1 if the archive's last verification failed, else 0.
    pub const ARCHIVE_VERIFICATION_FAILED: &str = "atoll_agent_archive_verification_failed";
    /// Unix time at which the archive's last verification ended, or 0.
    pub const ARCHIVE_VERIFIED_AT: &str = "atoll_agent_archive_verified_at_seconds";
    /// Unix time at which the newest base backup ended, or 0.
    pub const BASE_BACKUP_FINISHED_AT: &str = "atoll_agent_base_backup_finished_at_seconds";
    /// Configured time between base backups.
    pub const BASE_BACKUP_INTERVAL: &str = "atoll_agent_base_backup_interval_seconds";
    /// Expiry time of a certificate that the agent or its server presents or trusts.
    pub const CERTIFICATE_EXPIRES_AT: &str = "atoll_certificate_expires_at_seconds";
    /// Resident memory of the agent process.
    pub const RESIDENT_BYTES: &str = "process_resident_memory_bytes";
    /// Open file descriptors of the agent process.
    pub const OPEN_FDS: &str = "process_open_fds";
}

/// The metrics that `stats::postgres_metrics` reads from PostgreSQL. Each comes from the query
/// column with the same name, except `UP`, the disk metrics and the statement metrics.
pub(crate) mod postgres {
    use super::{PgMetric, counter, gauge, largest};

    pub(crate) const UP: PgMetric =
        gauge("postgres_up", "1 if PostgreSQL is ready as a worker's primary, else 0.", &[]);
    pub(crate) const STARTED_AT: PgMetric =
        gauge("postgres_started_at_seconds", "Start time of PostgreSQL as a Unix timestamp.", &[]);
    pub(crate) const DISK_BYTES: PgMetric =
        gauge("postgres_disk_bytes", "Size of the data directory's file system.", &[]);
    pub(crate) const DISK_FREE_BYTES: PgMetric =
        gauge("postgres_disk_free_bytes", "Free space on the data directory's file system.", &[]);

    pub(crate) const BLOCKS_HIT: PgMetric =
        counter("postgres_blocks_hit_total", "Blocks found in shared buffers.", &["database"]);
    pub(crate) const BLOCKS_READ: PgMetric =
        counter("postgres_blocks_read_total", "Blocks not found in shared buffers.", &["database"]);
    pub(crate) const COMMITS: PgMetric = counter("postgres_commits_total", "Transactions committed.", &["database"]);
    pub(crate) const ROLLBACKS: PgMetric =
        counter("postgres_rollbacks_total", "Transactions rolled back.", &["database"]);
    pub(crate) const ROWS_WRITTEN: PgMetric =
        counter("postgres_rows_written_total", "Rows inserted, updated and deleted.", &["database"]);
    pub(crate) const DEADLOCKS: PgMetric = counter("postgres_deadlocks_total", "Deadlocks detected.", &["database"]);
    pub(crate) const CHECKSUM_FAILURES: PgMetric =
        counter("postgres_checksum_failures_total", "Pages read with an invalid checksum.", &["database"]);
    pub(crate) const TEMP_FILES: PgMetric =
        counter("postgres_temp_files_total", "Temporary files created by statements.", &["database"]);
    pub(crate) const TEMP_BYTES: PgMetric =
        counter("postgres_temp_bytes_total", "Bytes written to temporary files.", &["database"]);

    pub(crate) const CONNECTIONS: PgMetric = gauge("postgres_connections", "Client connections.", &["state"]);
    pub(crate) const CONNECTIONS_MAX: PgMetric = gauge("postgres_connections_max", "Value of max_connections.", &[]);
    pub(crate) const OLDEST_TRANSACTION: PgMetric =
        gauge("postgres_oldest_transaction_seconds", "Age of the oldest client transaction.", &[]);
    pub(crate) const LOCKS_WAITING: PgMetric = gauge("postgres_locks_waiting", "Lock requests that are waiting.", &[]);
    pub(crate) const LOCK_WAIT: PgMetric = gauge("postgres_lock_wait_seconds", "Longest current wait for a lock.", &[]);

    pub(crate) const DATABASE_BYTES: PgMetric = gauge("postgres_database_bytes", "Size of the worker's database.", &[]);
    pub(crate) const TRANSACTION_ID_AGE: PgMetric =
        gauge("postgres_transaction_id_age", "Age of the oldest unfrozen transaction ID.", &[]);
    pub(crate) const MULTIXACT_ID_AGE: PgMetric =
        gauge("postgres_multixact_id_age", "Age of the oldest unfrozen multixact ID.", &[]);
    pub(crate) const WAL_BYTES: PgMetric = counter("postgres_wal_bytes_total", "Bytes of WAL written.", &[]);
    pub(crate) const WAL_FILES_BYTES: PgMetric = gauge("postgres_wal_files_bytes", "Total size of the WAL files.", &[]);
    pub(crate) const CHECKPOINTS: PgMetric = counter("postgres_checkpoints_total", "Checkpoints.", &["reason"]);
    pub(crate) const CHECKPOINT_SECONDS: PgMetric =
        counter("postgres_checkpoint_seconds_total", "Time spent on checkpoints.", &["phase"]);

    pub(crate) const STATEMENT_CALLS: PgMetric =
        counter("postgres_statement_calls_total", "Successful executions of statements.", &["role"]);
    pub(crate) const STATEMENT_SLOW_CALLS: PgMetric =
        counter("postgres_statement_slow_calls_total", "Executions of statements that average over 100 ms.", &["role"]);
    pub(crate) const STATEMENT_SECONDS: PgMetric =
        counter("postgres_statement_seconds_total", "Time spent on executing statements.", &["role"]);

    pub(crate) const SCANS: PgMetric =
        counter("postgres_scans_total", "Table and index scans started.", &["kind", "method"]);
    pub(crate) const RELATION_BYTES: PgMetric =
        gauge("postgres_relation_bytes", "Size of tables and indexes.", &["kind", "method"]);
    pub(crate) const LIVE_ROWS: PgMetric = gauge("postgres_live_rows", "Estimated number of live rows.", &["kind"]);
    pub(crate) const DEAD_ROWS: PgMetric = gauge("postgres_dead_rows", "Estimated number of dead rows.", &["kind"]);
    pub(crate) const VACUUM_DUE_TABLES: PgMetric =
        gauge("postgres_vacuum_due_tables", "Tables over their autovacuum threshold.", &["kind"]);
    pub(crate) const VACUUM_AGE: PgMetric =
        largest("postgres_vacuum_age_seconds", "Longest time since a due table was vacuumed.", &["kind"]);

    pub(crate) const SLOTS: PgMetric = gauge("postgres_slots", "Replication slots.", &["purpose"]);
    pub(crate) const SLOTS_INACTIVE: PgMetric =
        gauge("postgres_slots_inactive", "Replication slots without a consumer.", &["purpose"]);
    pub(crate) const SLOT_RETAINED: PgMetric =
        gauge("postgres_slot_retained_bytes", "Most WAL retained by any one slot.", &["purpose"]);
    pub(crate) const SENDERS: PgMetric = gauge("postgres_senders", "WAL sender connections.", &["purpose"]);
    pub(crate) const LAG_BYTES: PgMetric =
        gauge("postgres_replication_lag_bytes", "Largest replay lag of any WAL sender, in bytes.", &["purpose"]);
    pub(crate) const LAG_SECONDS: PgMetric =
        gauge("postgres_replication_lag_seconds", "Largest replay lag of any WAL sender, in seconds.", &["purpose"]);
}

/// The definition of a metric that is read from PostgreSQL.
#[derive(Debug)]
pub struct PgMetric {
    pub name: &'static str,
    pub help: &'static str,
    /// The label names.
    pub labels: &'static [&'static str],
    pub kind: PgMetricKind,
}

/// A metric's type, and how the values of several database objects are aggregated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PgMetricKind {
    /// A counter. Values are summed.
    Counter,
    /// A gauge. Values are summed.
    Gauge,
    /// A gauge. The maximum is reported.
    MaxGauge,
}

/// One value of a [`PgMetric`].
#[derive(Debug, Clone)]
pub struct PgSample {
    pub metric: &'static PgMetric,
    /// The label values, in the order of [`PgMetric::labels`].
    pub labels: Vec<String>,
    pub value: f64,
}

const fn counter(name: &'static str, help: &'static str, labels: &'static [&'static str]) -> PgMetric {
    PgMetric { name, help, labels, kind: PgMetricKind::Counter }
}

const fn gauge(name: &'static str, help: &'static str, labels: &'static [&'static str]) -> PgMetric {
    PgMetric { name, help, labels, kind: PgMetricKind::Gauge }
}

const fn largest(name: &'static str, help: &'static str, labels: &'static [&'static str]) -> PgMetric {
    PgMetric { name, help, labels, kind: PgMetricKind::MaxGauge }
}

/// Histogram buckets that span from a small table's build to a build of several hours.
const BUILD_BUCKETS_SECONDS: [f64; 12] =
    [0.1, 0.5, 1.0, 2.0, 5.0, 15.0, 60.0, 180.0, 600.0, 1_800.0, 7_200.0, 28_800.0];
/// Histogram buckets that span from a scan of one small namespace to a scan of 100 million rows.
const SCAN_BUCKETS_SECONDS: [f64; 10] = [0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.05, 0.25, 1.0];

/// The agent's metrics registry, with a handle for each metric.
#[derive(Debug)]
pub struct AgentMetrics {
    registry: Registry,
    /// The most recent samples from PostgreSQL.
    postgres_samples: Mutex<Vec<PgSample>>,
    /// [`names::BUILD_SECONDS`].
    pub build_seconds: Histogram,
    /// [`names::BUILDS_ACTIVE`].
    pub builds_active: IntGauge,
    /// [`names::BUILDS_WAITING`].
    pub builds_waiting: IntGauge,
    /// [`names::INDEX_SCAN_SECONDS`].
    pub index_scan_seconds: Histogram,
    /// [`names::INDEX_BUILDS`].
    pub index_builds: IntCounter,
    /// [`names::INDEX_ROWS`] by `collection`.
    pub index_rows: IntGaugeVec,
    /// [`names::INDEX_BYTES`] by `collection`.
    pub index_bytes: IntGaugeVec,
    /// [`names::INDEX_CACHE_BYTES`].
    pub index_cache_bytes: IntGauge,
    /// [`names::INDEX_LIST_ROWS`] by `collection`.
    pub index_list_rows: IntGaugeVec,
    /// [`names::INDEX_LAG_SECONDS`] by `collection`.
    pub index_lag_seconds: GaugeVec,
    /// [`names::INDEX_TABLES`] by `state`.
    pub index_tables: IntGaugeVec,
    /// [`names::INDEX_CHECKPOINTS`].
    pub index_checkpoints: IntCounter,
    /// [`names::ARCHIVE_FAILING`] by `stanza`.
    pub archive_failing: IntGaugeVec,
    /// [`names::ARCHIVE_PENDING_SEGMENTS`] by `stanza`.
    pub archive_pending_segments: IntGaugeVec,
    /// [`names::ARCHIVE_VERIFICATION_FAILED`] by `stanza`.
    pub archive_verification_failed: IntGaugeVec,
    /// [`names::ARCHIVE_VERIFIED_AT`] by `stanza`.
    pub archive_verified_at: IntGaugeVec,
    /// [`names::BASE_BACKUP_FINISHED_AT`] by `stanza`.
    pub base_backup_finished_at: IntGaugeVec,
    /// [`names::BASE_BACKUP_INTERVAL`] by `stanza`.
    pub base_backup_interval: IntGaugeVec,
    /// [`names::CERTIFICATE_EXPIRES_AT`] by `setting`.
    pub certificate_expires_at: IntGaugeVec,
    /// [`names::RESIDENT_BYTES`].
    pub resident_bytes: IntGauge,
    /// [`names::OPEN_FDS`].
    pub open_fds: IntGauge,
}

impl AgentMetrics {
    /// Creates and registers all metrics.
    pub fn new() -> Self {
        let registry = Registry::new();
        let plain_counter = |name: &str, help: &str| register(&registry, IntCounter::new(name, help));
        let plain_gauge = |name: &str, help: &str| register(&registry, IntGauge::new(name, help));
        let gauge = |name: &str, help: &str, labels: &[&str]| {
            register(&registry, IntGaugeVec::new(Opts::new(name, help), labels))
        };
        let real_gauge =
            |name: &str, help: &str, labels: &[&str]| register(&registry, GaugeVec::new(Opts::new(name, help), labels));
        let histogram = |name: &str, help: &str, buckets: &[f64]| {
            register(&registry, Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets.to_vec())))
        };

        Self {
            build_seconds: histogram(names::BUILD_SECONDS, "Duration of HNSW index builds.", &BUILD_BUCKETS_SECONDS),
            builds_active: plain_gauge(names::BUILDS_ACTIVE, "Running HNSW index builds."),
            builds_waiting: plain_gauge(names::BUILDS_WAITING, "Queued HNSW index builds."),
            certificate_expires_at: gauge(
                names::CERTIFICATE_EXPIRES_AT,
                "Unix time at which a certificate that the agent or its server presents or trusts expires.",
                &["setting"],
            ),
            resident_bytes: plain_gauge(names::RESIDENT_BYTES, "Resident memory of the agent process."),
            open_fds: plain_gauge(names::OPEN_FDS, "Open file descriptors of the agent process."),
            index_scan_seconds: histogram(
                names::INDEX_SCAN_SECONDS,
                "Time to serve a candidate request.",
                &SCAN_BUCKETS_SECONDS,
            ),
            index_builds: plain_counter(names::INDEX_BUILDS, "Finished builds of quantized and text indexes."),
            index_rows: gauge(names::INDEX_ROWS, "Rows in quantized and text indexes.", &["collection"]),
            index_bytes: gauge(names::INDEX_BYTES, "Size of the quantized and text indexes.", &["collection"]),
            index_cache_bytes: plain_gauge(names::INDEX_CACHE_BYTES, "Index data that is cached in memory."),
            index_list_rows: gauge(names::INDEX_LIST_ROWS, "Live rows in the inverted lists.", &["collection"]),
            index_lag_seconds: real_gauge(
                names::INDEX_LAG_SECONDS,
                "Longest time that a table's changes have been waiting.",
                &["collection"],
            ),
            index_tables: gauge(names::INDEX_TABLES, "Quantized and text indexes of tables, by state.", &["state"]),
            index_checkpoints: plain_counter(names::INDEX_CHECKPOINTS, "Checkpoints in which the indexes were saved."),
            archive_failing: gauge(names::ARCHIVE_FAILING, "1 if WAL is not being archived, else 0.", &["stanza"]),
            archive_pending_segments: gauge(
                names::ARCHIVE_PENDING_SEGMENTS,
                "Completed WAL segments that are not archived yet.",
                &["stanza"],
            ),
            archive_verification_failed: gauge(
                names::ARCHIVE_VERIFICATION_FAILED,
                "1 if the archive's last verification failed, else 0.",
                &["stanza"],
            ),
            archive_verified_at: gauge(
                names::ARCHIVE_VERIFIED_AT,
                "Unix time at which the archive's last verification ended, or 0.",
                &["stanza"],
            ),
            base_backup_finished_at: gauge(
                names::BASE_BACKUP_FINISHED_AT,
                "Unix time at which the newest base backup ended, or 0.",
                &["stanza"],
            ),
            base_backup_interval: gauge(
                names::BASE_BACKUP_INTERVAL,
                "Configured time between base backups.",
                &["stanza"],
            ),
            postgres_samples: Mutex::default(),
            registry,
        }
    }

    /// Replaces all samples from PostgreSQL.
    pub fn set_postgres_samples(&self, samples: Vec<PgSample>) {
        *self.postgres_samples.lock() = samples;
    }

    /// Renders all metrics in the Prometheus text format.
    ///
    /// `extra_samples` holds the PostgreSQL metrics that need no query, and are computed for each
    /// scrape.
    pub fn render(&self, extra_samples: &[PgSample]) -> String {
        let mut families = self.registry.gather();
        families.extend(to_metric_families(extra_samples));
        families.extend(to_metric_families(&self.postgres_samples.lock()));

        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&families, &mut text) {
            tracing::error!(%error, "failed to encode the metrics");
        }
        String::from_utf8(text).unwrap_or_default()
    }
}

fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
    let metric = metric.expect("constant names and labels are valid");
    registry.register(Box::new(metric.clone())).expect("every name is registered once");
    metric
}

/// Converts samples to Prometheus metric families, sorted by name.
fn to_metric_families(samples: &[PgSample]) -> Vec<MetricFamily> {
    let mut by_name: BTreeMap<&str, MetricFamily> = BTreeMap::new();
    for PgSample { metric: PgMetric { name, help, labels: label_names, kind }, labels, value } in samples {
        debug_assert_eq!(labels.len(), label_names.len(), "a sample has one value for each label of its metric");

        let label = |(name, value): (&&str, &String)| {
            let mut pair = LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value(value.clone());
            pair
        };
        let mut metric = Metric::from_label(label_names.iter().zip(labels).map(label).collect());

        let metric_type = match kind {
            PgMetricKind::Counter => {
                let mut counter = Counter::default();
                counter.set_value(*value);
                metric.set_counter(counter);
                MetricType::COUNTER
            }
            PgMetricKind::Gauge | PgMetricKind::MaxGauge => {
                let mut gauge = Gauge::default();
                gauge.set_value(*value);
                metric.set_gauge(gauge);
                MetricType::GAUGE
            }
        };

        let family = by_name.entry(name).or_default();
        family.set_name((*name).to_owned());
        family.set_help((*help).to_owned());
        family.set_field_type(metric_type);
        family.mut_metric().push(metric);
    }

    by_name.into_values().collect()
}

impl Default for AgentMetrics {
    fn default() -> Self {
        Self::new()
    }
}
