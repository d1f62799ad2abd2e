//! Connections to workers: one pool a server, bounded in connections and in those who wait, so that a server that hangs holds
//! up nobody but its own callers.

use super::ShardError;
use super::connection::Connection;
use super::member_load::MemberLoad;
use super::pace::Pace;
use super::session::{Session, Sessions};
use super::spare::Spare;
use atoll_core::routing::WorkerRoute;
use atoll_proto::WorkerId;
use atoll_proto::agent::{COORDINATOR_ROLE, PostgresAddress};
use atoll_trust::PostgresTls;
use deadpool::managed::{Pool, PoolError, QueueMode};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Longest that connecting may take.
const CONNECT_TIME: Duration = Duration::from_secs(2);
/// Part of a request's time that has to be left when its turn comes: one in so many.
const RESERVE_PART: u32 = 10;
/// So much is always enough.
const RESERVE_MAX: Duration = Duration::from_millis(200);
/// A connection is given up when the server has not taken what was sent for so long.
pub const UNSENT_TIME: Duration = Duration::from_secs(20);

/// How coordinators connect to workers.
#[derive(Clone)]
pub struct WorkersSettings {
    /// Password of the coordinators' role.
    pub password: String,
    /// Whether connections are encrypted, and whom to trust.
    pub tls: PostgresTls,
    /// Connections to each worker; 0 for twice its cores and one more. Never more than the coordinator's share of what the
    /// worker takes.
    pub pool_size: usize,
    /// Most requests that wait for a connection to a worker.
    pub queue: usize,
    /// Longest a statement may ever run, whatever a request says.
    pub statement_timeout: Duration,
}

impl std::fmt::Debug for WorkersSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WorkersSettings").field("pool_size", &self.pool_size).finish_non_exhaustive()
    }
}

/// Connections to one worker, counted.
#[derive(Debug, Clone)]
pub struct PoolGauge {
    /// The worker.
    pub worker: String,
    /// In use.
    pub active: usize,
    /// Open and unused.
    pub idle: usize,
    /// Most there may be.
    pub max: usize,
    /// Requests that wait for one.
    pub waiting: usize,
}

/// Connections to one worker.
#[derive(Debug)]
pub struct WorkerPool {
    route: WorkerRoute,
    pool: Pool<Sessions>,
    /// A place for each connection: waiting for one and connecting are told apart by it.
    places: Arc<Semaphore>,
    /// Places of exports, which hold a connection for as long as their client likes.
    exports: Arc<Semaphore>,
    waiting: AtomicUsize,
    queue: usize,
    size: usize,
    pace: Arc<Pace>,
    /// Tells all who wait for the worker that another has taken its place.
    pub(super) superseded: Notify,
    pub(super) member_load: MemberLoad,
}

impl WorkerPool {
    pub(super) fn new(route: &WorkerRoute, settings: &WorkersSettings) -> Self {
        let mut config = tokio_postgres::Config::new();
        config
            .host(&route.postgres.host)
            .port(route.postgres.port)
            .dbname(&route.postgres.database)
            .user(COORDINATOR_ROLE)
            .password(&settings.password)
            .ssl_mode(settings.tls.ssl_mode())
            .application_name("atoll")
            .connect_timeout(CONNECT_TIME)
            .keepalives_idle(Duration::from_secs(10))
            .tcp_user_timeout(UNSENT_TIME)
            .options(session_options(settings.statement_timeout));
        let size = match settings.pool_size {
            0 => route.cores as usize * 2 + 1,
            size => size,
        };
        let size = size.min(route.connections as usize).max(2);
        let pool = Pool::builder(Sessions::new(config, settings.tls.clone()))
            .max_size(size)
            // The connection used last comes first: its backend has its caches warm.
            .queue_mode(QueueMode::Lifo)
            .runtime(deadpool::Runtime::Tokio1)
            .build()
            .expect("only timeouts without a runtime make a pool fail to build");
        Self {
            route: route.clone(),
            pool,
            places: Arc::new(Semaphore::new(size)),
            exports: Arc::new(Semaphore::new(size.div_ceil(3))),
            waiting: AtomicUsize::new(0),
            queue: settings.queue,
            size,
            pace: Arc::new(Pace::new()),
            superseded: Notify::new(),
            member_load: MemberLoad::new(),
        }
    }

