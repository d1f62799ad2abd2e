//! The connection pool of one worker. Both the connections and the wait queue are bounded, so a
//! hung server blocks only its own callers.

use super::admission::AdmissionController;
use super::connection::PooledConnection;
use super::idle::IdleEviction;
use super::lock_wait::LockWaits;
use super::manager::SessionManager;
use super::reachability::ProbeHistory;
use super::replica_latency::LatencyTracker;
use crate::fairness::{FairPermit, FairSemaphore, KeyTurn, TurnError, TurnKind, WorkerShares};
use crate::postgres::pool::ShardError;
use atoll_common::PostgresTls;
use atoll_core::routing::WorkerRoute;
use atoll_proto::WorkerId;
use atoll_proto::internal::agent::PostgresAddress;
use deadpool::managed::{Pool, PoolError, QueueMode};
use parking_lot::Mutex;
use secrecy::SecretString;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A queued request must have `1 / TIME_RESERVE_DIVISOR` of its time left when it gets a permit.
const TIME_RESERVE_DIVISOR: u32 = 10;
/// The upper bound on that reserve of time, for requests with long deadlines.
const MAX_TIME_RESERVE: Duration = Duration::from_millis(200);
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
    /// One permit per connection. This separates waiting for a free connection from connecting.
    connection_permits: Arc<Semaphore>,
    /// The API keys' turns at this worker, and the permits for exports.
    shares: WorkerShares,
    /// Permits for large exact scans that run because a vector index is unavailable.
    fallback_permits: FairSemaphore,
    pub(super) lock_waits: LockWaits,
    waiting: AtomicUsize,
    pub(super) max_waiters: usize,
    size: usize,
    admission: Arc<AdmissionController>,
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
            connection_permits: Arc::new(Semaphore::new(size)),
            shares: WorkerShares::new(size, settings.max_waiters),
            fallback_permits: FairSemaphore::new((route.cores as usize / 2).clamp(1, size / 2)),
            lock_waits: LockWaits::new(size, settings.max_waiters),
            waiting: AtomicUsize::new(0),
            max_waiters: settings.max_waiters,
            size,
            admission: Arc::new(AdmissionController::new()),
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

    /// Returns the number of requests that hold or are waiting for a connection.
    pub(super) fn in_flight(&self) -> usize {
        self.size.saturating_sub(self.connection_permits.available_permits()) + self.waiting.load(Ordering::Relaxed)
    }

    pub(super) fn address(&self) -> &PostgresAddress {
        &self.route.postgres
    }

    pub(super) fn has_connected(&self) -> bool {
        self.admission.response_count() > 0 || self.pool.status().available > 0
    }

    /// Returns true if requests wait for a connection, or in the current API key's queue.
    pub(super) fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0 || self.shares.own_backlog().is_some()
    }

    /// Returns true if one more statement could finish within `timeout`.
    pub(super) fn has_capacity_for_one(&self, timeout: Duration) -> bool {
        // Admission control periodically admits one search as a probe, to refresh its estimate.
        // `has_capacity` would use up a due probe, although this request may not be a search.
        !self.has_waiters() || self.admission.is_probe_due() || self.has_capacity(1, Instant::now() + timeout)
    }

    /// Returns the number of requests to which the server has responded.
    pub(super) fn response_count(&self) -> u64 {
        self.admission.response_count()
    }

    pub(super) fn gauge(&self) -> PoolGauge {
        let status = self.pool.status();
        let idle = status.available;

        PoolGauge {
            worker: self.route.name.clone(),
            active: status.size.saturating_sub(idle),
            idle,
            max: status.max_size,
            waiting: self.waiting.load(Ordering::Relaxed) + self.shares.total_waiting() + self.lock_waits.waiting(),
        }
    }

    /// Checks out a connection, and opens one if none is idle.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` if the queue is full or too slow for `deadline`. Returns `Unreachable`
    /// if the server cannot be connected to in time, or has no free connection.
    pub async fn connection(&self, deadline: Instant) -> Result<PooledConnection, ShardError> {
        let permit = self.acquire_permit(deadline).await?;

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
                Ok(PooledConnection::new(object, self.route.name.clone(), self.admission.clone(), permit))
            }
            Ok(Err(PoolError::Backend(error))) => Err(self.unreachable_error(error)),
            Ok(Err(error)) => Err(self.unreachable_error(error)),
            Err(elapsed) => Err(self.unreachable_error(elapsed)),
        }
    }

    /// Waits for a connection permit.
    ///
    /// A request that gets its permit just before the deadline is rejected, if the server responded
    /// to other requests during the wait. Its statement would be cancelled, which leaves a write's
    /// outcome unknown and closes a connection that the queued requests need.
    async fn acquire_permit(&self, deadline: Instant) -> Result<OwnedSemaphorePermit, ShardError> {
        if let Ok(permit) = self.connection_permits.clone().try_acquire_owned() {
            self.admission.record_idle();
            return Ok(permit);
        }

        let _slot = self.enqueue()?;
        let responses_before = self.admission.response_count();
        let reserve = time_reserve(deadline);
        let permit = timeout_at(deadline, self.connection_permits.clone().acquire_owned()).await;

        let is_late = permit.is_err() || Instant::now() + reserve > deadline;
        if is_late && self.admission.response_count() != responses_before {
            return Err(ShardError::Overloaded { worker: self.route.name.clone() });
        }

        match permit {
            Ok(permit) => Ok(permit.expect("the semaphore is never closed")),
            // No request got a response during the wait, so the server is hung or unreachable.
            Err(elapsed) => Err(self.unreachable_error(elapsed)),
        }
    }

    /// Returns true if admission control accepts `statements` more statements with this deadline.
    pub fn has_capacity(&self, statements: usize, deadline: Instant) -> bool {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let waiting = self.waiting.load(Ordering::Relaxed);
        self.admission.has_capacity(statements, waiting, self.size, remaining, self.shares.own_backlog())
    }

    /// Returns true if the server responds but requests have been queuing for a sustained period,
    /// either for a connection or in the current API key's queue.
    pub fn is_overloaded(&self) -> bool {
        self.admission.is_overloaded(self.waiting.load(Ordering::Relaxed), self.shares.own_backlog())
    }

    /// Returns true if the server has not responded to any request recently.
    pub fn is_unresponsive(&self) -> bool {
        self.admission.is_unresponsive()
    }

    /// Records how long a successful search held its connection, for admission control.
    pub fn record_search(&self, service_time: Duration) {
        self.admission.record_service_time(service_time);
    }

    /// Waits for a permit to run an export. Exports may use a third of the connections, so that a
    /// few slow clients cannot occupy the pool. A backup may use one more.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` at the deadline.
    pub async fn export_permit(&self, deadline: Instant) -> Result<FairPermit, ShardError> {
        let permit = timeout_at(deadline, self.shares.export_permit()).await;
        permit.map_err(|_| ShardError::Overloaded { worker: self.route.name.clone() })
    }

    /// Waits for the API key's turn at this worker.
    ///
    /// # Errors
    ///
    /// Returns `Overloaded` if the key's queue is full or too slow. A slow queue is no error if the
    /// worker is hung, which the caller then detects itself.
    pub async fn turn(&self, kind: TurnKind, deadline: Instant) -> Result<Option<KeyTurn>, ShardError> {
        match self.shares.turn(kind, deadline).await {
            Ok(turn) => Ok(turn),
            Err(TurnError::TimedOut) if self.is_unresponsive() => Ok(None),
            Err(TurnError::TimedOut | TurnError::QueueFull) => {
                Err(ShardError::Overloaded { worker: self.route.name.clone() })
            }
        }
    }

    /// Waits for a permit to run a large exact scan in place of a vector index. Such scans may use
    /// at most half of the worker's CPUs and half of the pool, so that they cannot starve other
    /// requests. At least one may run. Returns `None` at the deadline.
    pub async fn fallback_permit(&self, deadline: Instant) -> Option<FairPermit> {
        timeout_at(deadline, self.fallback_permits.acquire()).await.ok()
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
            self.admission.record_response();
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

    fn enqueue(&self) -> Result<QueueSlot<'_>, ShardError> {
        let slot = QueueSlot(&self.waiting);
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= self.max_waiters {
            return Err(ShardError::Overloaded { worker: self.route.name.clone() });
        }
        Ok(slot)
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
pub(crate) fn time_reserve(deadline: Instant) -> Duration {
    (deadline.saturating_duration_since(Instant::now()) / TIME_RESERVE_DIVISOR).min(MAX_TIME_RESERVE)
}

/// A slot in a pool's wait queue, released on drop.
struct QueueSlot<'a>(&'a AtomicUsize);

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::pool::registry::tests::{route_to, settings};

    /// Requests a permit with a timeout of `timeout_ms` from a pool whose permits are all held for
    /// `release_after_ms`.
    async fn wait_for_permit(timeout_ms: u64, release_after_ms: u64, worker_responds: bool) -> Result<(), ShardError> {
        let pool = WorkerPool::new(&route_to(1, 1), &settings());
        let all_permits = pool.connection_permits.clone().try_acquire_many_owned(2).expect("all permits are free");
        let others = async {
            if worker_responds {
                pool.admission.record_response();
            }
            tokio::time::sleep(Duration::from_millis(release_after_ms)).await;
            drop(all_permits);
        };
        let (permit, ()) =
            tokio::join!(biased; pool.acquire_permit(Instant::now() + Duration::from_millis(timeout_ms)), others);
        permit.map(drop)
    }

    #[tokio::test(start_paused = true)]
    async fn permit_granted_near_the_deadline_is_rejected() {
        assert!(matches!(wait_for_permit(1_000, 890, true).await, Ok(())));
        assert!(matches!(wait_for_permit(1_000, 910, true).await, Err(ShardError::Overloaded { .. })));
        assert!(matches!(wait_for_permit(1_000, 1_010, true).await, Err(ShardError::Overloaded { .. })));
        assert!(matches!(wait_for_permit(15_000, 14_790, true).await, Ok(())), "the time reserve is capped");
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_worker_is_not_reported_as_overloaded() {
        assert!(matches!(wait_for_permit(1_000, 910, false).await, Ok(())));
        assert!(matches!(wait_for_permit(1_000, 1_010, false).await, Err(ShardError::Unreachable { .. })));
    }
}
