//! Starts, wires together and shuts down all parts of a coordinator. [`run`] is the entry point.

use crate::agents::{AgentClient, AgentStatusCache};
use crate::auth::FirstKey;
use crate::cache::results::ResultCache;
use crate::cache::shared::{self, CacheCipher, SharedCache};
use crate::config::{ClusterSettings, Config, ConfigError, Credentials};
use crate::consistency::FreshnessTracker;
use crate::control::archive::{RestoreDriver, RestoreFlags, RestoreStartError};
use crate::control::diagnostics::Diagnostics;
use crate::control::failover::DowntimeMonitor;
use crate::control::readiness::Readiness;
use crate::control::rebalance::{PlanRunner, RebalanceScheduler, Rebalancer};
use crate::control::reconcile::CollectionReconciler;
use crate::control::recovery::CatalogMonitor;
use crate::control::reembed::{self, ReembedDeps};
use crate::control::{failover, liveness, maintainer, moves};
use crate::embedding::Embedders;
use crate::http::routes::hosts::HostAdmitter;
use crate::http::{self, Admission, AppComponents, AppState, HttpListener, OriginPolicy, ServeTimeouts};
use crate::read::{CursorSigner, EntryReader};
use crate::recall::{RecallMonitor, RecallMonitorDeps};
use crate::routing::failover_retry::{FailoverWaiter, max_waiting_requests};
use crate::routing::replicas::ReplicaRouter;
use crate::routing::shard_latency::ShardLatency;
use crate::search::{PlannerStatistics, Searcher, SearcherDeps};
use crate::telemetry::Metrics;
use crate::traces::TraceExporter;
use crate::write::{self, Importer, Writer};
use atoll_common::{LogLevel, ReloadTrigger, ServerConfig, TlsListener};
use atoll_fairness::{ImportThrottle, SharedQuota};
use atoll_postgres::pool::{PoolSettings, WorkerPools};
use atoll_proto::CoordinatorId;
use atoll_raft::{CatalogNode, FirstStart, NodeStopReason, REJOIN_HINT, RaftSettings, RaftStartError};
use futures::future::BoxFuture;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Upper limit for the TLS handshake timeout. Concurrent handshakes are limited, so a stalled
/// one must not keep its slot for long.
const MAX_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to keep retrying while a previous process still holds a listen address.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// Public requests wait this long for startup to finish. After that, they get a "starting" error.
const STARTUP_RESPONSE_DELAY: Duration = Duration::from_secs(2);

/// Time to wait for the other coordinators before forcing a new cluster, because they may only be
/// slow or restarting.
const FORCE_NEW_CLUSTER_DELAY: Duration = Duration::from_secs(10);

/// Timeout of one attempt to catch up with the leader's catalog.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Maximum number of requests that may wait for a connection to one worker. Further ones get status
/// 429.
const MAX_POOL_WAITERS: usize = 256;

/// Number of batches that one import writes concurrently. It writes fewer while searches are slow.
const MAX_IMPORT_BATCHES_IN_FLIGHT: usize = 6;