    /// Whether it is as it would be made for this route, or was made for a later one.
    pub(super) fn fits(&self, route: &WorkerRoute) -> bool {
        let WorkerRoute { postgres, connections, cores, version, .. } = &self.route;
        let is_alike = *postgres == route.postgres && *connections == route.connections && *cores == route.cores;
        is_alike || *version > route.version
    }

    /// The worker's name.
    pub fn worker(&self) -> &str {
        &self.route.name
    }

    /// Its id.
    pub fn worker_id(&self) -> WorkerId {
        self.route.worker
    }

    /// Whether its server is a standby, as it said last.
    pub fn is_standby(&self) -> bool {
        self.pool.manager().is_standby()
    }

    /// Gives up the connections that nobody uses.
    pub fn forget_idle(&self) {
        self.pool.retain(|_, _| false);
    }

    pub(super) fn give_back(&self) {
        let mut spare = Spare::of(self.pool.status().available);
        self.pool.retain(|_, known| !spare.goes(known.last_used(), known.age()));
    }

    /// Requests that hold a connection, or wait for one.
    pub(super) fn under_way(&self) -> usize {
        self.size.saturating_sub(self.places.available_permits()) + self.waiting.load(Ordering::Relaxed)
    }

    pub(super) fn address(&self) -> &PostgresAddress {
        &self.route.postgres
    }

    pub(super) fn has_connected(&self) -> bool {
        self.pace.answers() > 0 || self.pool.status().available > 0
    }

