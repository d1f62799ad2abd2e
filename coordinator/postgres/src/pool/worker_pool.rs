//! The connection pool of one worker. Both the connections and the wait queue are bounded, so a
//! hung server blocks only its own callers.

use super::connection::PooledConnection;
use super::idle::IdleEviction;
use super::lock_wait::LockedTables;
use super::manager::SessionManager;
use super::reachability::ProbeHistory;
use super::replica_latency::LatencyTracker;
use crate::pool::ShardError;
use atoll_common::PostgresTls;
use atoll_core::fairness::{WorkClass, WorkerSize, response_reserve};
use atoll_core::routing::WorkerRoute;
use atoll_fairness::{AcquireError, Permit, Scheduler};
use atoll_proto::WorkerId;
use atoll_proto::internal::agent::PostgresAddress;
use deadpool::managed::{Pool, PoolError, QueueMode};
use parking_lot::Mutex;
use secrecy::SecretString;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection is closed if sent data stays unacknowledged for this long.
pub const TCP_USER_TIMEOUT: Duration = Duration::from_secs(20);

/// The settings for a coordinator's connections to workers.
#[derive(Debug, Clone)]
pub struct PoolSettings {
    /// The password of the coordinators' PostgreSQL role.
    pub password: SecretString,
    /// The TLS mode and the trusted CAs.
    pub tls: PostgresTls,
    /// The number of connections per worker, or 0 for twice its CPU count plus one. The size is
    /// capped at this coordinator's share of the worker's connections, but is at least 2.
    pub pool_size: usize,
    /// The maximum number of requests that may wait for a connection to one worker. It also bounds
    /// each API key's queue, each locked table's queue, and the requests that wait for row locks.
    pub max_waiters: usize,
    /// The sessions' default `statement_timeout`.
    pub statement_timeout: Duration,
}

/// The connection counts of one pool, for metrics.
#[derive(Debug, Clone)]
pub struct PoolGauge {
    pub worker: String,
    pub active: usize,
    pub idle: usize,
    pub max: usize,
    /// The number of requests that are waiting for a connection.
    pub waiting: usize,
}

/// A bounded pool of connections to one worker's PostgreSQL server.
#[derive(Debug)]
pub struct WorkerPool {
    route: WorkerRoute,
    pool: Pool<SessionManager>,
    /// Has one permit per connection, which separates waiting for a free connection from connecting.
    pub(super) scheduler: Scheduler,
    pub(super) locked_tables: LockedTables,
    /// Notifies pending requests that the worker was replaced as primary or has a new address.
    pub(crate) superseded: Notify,
    pub(crate) latency: LatencyTracker,
    pub(super) probes: Mutex<ProbeHistory>,
}

impl WorkerPool {
    pub(crate) fn new(route: &WorkerRoute, settings: &PoolSettings) -> Self {
        let size = match settings.pool_size {
            0 => route.cores as usize * 2 + 1,
            size => size,
        };
        let size = size.min(route.max_connections as usize).max(2);
        let worker_size =
            WorkerSize { connections: size, cpus: route.cores as usize, max_waiters: settings.max_waiters };

        let pool = Pool::builder(SessionManager::new(route, settings))
            .max_size(size)
            // Reuse the most recently used connection, whose backend has warm caches.
            .queue_mode(QueueMode::Lifo)
            .runtime(deadpool::Runtime::Tokio1)
            .build()
            .expect("building a pool fails only if it has timeouts but no runtime");

        Self {
            route: route.clone(),
            pool,
            scheduler: Scheduler::new(&worker_size.limits()),
            locked_tables: LockedTables::new(settings.max_waiters),
            superseded: Notify::new(),
            latency: LatencyTracker::new(),
            probes: Mutex::default(),
        }
    }

    /// Returns true if the pool matches `route`, or was created from a newer catalog version.
    pub(super) fn is_valid_for(&self, route: &WorkerRoute) -> bool {
        let WorkerRoute { postgres, pooler, external_identifier, max_connections, cores, version, .. } = &self.route;
        let is_unchanged = *postgres == route.postgres
            && *pooler == route.pooler
            && *external_identifier == route.external_identifier
            && *max_connections == route.max_connections
            && *cores == route.cores;

        is_unchanged || *version > route.version
    }