/// The reason why a coordinator failed to start or stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("invalid configuration")]
    Config(#[from] ConfigError),
    /// The address is in use or does not belong to this host.
    #[error("failed to listen on {address}; check whether another process is using it")]
    Listen {
        address: SocketAddr,
        #[source]
        source: std::io::Error,
    },
    #[error("failed to start the catalog")]
    Catalog(#[from] RaftStartError),
    #[error("failed to restore the cluster")]
    Restore(#[from] RestoreStartError),
    #[error("failed to install a signal handler")]
    Signals(#[source] std::io::Error),
    /// Raft hit a fatal error.
    #[error("the catalog stopped: {0}")]
    Stopped(String),
    #[error(
        "coordinator {id} was removed from the cluster; to add it again, empty {} and {}", path.display(), REJOIN_HINT
    )]
    Removed {
        id: CoordinatorId,
        /// The coordinator's data directory.
        path: PathBuf,
    },
}

impl ServeError {
    /// Returns true if the cluster has continued without this coordinator. A restart with the same
    /// data directory would fail in the same way.
    pub fn is_removal(&self) -> bool {
        matches!(self, Self::Removed { .. } | Self::Catalog(RaftStartError::Outdated { .. }))
    }
}

/// Startup options that come from the command line rather than the configuration file.
#[derive(Debug, Clone, Default)]
pub struct ServeOptions {
    /// Shut down when standard input is closed, so that the coordinator exits with the parent
    /// process that holds the pipe.
    pub stop_on_stdin_eof: bool,
    /// Remove all other coordinators from the Raft membership and continue as the only one. For
    /// disaster recovery, when the others are permanently lost.
    pub force_new_cluster: bool,
    pub restore: RestoreFlags,
}

/// Loads the configuration, sets up logging, and runs a coordinator until SIGTERM, SIGINT or, if
/// `options` enable it, the end of standard input.
///
/// Returns a boxed future so that the server is compiled once, in this library. The code of an
/// `async fn` is generated in every crate that polls it, which takes minutes for the whole server.
///
/// # Errors
///
/// Fails if the configuration cannot be loaded or a signal handler cannot be installed, and in the
/// same cases as [`serve`].
#[inline(never)]
pub fn run(config_path: &Path, options: ServeOptions) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(run_until_signal(config_path.to_owned(), options))
}

async fn run_until_signal(config_path: PathBuf, options: ServeOptions) -> Result<(), ServeError> {
    let config = Config::load(&config_path)?;
    let exporter = TraceExporter::start_with_logging(&config.tracing, crate::telemetry::log_filter())?;

    let mut terminate = signal(SignalKind::terminate()).map_err(ServeError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(ServeError::Signals)?;
    let stop_on_stdin_eof = options.stop_on_stdin_eof;
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => tracing::info!("received SIGTERM"),
            _ = interrupt.recv() => tracing::info!("received SIGINT"),
            () = wait_for_stdin_eof(), if stop_on_stdin_eof => tracing::info!("standard input was closed"),
        }
    };

    let result = serve(config, options, Box::pin(stop)).await;
    exporter.shutdown().await;
    result
}

async fn wait_for_stdin_eof() {
    let mut stdin = tokio::io::stdin();
    let mut ignored = [0_u8; 256];
    while let Ok(1..) = stdin.read(&mut ignored).await {}
}

/// Runs a coordinator until `stop` resolves, then shuts it down gracefully.
///
/// Takes and returns boxed futures for the reason given at [`run`].
///
/// # Errors
///
/// Fails if the credentials, the listeners or the catalog cannot be set up, if Raft hits a fatal
/// error, or if the coordinator is removed from the cluster.
#[inline(never)]
pub fn serve(
    config: Config,
    options: ServeOptions,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(serve_until(config, options, stop))
}