    pub(super) fn has_waiters(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Whether it would come in time to one statement more, of a request that has so long and needs no other.
    pub(super) fn has_room_for_one(&self, time: Duration) -> bool {
        // Looked at before the room, so that the try is left to a search: this may be something else.
        !self.has_waiters() || self.pace.is_to_try() || self.has_room(1, Instant::now() + time, 1)
    }

    pub(super) fn is_full(&self) -> bool {
        self.places.available_permits() == 0
    }

    pub(super) fn gauge(&self) -> PoolGauge {
        let status = self.pool.status();
        let idle = status.available;
        PoolGauge {
            worker: self.route.name.clone(),
            active: status.size.saturating_sub(idle),
            idle,
            max: status.max_size,
            waiting: self.waiting.load(Ordering::Relaxed),
        }
    }

    /// Lends a connection, or says why not, before the deadline.
    pub async fn connection(&self, deadline: Instant) -> Result<Connection, ShardError> {
        let place = self.place(deadline).await?;
        let worker = || self.route.name.clone();
        // With a place there is nothing to wait for but the server.
        let (got, place) = if self.pool.status().available > 0 {
            (timeout_at(deadline.min(Instant::now() + CONNECT_TIME), self.pool.get()).await, place)
        } else {
            // Made by a task of its own: if nobody waits for it any more, the next one has it.
            let pool = self.pool.clone();
            let making = tokio::spawn(async move { (tokio::time::timeout(CONNECT_TIME, pool.get()).await, place) });
            match timeout_at(deadline, making).await {
                Ok(Ok(made)) => made,
                Ok(Err(error)) => return Err(ShardError::Unreachable { worker: worker(), source: Box::new(error) }),
                Err(elapsed) => return Err(ShardError::Unreachable { worker: worker(), source: Box::new(elapsed) }),
            }
        };
        let object = match got {
            Ok(Ok(object)) => object,
            Ok(Err(PoolError::Backend(error))) => return Err(ShardError::of_connecting(self.worker(), error)),
            Ok(Err(error)) => return Err(ShardError::Unreachable { worker: worker(), source: Box::new(error) }),
            Err(elapsed) => return Err(ShardError::Unreachable { worker: worker(), source: Box::new(elapsed) }),
        };
        Ok(Connection::new(object, worker(), self.pace.clone(), place))
    }

    /// Waits for a place among those that have a connection.
    ///
    /// Whose turn comes at the very end of its time is refused. Its statement would be cut off: of a write nobody would know what
    /// became, and the connection would be lost to all who wait behind it.
    async fn place(&self, deadline: Instant) -> Result<OwnedSemaphorePermit, ShardError> {
        if let Ok(place) = self.places.clone().try_acquire_owned() {
            self.pace.was_idle();
            return Ok(place);
        }
        let _queued = self.queue_up()?;
        let before = self.pace.answers();
        let reserve = (deadline.saturating_duration_since(Instant::now()) / RESERVE_PART).min(RESERVE_MAX);
        let place = timeout_at(deadline, self.places.clone().acquire_owned()).await;
        let is_late = place.is_err() || Instant::now() + reserve > deadline;
        if is_late && self.pace.answers() != before {
            return Err(ShardError::Overloaded { worker: self.route.name.clone() });
        }
        match place {
            Ok(place) => Ok(place.expect("nobody closes the places")),
            // Nobody before us got an answer either: the server hangs, or can't be connected to.
            Err(elapsed) => Err(ShardError::Unreachable { worker: self.route.name.clone(), source: Box::new(elapsed) }),
        }
    }

    /// Whether so many statements more would be begun in time for their answers, by a search that asks in so many rounds.
    pub fn has_room(&self, statements: usize, deadline: Instant, rounds: u32) -> bool {
        let left = deadline.saturating_duration_since(Instant::now());
        self.pace.has_room(statements, self.waiting.load(Ordering::Relaxed), self.size, left, rounds)
    }

    /// Whether more is asked of its server than it does: for a while all connections have been taken, and requests have waited for one.
    pub fn is_overrun(&self) -> bool {
        self.pace.is_overrun(self.waiting.load(Ordering::Relaxed))
    }

    /// Whether its server has answered nobody for a while.
    pub fn hangs(&self) -> bool {
        self.pace.is_silent()
    }

    /// A search was answered, and held its connection for so long.
    pub(super) fn note_search(&self, held: Duration) {
        self.pace.held(held);
    }

    /// Waits for a place among the exports. They are bounded well below the connections: a few slow clients must not hold all.
    pub async fn export_place(&self, deadline: Instant) -> Result<OwnedSemaphorePermit, ShardError> {
        match timeout_at(deadline, self.exports.clone().acquire_owned()).await {
            Ok(place) => Ok(place.expect("nobody closes the places")),
            Err(_) => Err(ShardError::Overloaded { worker: self.route.name.clone() }),
        }
    }

    /// Runs statements on a connection until the deadline. On any failure the connection is thrown away, so a transaction
    /// left open in it is rolled back. A commit that the server no longer waits for is a failure, whatever its answer says.
    pub async fn run<T>(
        &self,
        deadline: Instant,
        work: impl AsyncFnOnce(&Session) -> Result<T, tokio_postgres::Error>,
    ) -> Result<T, ShardError> {
        // Told also when this is not polled yet.
        let mut superseded = pin!(self.superseded.notified());
        let mut connection = tokio::select! {
            biased;
            connection = self.connection(deadline) => connection?,
            () = &mut superseded => {
                let (worker, source) = (self.route.name.clone(), Box::new(Replaced));
                return Err(ShardError::Unreachable { worker, source });
            }
        };
        let session = connection.start();
        let done = tokio::select! {
            biased;
            done = timeout_at(deadline, work(session)) => done,
            // The guard cancels what is under way.
            () = superseded => return Err(ShardError::Superseded { worker: self.route.name.clone() }),
        };
        let in_doubt = session.is_in_doubt();
        match done {
            Ok(_) if in_doubt => {
                connection.discard();
                Err(ShardError::InDoubt { worker: self.route.name.clone() })
            }
            Ok(Ok(value)) => {
                connection.finish();
                Ok(value)
            }
            Ok(Err(error)) => {
                connection.discard();
                Err(self.failed(error))
            }
            // The guard cancels what is under way.
            Err(_) => Err(ShardError::Deadline { worker: self.route.name.clone() }),
        }
    }

    /// What a failed statement means, for its caller and for the pool.
    pub(super) fn failed(&self, error: tokio_postgres::Error) -> ShardError {
        if error.code().is_some() {
            self.pace.answered();
        }
        let error = ShardError::of(self.worker(), error);
        if matches!(error, ShardError::Stale { .. }) {
            // What other connections have prepared may be as outdated.
            self.pool.manager().forget_statements();
        }
        error
    }

    fn queue_up(&self) -> Result<Queued<'_>, ShardError> {
        let place = Queued(&self.waiting);
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= self.queue {
            return Err(ShardError::Overloaded { worker: self.route.name.clone() });
        }
        Ok(place)
    }
}