    /// Returns the worker's name.
    pub fn worker(&self) -> &str {
        &self.route.name
    }

    pub fn worker_id(&self) -> WorkerId {
        self.route.worker
    }

    /// Returns true if the server was a standby at the last connection.
    pub fn is_standby(&self) -> bool {
        self.pool.manager().is_standby()
    }

    /// Closes all idle connections.
    pub fn close_idle(&self) {
        self.pool.retain(|_, _| false);
    }

    pub(super) fn evict_idle(&self) {
        let mut eviction = IdleEviction::new(self.pool.status().available);
        self.pool.retain(|_, metrics| !eviction.should_close(metrics.last_used(), metrics.age()));
    }

    pub(super) fn address(&self) -> &PostgresAddress {
        &self.route.postgres
    }

    pub(super) fn has_connected(&self) -> bool {
        self.scheduler.response_count() > 0 || self.pool.status().available > 0
    }

    pub(super) fn gauge(&self) -> PoolGauge {
        let status = self.pool.status();
        let idle = status.available;

        PoolGauge {
            worker: self.route.name.clone(),
            active: status.size.saturating_sub(idle),
            idle,
            max: status.max_size,
            waiting: self.scheduler.waiting() + self.locked_tables.waiting(),
        }
    }

    /// Checks out a connection, and opens one if none is idle.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` if the queue is full or too slow for `deadline`. Returns `Unreachable`
    /// if the server cannot be connected to in time, or has no free connection.
    pub async fn connection(&self, deadline: Instant) -> Result<PooledConnection, ShardError> {
        let permit = self.acquire(WorkClass::Connection, deadline).await?;

        // With a permit, any further delay is caused by the server.
        let (checkout, permit) = if self.pool.status().available > 0 {
            let checkout = timeout_at(deadline.min(Instant::now() + CONNECT_TIMEOUT), self.pool.get()).await;
            (checkout, permit)
        } else {
            // Connect in a separate task, so that the next request gets the connection if this one
            // times out.
            let pool = self.pool.clone();
            let connect_task =
                tokio::spawn(async move { (tokio::time::timeout(CONNECT_TIMEOUT, pool.get()).await, permit) });
            match timeout_at(deadline, connect_task).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(error)) => return Err(self.unreachable_error(error)),
                Err(elapsed) => return Err(self.unreachable_error(elapsed)),
            }
        };

        match checkout {
            Ok(Ok(object)) => {
                Ok(PooledConnection::new(object, self.route.name.clone(), self.scheduler.clone(), permit))
            }
            Ok(Err(PoolError::Backend(error))) => Err(self.unreachable_error(error)),
            Ok(Err(error)) => Err(self.unreachable_error(error)),
            Err(elapsed) => Err(self.unreachable_error(elapsed)),
        }
    }

    /// Waits for a permit of `class`. Cancel safe.
    pub(super) async fn acquire(&self, class: WorkClass, deadline: Instant) -> Result<Permit, ShardError> {
        self.scheduler.acquire(class, deadline).await.map_err(|error| match error {
            AcquireError::Overloaded => self.overloaded_error(),
            // Callers recognize a timeout by the type of its source.
            AcquireError::Unresponsive(elapsed) => self.unreachable_error(elapsed),
        })
    }

    /// Returns true if admission control accepts `statements` more statements with this deadline.
    pub fn has_capacity(&self, statements: usize, deadline: Instant) -> bool {
        self.scheduler.has_capacity(statements, deadline)
    }

    /// Returns true if the server responds but requests have been queuing for a sustained period,
    /// either for a connection or in the current API key's queue.
    pub fn is_overloaded(&self) -> bool {
        self.scheduler.is_overloaded()
    }

    /// Returns true if the server has not responded to any request recently.
    pub fn is_unresponsive(&self) -> bool {
        self.scheduler.is_unresponsive()
    }

    /// Records how long a successful search held its connection, for admission control.
    pub fn record_search(&self, service_time: Duration) {
        self.scheduler.record_search(service_time);
    }

    /// Waits for a permit to run a backup. The permits keep backups from occupying the pool.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` at the deadline.
    pub async fn backup_permit(&self, deadline: Instant) -> Result<Permit, ShardError> {
        self.acquire(WorkClass::Backup, deadline).await
    }

    /// Waits for a permit to search the index of the worker's agent.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` if the API key's queue is full or too slow. A slow queue is no error if
    /// the worker is hung, which the caller then detects itself.
    pub async fn agent_permit(&self, deadline: Instant) -> Result<Permit, ShardError> {
        self.acquire(WorkClass::AgentCall, deadline).await
    }

    /// Waits for a permit to run a large exact scan in place of a vector index. The permits keep such
    /// scans from starving other requests. Returns `None` at the deadline.
    pub async fn fallback_permit(&self, deadline: Instant) -> Option<Permit> {
        self.scheduler.acquire(WorkClass::FallbackScan, deadline).await.ok()
    }

    /// Completes when the worker is replaced as primary or its address changes.
    pub async fn superseded(&self) {
        self.superseded.notified().await;
    }

    pub(super) fn manager(&self) -> &SessionManager {
        self.pool.manager()
    }

    /// Classifies a statement's error and updates the pool's state accordingly.
    pub(crate) fn handle_error(&self, error: tokio_postgres::Error) -> ShardError {
        if error.code().is_some() {
            self.scheduler.record_response();
        }

        let error = ShardError::from_postgres(self.worker(), error);
        if matches!(error, ShardError::Stale { .. }) {
            // The other connections' prepared statements may be outdated too.
            self.pool.manager().invalidate_statements();
        }
        error
    }

    fn unreachable_error(&self, source: impl std::error::Error + Send + Sync + 'static) -> ShardError {
        ShardError::Unreachable { worker: self.route.name.clone(), source: Box::new(source) }
    }

    pub(super) fn overloaded_error(&self) -> ShardError {
        ShardError::Overloaded { worker: self.route.name.clone() }
    }
}

