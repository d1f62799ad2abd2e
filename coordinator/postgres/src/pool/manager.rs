//! Opens the sessions of one pool, directly or through a pooler.

use super::identity::{ServerIdentity, WrongServer};
use super::pooler::{Pooler, PoolerProblem};
use super::session::WorkerSession;
use super::worker_pool::{CONNECT_TIMEOUT, PoolSettings, TCP_USER_TIMEOUT};
use atoll_common::PostgresTls;
use atoll_common::backoff::Backoff;
use atoll_core::routing::WorkerRoute;
use atoll_proto::internal::agent::COORDINATOR_ROLE;
use deadpool::managed::{self, Metrics, RecycleError, RecycleResult};
use parking_lot::{Mutex, MutexGuard};
use secrecy::ExposeSecret;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::time::Instant;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::{Config, Error};

/// The bounds of the delay between connections to a misconfigured pooler.
const MIN_POOLER_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_POOLER_RETRY_DELAY: Duration = Duration::from_secs(10);
/// A probe fills a jumbo frame in each direction, so that it also fails on a link with a wrong MTU.
pub(crate) static PROBE_SQL: LazyLock<String> = LazyLock::new(|| format!("select '{}'", "x".repeat(9_000)));

/// A connection could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    /// The server or its pooler has reached a connection limit.
    #[error("no connection is free")]
    NoFreeConnection(#[source] Error),
    #[error(transparent)]
    Pooler(PoolerProblem),
    #[error("the address {0}")]
    WrongServer(WrongServer),
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error(transparent)]
    Postgres(Error),
}

/// Creates and recycles the sessions of one pool.
#[derive(Debug)]
pub(crate) struct SessionManager {
    worker: String,
    config: Config,
    tls: PostgresTls,
    /// The server that a direct connection must lead to.
    expected: ServerIdentity,
    pooler: Option<Arc<Pooler>>,
    pooler_failure: Mutex<Option<PoolerFailure>>,
    pool_cache_version: Arc<AtomicU64>,
    is_standby: AtomicBool,
}

/// The problem that the last connection to a pooler found.
#[derive(Debug)]
struct PoolerFailure {
    problem: PoolerProblem,
    retry_at: Instant,
    backoff: Backoff,
}

impl SessionManager {
    pub(super) fn new(route: &WorkerRoute, settings: &PoolSettings) -> Self {
        let address = route.connect_address();
        let mut config = Config::new();
        config
            .host(&address.host)
            .port(address.port)
            .dbname(&address.database)
            .user(COORDINATOR_ROLE)
            .password(settings.password.expose_secret())
            .ssl_mode(settings.tls.ssl_mode())
            .application_name("atoll")
            .connect_timeout(CONNECT_TIMEOUT)
            .keepalives_idle(Duration::from_secs(10))
            // With the system's 75 s, a connection that the server closed during a partition would stay pooled.
            .keepalives_interval(Duration::from_secs(1))
            .tcp_user_timeout(TCP_USER_TIMEOUT);

        let pooler = Pooler::for_route(route, settings.statement_timeout).map(Arc::new);
        // PgBouncer rejects startup options.
        if pooler.is_none() {
            config.options(startup_options(settings.statement_timeout));
        }

        Self {
            worker: route.name.clone(),
            config,
            tls: settings.tls.clone(),
            expected: ServerIdentity::direct(route),
            pooler,
            pooler_failure: Mutex::default(),
            // The version tags statements in a pooler, which remembers those of earlier pools.
            pool_cache_version: Arc::new(AtomicU64::new(rand::random())),
            is_standby: AtomicBool::new(false),
        }
    }

    /// Returns true if the server was a standby at the last connection, or at the last read through
    /// a pooler. A server's direct connections are closed whenever its role changes.
    pub(super) fn is_standby(&self) -> bool {
        self.pooler.as_ref().map_or_else(|| self.is_standby.load(Ordering::Relaxed), |pooler| pooler.is_standby())
    }

    /// Invalidates the statement cache of every session in the pool.
    pub(super) fn invalidate_statements(&self) {
        self.pool_cache_version.fetch_add(1, Ordering::Relaxed);
    }

    /// Opens and verifies a connection to a primary outside the pool, and closes it.
    pub(super) async fn probe_primary(&self) -> Result<(), ConnectError> {
        let session = managed::Manager::create(self).await?;

        session.batch_execute(&PROBE_SQL).await.map_err(|error| self.classify(error))?;

        if self.pooler.is_some() && self.is_standby() {
            return Err(ConnectError::Pooler(PoolerProblem::Standby));
        }
        Ok(())
    }

    async fn connect(&self) -> Result<WorkerSession, ConnectError> {
        let version = self.pool_cache_version.clone();
        let pooler = self.pooler.clone();
        let session = WorkerSession::connect(&self.config, version, self.tls.clone(), pooler).await;
        let session = session.map_err(|error| self.classify(error))?;

        self.verify(&session).await?;
        self.is_standby.store(session.is_standby, Ordering::Relaxed);
        Ok(session)
    }