/// Why nobody waits for a connection any longer.
#[derive(Debug, thiserror::Error)]
#[error("another server took its place as primary")]
struct Replaced;

/// What every session is opened with. The coordinator chooses the path of a statement, by its text: a cached generic plan must not
/// choose another. Nor does a statement start processes: that takes some milliseconds, more than a usual scan, and the fan-out keeps
/// the cores of a worker busy by itself. Warnings have to come, whatever the role's own settings say: see `doubt.rs`. Where the server's
/// settings are not ours, the locks of a coordinator that vanished would stay for hours, and writers of one entry might fail each other.
///
/// With `row_security=off`, a statement fails if a row-level security policy would filter its rows.
pub(super) fn session_options(statement_timeout: Duration) -> String {
    format!(
        "-c statement_timeout={} -c plan_cache_mode=force_custom_plan -c jit=off -c max_parallel_workers_per_gather=0 \
         -c client_min_messages=warning -c idle_in_transaction_session_timeout=10s -c tcp_keepalives_idle=30 \
         -c tcp_keepalives_interval=10 -c tcp_keepalives_count=3 -c default_transaction_isolation=read\\ committed \
         -c row_security=off",
        statement_timeout.as_millis()
    )
}

/// A place in the queue of a pool, given back when dropped.
struct Queued<'a>(&'a AtomicUsize);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workers::pools::tests::{route_to, settings};

    /// What becomes of a request that has `time_ms`, where those before it end after `turn_ms`, answered or not.
    async fn turn(time_ms: u64, turn_ms: u64, answered: bool) -> Result<(), ShardError> {
        let pool = WorkerPool::new(&route_to(1, 1), &settings());
        let taken = pool.places.clone().try_acquire_many_owned(2).expect("nobody else asks");
        let others = async {
            if answered {
                pool.pace.answered();
            }
            tokio::time::sleep(Duration::from_millis(turn_ms)).await;
            drop(taken);
        };
        let (place, ()) = tokio::join!(biased; pool.place(Instant::now() + Duration::from_millis(time_ms)), others);
        place.map(drop)
    }

    #[tokio::test(start_paused = true)]
    async fn whose_turn_comes_at_the_end_of_its_time_sends_nothing() {
        assert!(matches!(turn(1_000, 890, true).await, Ok(())));
        assert!(matches!(turn(1_000, 910, true).await, Err(ShardError::Overloaded { .. })));
        assert!(matches!(turn(1_000, 1_010, true).await, Err(ShardError::Overloaded { .. })));
        assert!(matches!(turn(15_000, 14_790, true).await, Ok(())), "who has long needs no more");
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_that_answers_nobody_is_not_called_busy() {
        assert!(matches!(turn(1_000, 910, false).await, Ok(())));
        assert!(matches!(turn(1_000, 1_010, false).await, Err(ShardError::Unreachable { .. })));
    }
}