async fn serve_until(
    config: Config,
    options: ServeOptions,
    mut stop: BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    let trigger = ReloadTrigger::new(Credentials::watched_files(&config)).map_err(ServeError::Signals)?;
    let credentials = Credentials::load(&config)?;
    let first_key = FirstKey::load(&config)?;
    let metrics = Metrics::new();
    let redis = config.cache.shared.as_ref().map(shared::RedisConnector::from_settings);
    let redis = redis.transpose().map_err(ConfigError::Tls)?;
    record_certificate_expiry(&credentials, &metrics);

    let workers = Arc::new(WorkerPools::new(pool_settings(&config, &credentials)?));
    let embedders = Arc::new(Embedders::load(&config.embedders, &metrics)?);

    let reload = reload_credentials(trigger, credentials.clone(), workers.clone(), embedders.clone(), metrics.clone());
    let _reload_task = AbortOnDropHandle::new(tokio::spawn(reload));
    let _eviction_task = AbortOnDropHandle::new(tokio::spawn(workers.clone().run_idle_eviction()));

    let (mut public, mut internal) = open_listeners(&config, &credentials, &metrics).await?;
    let header_timeout = Duration::from_millis(config.limits.idle_ms);
    let timeouts = ServeTimeouts { headers: header_timeout, drain: Duration::from_millis(config.server.drain_ms) };

    let restore = RestoreDriver::new(&config, &options.restore)?;
    let settings = raft_settings(&config, &options, &credentials, restore.is_requested());
    let starting = Box::pin(start_catalog(settings, restore.clone()));
    let router = http::routes::internal::startup_router(&config, restore.clone(), credentials.cluster.clone());
    // Respond to other coordinators immediately, because they may be starting too and waiting for
    // this one.
    let mut starting = Box::pin(http::serve_while(&mut internal, router, starting, timeouts));

    let started = async {
        // Startup is usually quick, so public clients first wait in the listen backlog.
        match tokio::time::timeout(STARTUP_RESPONSE_DELAY, &mut starting).await {
            Ok(started) => started,
            Err(_) => http::serve_while(&mut public, http::startup_router(restore), starting, timeouts).await,
        }
    };
    let node = tokio::select! {
        started = started => started?,
        // Startup can wait indefinitely for a coordinator that accepts the join request.
        () = &mut stop => return Ok(()),
    };

    let commit_seconds = metrics.catalog_commit_seconds.clone();
    node.observe_commits(move |role, latency| commit_seconds.with_label_values(&[role]).observe(latency.as_secs_f64()));
    let catalog_monitor = CatalogMonitor::start(node.clone());

    let freshness = FreshnessTracker::new(write::max_write_lifetime(config.statement_timeout()));
    let agents = AgentClient::new(node.client().clone());
    let status_cache = AgentStatusCache::start(agents, node.watch_routing(), freshness.clone());
    let readiness = Arc::new(Readiness::new(node.clone(), status_cache.clone(), workers.clone()));

    let (close_internal, closed) = oneshot::channel::<()>();
    let health_source = Arc::clone(&readiness);
    let health = move |_: &CatalogNode| health_source.peer_health();
    let internal_router = http::routes::internal::router(node.clone(), credentials.cluster.clone(), health)
        .merge(http::routes::internal::history_router(metrics.requests.clone(), credentials.cluster.clone()));
    let internal_timeouts = ServeTimeouts { headers: header_timeout, drain: Duration::from_secs(1) };
    let internal =
        tokio::spawn(http::serve(internal, internal_router, async { drop(closed.await) }, internal_timeouts));

    let reconciler = CollectionReconciler::start(node.clone(), status_cache.clone());
    let move_drivers = moves::start(node.clone(), Duration::from_millis(config.moves.retry_delay_ms));
    let nonce_interval = Duration::from_secs(config.failover.nonce_interval_seconds);
    let failover_drivers = failover::start(node.clone(), status_cache.clone(), workers.clone(), nonce_interval);
    let plan_runner = PlanRunner::start(node.clone(), status_cache.clone());
    let pool_sync = tokio::spawn(sync_pools_with_catalog(node.clone(), workers.clone()));
    let catch_up_task = tokio::spawn(catch_up(node.clone(), first_key, config.requires_api_keys()));
    let membership_task = tokio::spawn(node.clone().run_membership_maintenance());
    let is_maintainer = maintainer::watch_role(node.clone(), readiness.clone());

    let parts = BaseParts {
        workers,
        node: node.clone(),
        status_cache: status_cache.clone(),
        readiness,
        freshness,
        metrics,
        redis,
        embedders,
    };
    let app = build_app(&config, &credentials, parts);

    let scheduler = RebalanceScheduler::start(node.clone(), is_maintainer.clone(), app.rebalancer.clone());
    let liveness_task = liveness::start(node.clone(), status_cache.clone(), app.findings.clone());
    let downtime_monitor = DowntimeMonitor::start(node.clone(), status_cache, app.metrics.clone());
    let reembed_deps = ReembedDeps {
        node: node.clone(),
        workers: app.pools.clone(),
        status_cache: app.status_cache.clone(),
        embedders: app.embedders.clone(),
    };
    let reembed_drivers = reembed::start(reembed_deps, is_maintainer.clone());
    let copy_comparison = app.writer.references().start_copy_comparison(is_maintainer.clone());
    let copy_repair = app.writer.references().start_copy_repair(is_maintainer);

    tracing::info!(
        id = %node.id(), cluster = node.routing_table().catalog.cluster_id(), listen = %config.server.listen, "coordinator is serving"
    );

    let (stopping, stopped) = oneshot::channel::<()>();
    let app_handle = app.clone();
    let shutdown = async {
        let result = wait_for_shutdown(&app_handle, &config, stop).await;
        tracing::info!("shutting down; draining in-flight requests");
        drop(stopping);
        result
    };

    let serving = http::serve(public, http::router(app), async { drop(stopped.await) }, timeouts);
    let (result, ()) = tokio::join!(shutdown, serving);

    drop((reconciler, plan_runner, scheduler, move_drivers, failover_drivers, downtime_monitor));
    drop((copy_comparison, copy_repair));
    drop((catalog_monitor, liveness_task, reembed_drivers));
    pool_sync.abort();
    catch_up_task.abort();
    membership_task.abort();

    node.shutdown().await;
    // The internal listener closes last, so that the other coordinators learn of the shutdown from
    // Raft itself.
    drop(close_internal);
    drop(internal.await);

    result
}