    /// Fails if a new session leads to the wrong server, or through a misconfigured pooler.
    async fn verify(&self, session: &WorkerSession) -> Result<(), ConnectError> {
        let classify = |error| self.classify(error);

        let problem = match &self.pooler {
            Some(pooler) => pooler.verify(session).await.map_err(classify)?.map(ConnectError::Pooler),
            None => {
                let found = ServerIdentity::read(session).await.map_err(classify)?;
                found.compare(&self.expected).map(ConnectError::WrongServer)
            }
        };

        problem.map_or(Ok(()), Err)
    }

    fn classify(&self, error: Error) -> ConnectError {
        let message = error.as_db_error().map_or("", DbError::message);
        if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) || message.contains("no more connections allowed") {
            return ConnectError::NoFreeConnection(error);
        }

        match self.pooler.as_ref().and_then(|_| PoolerProblem::from_message(message)) {
            Some(problem) => ConnectError::Pooler(problem),
            None => ConnectError::Postgres(error),
        }
    }

    /// Returns the pooler's last problem until the next attempt is due.
    fn recent_pooler_problem(&self) -> Option<PoolerProblem> {
        let failure = self.pooler_failure();
        failure.as_ref().filter(|failure| Instant::now() < failure.retry_at).map(|failure| failure.problem.clone())
    }

    /// Logs a new problem, and delays the next attempt.
    fn record_pooler_problem(&self, problem: &PoolerProblem) {
        let mut last = self.pooler_failure();
        let now = Instant::now();

        let mut failure = last.take().filter(|last| last.problem == *problem).unwrap_or_else(|| {
            tracing::error!(worker = self.worker, %problem, "the worker's connection pooler is misconfigured");
            let backoff = Backoff::new(MIN_POOLER_RETRY_DELAY, MAX_POOLER_RETRY_DELAY);
            PoolerFailure { problem: problem.clone(), retry_at: now, backoff }
        });

        // Concurrent attempts count as one.
        if failure.retry_at <= now {
            failure.retry_at = now + failure.backoff.next_delay();
        }
        *last = Some(failure);
    }

    fn pooler_failure(&self) -> MutexGuard<'_, Option<PoolerFailure>> {
        self.pooler_failure.lock()
    }
}

impl managed::Manager for SessionManager {
    type Type = WorkerSession;
    type Error = ConnectError;

    async fn create(&self) -> Result<WorkerSession, ConnectError> {
        if let Some(problem) = self.recent_pooler_problem() {
            return Err(ConnectError::Pooler(problem));
        }

        // Boxed, because this large and rarely used future would enlarge that of every checkout.
        let result = Box::pin(self.connect()).await;
        match &result {
            Ok(_) => *self.pooler_failure() = None,
            Err(ConnectError::Pooler(problem)) => self.record_pooler_problem(problem),
            Err(
                ConnectError::NoFreeConnection(_)
                | ConnectError::WrongServer(_)
                | ConnectError::Timeout(_)
                | ConnectError::Postgres(_),
            ) => {}
        }

        result
    }

    async fn recycle(&self, session: &mut WorkerSession, _: &Metrics) -> RecycleResult<ConnectError> {
        if session.is_closed() { Err(RecycleError::message("the connection is closed")) } else { Ok(()) }
    }
}

/// The PostgreSQL settings that every statement of a coordinator starts from.
///
/// - Custom plans: the statement's text selects the access path, and a generic plan might pick
///   another.
/// - No parallel workers: starting them takes longer than a typical scan, and the fan-out over
///   shards already keeps a worker's CPUs busy.
/// - Warnings are sent whatever the role's settings are, because `in_doubt.rs` depends on them.
/// - Keepalives and the idle timeout release a vanished coordinator's locks, which an externally
///   configured server might hold for hours.
/// - `read committed` keeps concurrent writers of one entry from failing each other.
/// - With `row_security=off`, a statement fails if a row-level security policy would filter its
///   rows.
/// - The short `lock_timeout` reveals a blocked statement. See `lock_wait.rs`.
const SETTINGS: [&str; 7] = [
    "plan_cache_mode=force_custom_plan",
    "jit=off",
    "max_parallel_workers_per_gather=0",
    "client_min_messages=warning",
    "idle_in_transaction_session_timeout=10000",
    "row_security=off",
    "lock_timeout=100",
];

/// Returns the startup options of a direct connection.
fn startup_options(statement_timeout: Duration) -> String {
    format!(
        "-c statement_timeout={} -c {} -c tcp_keepalives_idle=30 -c tcp_keepalives_interval=10 \
         -c tcp_keepalives_count=3 -c default_transaction_isolation=read\\ committed",
        statement_timeout.as_millis(),
        SETTINGS.join(" -c ")
    )
}

/// Returns the commands that apply the settings to one transaction, for a connection to a pooler.
pub(super) fn set_local_sql(statement_timeout: Duration) -> String {
    format!(
        "set local statement_timeout={}; set local {}",
        statement_timeout.as_millis(),
        SETTINGS.join("; set local ")
    )
}
