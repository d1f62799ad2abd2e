//! The log filter and Prometheus metrics. Each metric's name is a constant in [`names`], and
//! [`Metrics::new`] defines its help text and labels.

mod namespaces;
mod process;
mod requests;

pub use atoll_core::routing::request_history::Operation;
pub use namespaces::{NamespaceTraffic, RequestTimer};
pub use requests::RecentRequests;

use atoll_common::logging::EnvFilter;
use atoll_proto::{ShardId, error_chain};
use prometheus::core::{Collector, MetricVec, MetricVecBuilder};
use prometheus::{
    Counter, Encoder, GaugeVec, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    Registry, TextEncoder,
};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Metric names. See `docs/reference/metrics.md` for their meanings.
pub mod names {
    pub const SEARCH_SECONDS: &str = "vector_search_duration_seconds";
    pub const SEARCH_RESULTS: &str = "vector_search_results_total";
    pub const SHARD_SECONDS: &str = "shard_query_latency_seconds";
    pub const NAMESPACE_SECONDS: &str = "atoll_namespace_request_duration_seconds";
    pub const SEARCH_PHASE_SECONDS: &str = "atoll_search_phase_seconds";
    pub const SEARCH_TAIL_ROWS: &str = "atoll_search_tail_rows_total";
    pub const SEARCH_INDEX_FALLBACKS: &str = "atoll_search_index_fallbacks_total";
    pub const RECALL_ESTIMATE: &str = "recall_estimate";
    pub const RECALL_SAMPLES: &str = "recall_samples_total";
    pub const CACHE_HITS: &str = "cache_hits_total";
    pub const CACHE_MISSES: &str = "cache_misses_total";
    pub const CACHE_BYTES: &str = "cache_bytes";
    pub const CACHE_SHARED_HITS: &str = "cache_shared_hits_total";
    pub const CACHE_SHARED_FAILURES: &str = "cache_shared_failures_total";
    pub const CACHE_SHARED_CONNECTED: &str = "cache_shared_connected";
    pub const HTTP_REQUESTS: &str = "atoll_http_requests_total";
    pub const HTTP_SECONDS: &str = "atoll_http_request_duration_seconds";
    pub const REJECTIONS: &str = "atoll_rejections_total";
    pub const ENTRIES_WRITTEN: &str = "atoll_entries_written_total";
    pub const EMBEDDER_REQUESTS: &str = "atoll_embedder_requests_total";
    pub const EMBEDDER_SECONDS: &str = "atoll_embedder_request_duration_seconds";
    pub const EMBEDDER_TEXTS: &str = "atoll_embedder_texts_total";
    pub const CONNECTIONS_ACTIVE: &str = "db_connections_active";
    pub const CONNECTIONS_IDLE: &str = "db_connections_idle";
    pub const CONNECTIONS_MAX: &str = "db_connections_max";
    pub const CONNECTIONS_WAITING: &str = "db_connections_waiting";
    pub const SHARD_ROWS: &str = "shard_row_count";
    pub const SHARD_BYTES: &str = "shard_size_bytes";
    pub const GROUP_SHARDS: &str = "atoll_group_shards";
    pub const GROUP_BYTES: &str = "atoll_group_size_bytes";
    pub const GROUP_CAPACITY: &str = "atoll_group_capacity";
    pub const GROUP_HAS_PRIMARY: &str = "atoll_group_has_primary";
    pub const GROUP_MEMBERS: &str = "atoll_group_members";
    pub const GROUP_IN_SYNC: &str = "atoll_group_in_sync";
    pub const GROUP_WRITE_QUORUM: &str = "atoll_group_write_quorum";
    pub const LAG_BYTES: &str = "replication_lag_bytes";
    pub const LAG_SECONDS: &str = "replication_lag_seconds";
    pub const FAILOVERS: &str = "atoll_failovers_total";
    pub const WITHOUT_PRIMARY_SECONDS: &str = "atoll_without_primary_seconds";
    pub const MOVES_ACTIVE: &str = "atoll_moves_active";
    pub const WORKER_UP: &str = "atoll_worker_up";
    pub const CATALOG_VERSION: &str = "atoll_catalog_version";
    pub const CATALOG_COMMIT_SECONDS: &str = "atoll_catalog_commit_seconds";
    pub const LEADER: &str = "atoll_raft_leader";
    pub const DISK_BYTES: &str = "atoll_disk_bytes";
    pub const DISK_FREE_BYTES: &str = "atoll_disk_free_bytes";
    pub const CERTIFICATE_EXPIRES_AT: &str = "atoll_certificate_expires_at_seconds";
    pub const FINDINGS: &str = "atoll_findings";
    pub const CPU_SECONDS: &str = "process_cpu_seconds_total";
    pub const RESIDENT_BYTES: &str = "process_resident_memory_bytes";
    pub const OPEN_FDS: &str = "process_open_fds";
}