/// Waits for `stop` or for the node to stop. After `stop`, also waits for `server.shutdown_delay_ms`,
/// during which `/readyz` fails.
async fn wait_for_shutdown(app: &AppState, config: &Config, stop: BoxFuture<'static, ()>) -> Result<(), ServeError> {
    let node = &app.node;
    tokio::select! {
        () = stop => {}
        stop_reason = node.wait_until_stopped() => return Err(match stop_reason {
            NodeStopReason::Raft(reason) => ServeError::Stopped(reason),
            NodeStopReason::Removed => ServeError::Removed { id: node.id(), path: config.cluster.data_dir.clone() },
        }),
    }

    let shutdown_delay = Duration::from_millis(config.server.shutdown_delay_ms);
    if !shutdown_delay.is_zero() {
        tracing::info!(
            shutdown_delay_ms = shutdown_delay.as_millis(),
            "shutdown requested; serving until load balancers have noticed"
        );
        app.readiness.begin_shutdown();
        tokio::time::sleep(shutdown_delay).await;
    }

    Ok(())
}

/// Opens the public listener and the internal one, and returns them in that order.
async fn open_listeners(
    config: &Config,
    credentials: &Credentials,
    metrics: &Metrics,
) -> Result<(HttpListener, HttpListener), ServeError> {
    let handshake_timeout = Duration::from_millis(config.limits.idle_ms).min(MAX_HANDSHAKE_TIMEOUT);

    let tls_config = credentials.public.clone().map(|tls| move || Arc::clone(&tls.current().server));
    let mut public = open_listener(config.server.listen, tls_config, handshake_timeout, LogLevel::Debug).await?;
    public.limit_connections(config.limits.connections, metrics);

    let tls_config = credentials.peers.clone().map(|tls| move || Arc::clone(&tls.current().server));
    let internal = open_listener(config.server.internal_listen, tls_config, handshake_timeout, LogLevel::Warn).await?;

    Ok((public, internal))
}

async fn start_catalog(settings: RaftSettings, restore: RestoreDriver) -> Result<CatalogNode, ServeError> {
    let node = CatalogNode::start(settings).await?;
    restore.run(&node).await?;
    Ok(node)
}

/// Binds `address`, retrying while it is in use. A process that was just killed may hold it until
/// the kernel has cleaned up.
async fn bind(address: SocketAddr) -> Result<TcpListener, ServeError> {
    let deadline = Instant::now() + BIND_TIMEOUT;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return Ok(listener),
            Err(error) if error.kind() == ErrorKind::AddrInUse && Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(source) => return Err(ServeError::Listen { address, source }),
        }
    }
}

fn pool_settings(config: &Config, credentials: &Credentials) -> Result<PoolSettings, ConfigError> {
    Ok(PoolSettings {
        password: config.postgres_password()?,
        tls: credentials.postgres.clone(),
        pool_size: config.postgres.pool_size,
        max_waiters: MAX_POOL_WAITERS,
        statement_timeout: config.statement_timeout(),
    })
}