/// Runs `work` until it completes or the pool's server is superseded. In the latter case `work` is
/// dropped, which cancels its running statement. A hung server keeps its connections open, so `work`
/// would otherwise wait until its timeout.
///
/// # Errors
///
/// Returns the error of `work`, or `ShardError::Superseded`.
pub async fn unless_superseded<T>(
    pool: &WorkerPool,
    work: impl Future<Output = Result<T, ShardError>>,
) -> Result<T, ShardError> {
    // A `Notified` receives `notify_waiters` calls even before its first poll.
    let superseded = pool.superseded.notified();
    tokio::select! {
        biased;
        result = work => result,
        () = superseded => Err(ShardError::Superseded { worker: pool.worker().to_owned() }),
    }
}

/// Returns the time before `deadline` at which a waiting request gives up.
pub fn time_reserve(deadline: Instant) -> Duration {
    response_reserve(deadline.saturating_duration_since(Instant::now()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::registry::tests::{route_to, settings};
    use tokio::time::error::Elapsed;

    /// Requests a connection from a pool whose permits are all held.
    async fn wait_for_connection(worker_responds: bool) -> Option<ShardError> {
        let pool = WorkerPool::new(&route_to(1, 1), &settings());
        let deadline = Instant::now() + Duration::from_secs(1);
        let _first = pool.acquire(WorkClass::Connection, deadline).await;
        let _second = pool.acquire(WorkClass::Connection, deadline).await;

        let others = async {
            if worker_responds {
                pool.scheduler.record_response();
            }
        };
        let (connection, ()) = tokio::join!(biased; pool.connection(deadline), others);
        connection.err()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_queue_is_overload_only_if_the_worker_responds() {
        assert!(matches!(wait_for_connection(true).await, Some(ShardError::Overloaded { .. })));

        let error = wait_for_connection(false).await;
        assert!(matches!(error, Some(ShardError::Unreachable { source, .. }) if source.is::<Elapsed>()));
    }
}