/// All metrics of a coordinator. Clones share the same series.
#[derive(Clone)]
pub struct Metrics {
    registry: Registry,
    /// Serializes scrapes. Hold it from resetting the gauges until [`Metrics::render`] returns, or
    /// a concurrent scrape could miss the series that were reset.
    pub scrape_lock: Arc<Mutex<()>>,
    /// The last minutes' requests, which are reported by the API and not to Prometheus.
    pub requests: RecentRequests,
    /// [`names::SEARCH_SECONDS`] by `scope`.
    pub search_seconds: HistogramVec,
    /// [`names::SEARCH_RESULTS`] by `scope`.
    pub search_results: IntCounterVec,
    /// [`names::SHARD_SECONDS`] by `shard_id` and `query_type`.
    pub shard_seconds: HistogramVec,
    /// [`names::NAMESPACE_SECONDS`] by `namespace` and `operation`.
    pub namespaces: NamespaceTraffic,
    /// [`names::SEARCH_PHASE_SECONDS`] by `phase`.
    pub search_phase_seconds: HistogramVec,
    /// [`names::SEARCH_TAIL_ROWS`].
    pub search_tail_rows: IntCounter,
    /// [`names::SEARCH_INDEX_FALLBACKS`] by `reason`.
    pub search_index_fallbacks: IntCounterVec,
    /// [`names::RECALL_ESTIMATE`] by `collection` and `profile`.
    pub recall_estimate: GaugeVec,
    /// [`names::RECALL_SAMPLES`] by `collection` and `profile`.
    pub recall_samples: IntCounterVec,
    /// [`names::CACHE_HITS`].
    pub cache_hits: IntCounter,
    /// [`names::CACHE_MISSES`].
    pub cache_misses: IntCounter,
    /// [`names::CACHE_BYTES`].
    pub cache_bytes: IntGauge,
    /// [`names::CACHE_SHARED_HITS`].
    pub cache_shared_hits: IntCounter,
    /// [`names::CACHE_SHARED_FAILURES`].
    pub cache_shared_failures: IntCounter,
    /// [`names::CACHE_SHARED_CONNECTED`].
    pub cache_shared_connected: IntGauge,
    /// [`names::HTTP_REQUESTS`] by `method`, `route` and `status`.
    pub http_requests: IntCounterVec,
    /// [`names::HTTP_SECONDS`] by `method` and `route`.
    pub http_seconds: HistogramVec,
    /// [`names::REJECTIONS`] by `reason`.
    pub rejections: IntCounterVec,
    /// [`names::ENTRIES_WRITTEN`] by `outcome`.
    pub entries_written: IntCounterVec,
    /// [`names::EMBEDDER_REQUESTS`] by `embedder` and `outcome`.
    pub embedder_requests: IntCounterVec,
    /// [`names::EMBEDDER_SECONDS`] by `embedder`.
    pub embedder_seconds: HistogramVec,
    /// [`names::EMBEDDER_TEXTS`] by `embedder` and `kind`.
    pub embedder_texts: IntCounterVec,
    /// [`names::CONNECTIONS_ACTIVE`] by `worker`.
    pub connections_active: IntGaugeVec,
    /// [`names::CONNECTIONS_IDLE`] by `worker`.
    pub connections_idle: IntGaugeVec,
    /// [`names::CONNECTIONS_MAX`] by `worker`.
    pub connections_max: IntGaugeVec,
    /// [`names::CONNECTIONS_WAITING`] by `worker`.
    pub connections_waiting: IntGaugeVec,
    /// [`names::SHARD_ROWS`] by `shard_id`.
    pub shard_rows: IntGaugeVec,
    /// [`names::SHARD_BYTES`] by `shard_id`.
    pub shard_bytes: IntGaugeVec,
    /// [`names::GROUP_SHARDS`] by `group`.
    pub group_shards: IntGaugeVec,
    /// [`names::GROUP_BYTES`] by `group`.
    pub group_bytes: IntGaugeVec,
    /// [`names::GROUP_CAPACITY`] by `group`.
    pub group_capacity: IntGaugeVec,
    /// [`names::GROUP_HAS_PRIMARY`] by `group`.
    pub group_has_primary: IntGaugeVec,
    /// [`names::GROUP_MEMBERS`] by `group`.
    pub group_members: IntGaugeVec,
    /// [`names::GROUP_IN_SYNC`] by `group`.
    pub group_in_sync: IntGaugeVec,
    /// [`names::GROUP_WRITE_QUORUM`] by `group`.
    pub group_write_quorum: IntGaugeVec,
    /// [`names::LAG_BYTES`] by `group` and `worker`.
    pub lag_bytes: IntGaugeVec,
    /// [`names::LAG_SECONDS`] by `group` and `worker`.
    pub lag_seconds: GaugeVec,
    /// [`names::FAILOVERS`] by `group` and `kind`.
    pub failovers: IntCounterVec,
    /// [`names::WITHOUT_PRIMARY_SECONDS`] by `group` and `kind`.
    pub without_primary_seconds: HistogramVec,
    /// [`names::MOVES_ACTIVE`].
    pub moves_active: IntGauge,
    /// [`names::WORKER_UP`] by `worker`.
    pub worker_up: IntGaugeVec,
    /// [`names::CATALOG_VERSION`].
    pub catalog_version: IntGauge,
    /// [`names::CATALOG_COMMIT_SECONDS`] by `role`.
    pub catalog_commit_seconds: HistogramVec,
    /// [`names::LEADER`].
    pub leader: IntGauge,
    /// [`names::DISK_BYTES`].
    pub disk_bytes: IntGauge,
    /// [`names::DISK_FREE_BYTES`].
    pub disk_free_bytes: IntGauge,
    /// [`names::CERTIFICATE_EXPIRES_AT`] by `setting`.
    pub certificate_expires_at: IntGaugeVec,
    /// [`names::FINDINGS`] by `code` and `severity`.
    pub findings: IntGaugeVec,
    cpu_seconds: Counter,
    resident_bytes: IntGauge,
    open_fds: IntGauge,
}