fn raft_settings(config: &Config, options: &ServeOptions, credentials: &Credentials, restores: bool) -> RaftSettings {
    let ClusterSettings { shards, initial_groups, replicas, .. } = config.cluster;
    let first_start = if !config.may_bootstrap() {
        FirstStart::Join(config.cluster.join.clone())
    } else if restores {
        FirstStart::Restore
    } else {
        FirstStart::Bootstrap { shard_count: shards, initial_groups, replicas }
    };

    RaftSettings {
        data_dir: config.cluster.data_dir.clone(),
        first_start,
        bootstrap_peers: config.cluster.join.clone(),
        force_new_cluster_after: options.force_new_cluster.then_some(FORCE_NEW_CLUSTER_DELAY),
        secret: credentials.cluster.clone(),
        tls: credentials.peers.clone(),
        http: config.http_url(),
        internal: config.internal_url(),
        timing: config.failover.timing(),
    }
}

/// Opens a listener. If `tls` is set, the listener yields connections only after their TLS
/// handshake.
async fn open_listener(
    address: SocketAddr,
    tls: Option<impl Fn() -> Arc<ServerConfig> + Send + Sync + 'static>,
    handshake_timeout: Duration,
    log_level: LogLevel,
) -> Result<HttpListener, ServeError> {
    let listener = bind(address).await?;
    let Some(tls) = tls else { return Ok(listener.into()) };

    let listener = TlsListener::new(listener, tls, handshake_timeout, log_level);
    listener.map(HttpListener::from).map_err(|source| ServeError::Listen { address, source })
}

/// Reloads certificates, keys and secrets whenever `trigger` fires.
async fn reload_credentials(
    mut trigger: ReloadTrigger,
    credentials: Credentials,
    workers: Arc<WorkerPools>,
    embedders: Arc<Embedders>,
    metrics: Metrics,
) {
    loop {
        trigger.wait().await;

        credentials.reload(|password| workers.change_password(password));
        embedders.reload();
        record_certificate_expiry(&credentials, &metrics);
    }
}

fn record_certificate_expiry(credentials: &Credentials, metrics: &Metrics) {
    for (setting, expires_at) in credentials.expiry_times() {
        match expires_at {
            Some(expires_at) => {
                metrics.certificate_expires_at.with_label_values(&[setting]).set(expires_at.as_secs() as i64)
            }
            // Remove the previous certificate's series. The call fails harmlessly if there is none.
            None => drop(metrics.certificate_expires_at.remove_label_values(&[setting])),
        }
    }
}

/// Closes the pools of removed workers, and interrupts the requests that wait for a replaced
/// primary. Runs until the catalog node shuts down.
async fn sync_pools_with_catalog(node: CatalogNode, workers: Arc<WorkerPools>) {
    let mut routing_watch = node.watch_routing();
    let mut previous = routing_watch.borrow_and_update().catalog.clone();

    while routing_watch.changed().await.is_ok() {
        let catalog = routing_watch.borrow_and_update().catalog.clone();
        workers.retain(|worker| catalog.workers.contains_key(&worker));

        for (id, group) in &previous.groups {
            // Only the primary's identity matters: a worker that is promoted again can still serve
            // the requests that waited for it.
            if catalog.groups.get(id).is_some_and(|current| current.primary != group.primary) {
                workers.supersede(group.primary);
            }
        }

        previous = catalog;
    }
}

/// The shared components from which `build_app` builds the search, read and write paths.
struct BaseParts {
    workers: Arc<WorkerPools>,
    node: CatalogNode,
    status_cache: AgentStatusCache,
    readiness: Arc<Readiness>,
    freshness: FreshnessTracker,
    metrics: Metrics,
    redis: Option<shared::RedisConnector>,
    embedders: Arc<Embedders>,
}