const LATENCY_BUCKETS_SECONDS: [f64; 15] =
    [0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.0, 10.0];
/// Fewer buckets, for histograms with many label values. The alert rules use the boundary at 100 ms.
const COARSE_BUCKETS_SECONDS: [f64; 9] = [0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 2.0];

impl Metrics {
    /// Creates and registers all metrics.
    pub fn new() -> Self {
        let registry = Registry::new();

        let histogram = |name: &str, help: &str, labels: &[&str]| {
            let opts = HistogramOpts::new(name, help).buckets(LATENCY_BUCKETS_SECONDS.to_vec());
            register(&registry, HistogramVec::new(opts, labels))
        };
        let coarse_histogram = |name: &str, help: &str, labels: &[&str]| {
            let opts = HistogramOpts::new(name, help).buckets(COARSE_BUCKETS_SECONDS.to_vec());
            register(&registry, HistogramVec::new(opts, labels))
        };
        let counter = |name: &str, help: &str, labels: &[&str]| {
            register(&registry, IntCounterVec::new(Opts::new(name, help), labels))
        };
        let gauge = |name: &str, help: &str, labels: &[&str]| {
            register(&registry, IntGaugeVec::new(Opts::new(name, help), labels))
        };
        let real_gauge =
            |name: &str, help: &str, labels: &[&str]| register(&registry, GaugeVec::new(Opts::new(name, help), labels));
        let plain_counter = |name: &str, help: &str| register(&registry, IntCounter::new(name, help));
        let real_counter = |name: &str, help: &str| register(&registry, Counter::new(name, help));
        let plain_gauge = |name: &str, help: &str| register(&registry, IntGauge::new(name, help));

        let namespace_seconds = coarse_histogram(
            names::NAMESPACE_SECONDS,
            "Request latency of the busiest namespaces.",
            &["namespace", "operation"],
        );

        Self {
            namespaces: NamespaceTraffic::new(namespace_seconds),
            search_seconds: histogram(names::SEARCH_SECONDS, "Search latency.", &["scope"]),
            search_results: counter(names::SEARCH_RESULTS, "Hits returned by searches.", &["scope"]),
            shard_seconds: coarse_histogram(names::SHARD_SECONDS, "Shard query latency.", &["shard_id", "query_type"]),
            search_phase_seconds: histogram(names::SEARCH_PHASE_SECONDS, "Latency of each search phase.", &["phase"]),
            search_tail_rows: plain_counter(names::SEARCH_TAIL_ROWS, "Fetched rows that were too new for the index."),
            search_index_fallbacks: counter(
                names::SEARCH_INDEX_FALLBACKS,
                "Shard searches in which an exact scan replaced the vector index.",
                &["reason"],
            ),
            recall_estimate: real_gauge(
                names::RECALL_ESTIMATE,
                "Estimated recall of recent live searches.",
                &["collection", "profile"],
            ),
            recall_samples: counter(
                names::RECALL_SAMPLES,
                "Live searches repeated as exact searches to estimate recall.",
                &["collection", "profile"],
            ),
            cache_hits: plain_counter(names::CACHE_HITS, "Searches served from the result cache."),
            cache_misses: plain_counter(names::CACHE_MISSES, "Cacheable searches with no valid cached result."),
            cache_bytes: plain_gauge(names::CACHE_BYTES, "Approximate size of the result cache."),
            cache_shared_hits: plain_counter(names::CACHE_SHARED_HITS, "Hits served from the shared cache."),
            cache_shared_failures: plain_counter(names::CACHE_SHARED_FAILURES, "Shared cache errors and timeouts."),
            cache_shared_connected: plain_gauge(names::CACHE_SHARED_CONNECTED, "1 if the shared cache is connected."),
            http_requests: counter(names::HTTP_REQUESTS, "HTTP requests served.", &["method", "route", "status"]),
            http_seconds: histogram(names::HTTP_SECONDS, "HTTP request latency.", &["method", "route"]),
            rejections: counter(names::REJECTIONS, "Requests and connections shed at a limit.", &["reason"]),
            entries_written: counter(names::ENTRIES_WRITTEN, "Entries written, by outcome.", &["outcome"]),
            embedder_requests: counter(names::EMBEDDER_REQUESTS, "Requests to embedders.", &["embedder", "outcome"]),
            embedder_seconds: histogram(names::EMBEDDER_SECONDS, "Latency of requests to embedders.", &["embedder"]),
            embedder_texts: counter(names::EMBEDDER_TEXTS, "Texts converted to vectors.", &["embedder", "kind"]),
            connections_active: gauge(names::CONNECTIONS_ACTIVE, "PostgreSQL connections in use.", &["worker"]),
            connections_idle: gauge(names::CONNECTIONS_IDLE, "Idle PostgreSQL connections.", &["worker"]),
            connections_max: gauge(names::CONNECTIONS_MAX, "Connection pool size limit.", &["worker"]),
            connections_waiting: gauge(names::CONNECTIONS_WAITING, "Requests waiting for a connection.", &["worker"]),
            shard_rows: gauge(names::SHARD_ROWS, "Number of rows in a shard.", &["shard_id"]),
            shard_bytes: gauge(names::SHARD_BYTES, "Size of a shard, including indexes.", &["shard_id"]),
            group_shards: gauge(names::GROUP_SHARDS, "Number of shards that a group owns.", &["group"]),
            group_bytes: gauge(names::GROUP_BYTES, "Total size of a group's shards.", &["group"]),
            group_capacity: gauge(
                names::GROUP_CAPACITY,
                "Relative capacity of a group for shard placement.",
                &["group"],
            ),
            group_has_primary: gauge(
                names::GROUP_HAS_PRIMARY,
                "1 if a group with standbys has a serving primary.",
                &["group"],
            ),
            group_members: gauge(names::GROUP_MEMBERS, "Number of workers in a group with standbys.", &["group"]),
            group_in_sync: gauge(names::GROUP_IN_SYNC, "Group members that are up and in sync.", &["group"]),
            group_write_quorum: gauge(
                names::GROUP_WRITE_QUORUM,
                "Replicas that must hold a write before it is acknowledged.",
                &["group"],
            ),
            lag_bytes: gauge(
                names::LAG_BYTES,
                "Bytes of the primary's WAL that a standby has not replayed.",
                &["group", "worker"],
            ),
            lag_seconds: real_gauge(
                names::LAG_SECONDS,
                "Age of the oldest WAL that a standby has not replayed.",
                &["group", "worker"],
            ),
            failovers: counter(names::FAILOVERS, "Primary changes, planned or unplanned.", &["group", "kind"]),
            without_primary_seconds: histogram(
                names::WITHOUT_PRIMARY_SECONDS,
                "Time that a group had no primary during a failover.",
                &["group", "kind"],
            ),
            moves_active: plain_gauge(names::MOVES_ACTIVE, "Shard moves that are running or queued."),
            worker_up: gauge(names::WORKER_UP, "1 if a worker's agent and server are up.", &["worker"]),
            catalog_version: plain_gauge(names::CATALOG_VERSION, "Latest catalog version applied here."),
            catalog_commit_seconds: histogram(names::CATALOG_COMMIT_SECONDS, "Catalog commit latency.", &["role"]),
            leader: plain_gauge(names::LEADER, "1 if this coordinator is the Raft leader."),
            disk_bytes: plain_gauge(names::DISK_BYTES, "Size of the file system that holds the catalog."),
            disk_free_bytes: plain_gauge(names::DISK_FREE_BYTES, "Free space on the catalog's file system."),
            certificate_expires_at: gauge(
                names::CERTIFICATE_EXPIRES_AT,
                "Expiry of a presented or trusted certificate, as a Unix timestamp.",
                &["setting"],
            ),
            findings: gauge(names::FINDINGS, "Number of current diagnostic findings.", &["code", "severity"]),
            cpu_seconds: real_counter(names::CPU_SECONDS, "User and system CPU time."),
            resident_bytes: plain_gauge(names::RESIDENT_BYTES, "Resident memory size in bytes."),
            open_fds: plain_gauge(names::OPEN_FDS, "Number of open file descriptors."),
            requests: RecentRequests::default(),
            scrape_lock: Arc::default(),
            registry,
        }
    }

    /// Removes the series of collections for which `exists` is false. Otherwise cardinality would
    /// grow without bound as collections are created and dropped.
    pub fn retain_collections(&self, exists: impl Fn(&str) -> bool) {
        retain_series(&self.recall_samples, "collection", exists);
    }

    /// Removes the series of the shards that a resharding job has replaced.
    pub fn retain_shards(&self, exists: impl Fn(ShardId) -> bool) {
        let is_retained = |label: &str| label.parse().ok().is_none_or(|id| exists(ShardId(id)));
        retain_series(&self.shard_seconds, "shard_id", is_retained);
        retain_series(&self.shard_rows, "shard_id", is_retained);
        retain_series(&self.shard_bytes, "shard_id", is_retained);
    }

    /// Returns the metrics in the Prometheus text format. The series that name a namespace are included
    /// only if `include_namespaces` is true.
    pub fn render(&self, include_namespaces: bool) -> String {
        let uncounted_cpu_seconds = process::cpu_seconds() - self.cpu_seconds.get();
        self.cpu_seconds.inc_by(uncounted_cpu_seconds.max(0.0));
        self.resident_bytes.set(process::resident_bytes().unwrap_or_default() as i64);
        self.open_fds.set(process::open_fds().unwrap_or_default() as i64);

        let mut families = self.registry.gather();
        families.retain(|family| include_namespaces || family.name() != names::NAMESPACE_SECONDS);

        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&families, &mut text) {
            tracing::error!(error = error_chain(&error), "failed to encode the metrics");
        }
        String::from_utf8(text).unwrap_or_default()
    }
}