fn build_app(config: &Config, credentials: &Credentials, parts: BaseParts) -> AppState {
    let BaseParts { workers, node, status_cache, readiness, freshness, metrics, redis, embedders } = parts;
    let routing_watch = node.watch_routing();
    let table_stats: Arc<dyn PlannerStatistics> = Arc::new(status_cache.clone());

    // Requests that wait for a group's new primary must not use up the whole concurrency limit.
    let (max_waiting_reads, max_waiting_writes) = max_waiting_requests(config.limits.concurrency);
    let read_permits = SharedQuota::new(max_waiting_reads);
    let read_waiter = FailoverWaiter::new(routing_watch.clone(), workers.clone(), read_permits, node.timing());
    let replicas =
        ReplicaRouter::new(routing_watch.clone(), workers.clone(), status_cache.clone(), read_waiter.clone());

    let cipher = CacheCipher::new(&credentials.cluster.active(), node.cluster_id());
    let shared = redis.map(|server| SharedCache::start(server, cipher, metrics.clone()));
    let cache = ResultCache::new(&config.cache, shared.clone(), freshness.clone(), metrics.clone());

    let import_throttle = Arc::new(ImportThrottle::new(MAX_IMPORT_BATCHES_IN_FLIGHT));
    let searcher = Searcher::new(SearcherDeps {
        routing_watch: routing_watch.clone(),
        workers: workers.clone(),
        agents: AgentClient::new(node.client().clone()),
        statistics: table_stats.clone(),
        metrics: metrics.clone(),
        cache,
        replicas: replicas.clone(),
        import_throttle: Arc::clone(&import_throttle),
        embedders: embedders.clone(),
    });

    let recall = Arc::new(RecallMonitor::new(RecallMonitorDeps {
        searcher: searcher.clone(),
        routing_watch: routing_watch.clone(),
        workers: workers.clone(),
        statistics: table_stats,
        metrics: metrics.clone(),
        recheck_share: config.search.recheck_share,
    }));

    let findings = Diagnostics::start(
        node.clone(),
        status_cache.clone(),
        recall.clone(),
        credentials.clone(),
        shared,
        metrics.namespaces.clone(),
        config,
    );
    let rebalancer = Rebalancer::new(node.clone(), status_cache.clone());

    let writer = Writer::new(
        node.clone(),
        workers.clone(),
        freshness,
        status_cache.clone(),
        embedders.clone(),
        max_waiting_writes,
        ShardLatency::writes(&metrics),
    );
    let importer = Importer::new(&writer, import_throttle);

    let secret = credentials.cluster.clone();
    let cursors = CursorSigner::new(move || secret.accepted());
    let read_latency = ShardLatency::reads(&metrics);
    let reader = EntryReader::new(routing_watch, workers.clone(), cursors, read_waiter, replicas, read_latency);

    AppState::new(AppComponents {
        findings,
        rebalancer,
        searcher,
        recall,
        writer,
        importer,
        embedders,
        reader,
        node,
        status_cache,
        pools: workers,
        metrics,
        limits: config.limits.clone(),
        spool_dir: config.cluster.data_dir.clone(),
        requires_api_keys: config.requires_api_keys(),
        host_admitter: HostAdmitter::new(config, credentials.cluster.clone()),
        audit_all_requests: config.server.audit_all_requests,
        origin_policy: OriginPolicy::new(config.server.listen.ip(), &config.http_url(), &config.server.allowed_hosts),
        admission: Admission::new(&config.limits),
        readiness,
    })
}

/// Catches up with the leader's catalog. If no API key exists, then adds `first_key`, or warns if keys
/// are required.
///
/// Until the catalog has caught up, an empty key list proves nothing, so the API returns a
/// retryable error in that case.
async fn catch_up(node: CatalogNode, first_key: Option<FirstKey>, requires_api_keys: bool) {
    while !node.has_caught_up() {
        if let Err(error) = node.catch_up(Instant::now() + CATCH_UP_TIMEOUT).await {
            tracing::debug!(%error, "failed to catch up with the catalog; will retry");
            tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
        }
    }

    if let Some(first_key) = first_key {
        first_key.add_unless_keys_exist(&node).await;
    } else if requires_api_keys && node.routing_table().catalog.keys.is_empty() {
        tracing::warn!(
            "this coordinator is reachable from the network and rejects all requests until an API key \
             exists; create the first key with the cluster secret: atoll key recover"
        );
    }
}