/// Adds a newly created metric to `registry` and returns it.
fn register<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
    let metric = metric.expect("constant names and labels are valid");
    registry.register(Box::new(metric.clone())).expect("every name is registered once");
    metric
}

/// Removes the series of `metric` whose value of `label` is not retained.
fn retain_series<T: MetricVecBuilder>(metric: &MetricVec<T>, label: &str, is_retained: impl Fn(&str) -> bool) {
    for series in metric.collect().iter().flat_map(|family| family.get_metric()) {
        let labels: HashMap<_, _> = series.get_label().iter().map(|pair| (pair.name(), pair.value())).collect();
        if !labels.get(label).is_some_and(|value| is_retained(value)) {
            // A concurrent scrape may have removed the series already.
            let _ = metric.remove(&labels);
        }
    }
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns a duration in milliseconds, as responses report it.
pub(crate) fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

/// Returns the milliseconds that have elapsed since `start`.
pub(crate) fn millis_since(start: Instant) -> f64 {
    millis(start.elapsed())
}

/// Adds `audit=info` to a log filter, so that the audit log is disabled only by a filter that names
/// it explicitly.
fn with_audit(directives: &str) -> String {
    if directives.contains("audit") { directives.to_owned() } else { format!("{directives},audit=info") }
}

/// Returns the log filter that `RUST_LOG` sets, which defaults to `info`.
pub fn log_filter() -> EnvFilter {
    let directives = std::env::var(EnvFilter::DEFAULT_ENV).unwrap_or_default();
    let custom = if directives.is_empty() { None } else { EnvFilter::try_new(with_audit(&directives)).ok() };
    custom.unwrap_or_else(|| EnvFilter::new(format!("info,{},deadpool=error,rmcp=error", atoll_raft::LOG_DIRECTIVES)))
}
