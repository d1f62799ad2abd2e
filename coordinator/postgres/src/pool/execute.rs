//! Runs a request's statements on a connection of a [`WorkerPool`], and repeats them after a lock
//! timeout.

use super::lock_wait::{self, AttemptMode, TableAccess, TableQueue, probe_sql};
use super::session::WorkerSession;
use super::worker_pool::time_reserve;
use crate::pool::{PooledConnection, ShardError, WorkerPool};
use atoll_core::fairness::WorkClass;
use atoll_fairness::Permit;
use std::future::poll_fn;
use std::mem;
use std::pin::{Pin, pin};
use std::task::Poll;
use tokio::sync::futures::Notified;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

/// A connection, with the API key's permit to run a statement on it.
pub struct Checkout {
    connection: PooledConnection,
    statement_permit: Option<Permit>,
}

/// The result of running a request's statements once.
enum Attempt<T> {
    Done(T),
    /// A lock blocks the request, and nothing was written. Holds the locked table's queue, or `None`
    /// for another kind of lock.
    Blocked(Option<TableQueue>),
}

/// The cause reported when a server is superseded while a request waits to be sent.
#[derive(Debug, thiserror::Error)]
#[error("the server was replaced as primary")]
struct PrimaryReplacedError;

impl WorkerPool {
    /// Checks out a connection and runs `work` on it until the deadline. Any failure closes the
    /// connection, which rolls back an open transaction. A lock wait fails after 100 ms, so
    /// statements on a collection's tables should use `run_on`.
    ///
    /// Dropping the future cancels the running statement and leaves a write's outcome unknown.
    ///
    /// # Errors
    ///
    /// Fails if no connection is available, `work` fails, the deadline passes or the server is
    /// superseded. Returns `InDoubt` if a commit may not be durable, whatever `work` returned.
    pub async fn run<T>(
        &self,
        deadline: Instant,
        work: impl AsyncFnOnce(&WorkerSession) -> Result<T, Error>,
    ) -> Result<T, ShardError> {
        let superseded = pin!(self.superseded.notified());
        let access = TableAccess::default();

        match self.attempt(None, &access, &AttemptMode::default(), deadline, superseded, work).await? {
            Attempt::Done(value) => Ok(value),
            Attempt::Blocked(_) => Err(self.lock_wait_error()),
        }
    }

    /// Waits for the API key's share and for a connection, as the other methods do first. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if no connection is available, or the server is superseded.
    pub async fn checkout(&self, deadline: Instant) -> Result<Box<Checkout>, ShardError> {
        let superseded = pin!(self.superseded.notified());

        // The box keeps the futures that pass the checkout on small.
        self.checkout_for(&AttemptMode::default(), deadline, superseded).await.map(Box::new)
    }

    /// Like [`Self::run`], but uses `checkout`. Fails at once if a table in `access` is known to be locked.
    pub(crate) async fn run_once<T>(
        &self,
        checkout: Box<Checkout>,
        access: TableAccess,
        deadline: Instant,
        work: impl AsyncFnOnce(&WorkerSession) -> Result<T, Error>,
    ) -> Result<T, ShardError> {
        let superseded = pin!(self.superseded.notified());

        match self.attempt(Some(checkout), &access, &AttemptMode::default(), deadline, superseded, work).await? {
            Attempt::Done(value) => Ok(value),
            Attempt::Blocked(_) => Err(self.lock_wait_error()),
        }
    }

    /// Like [`Self::run`], but waits for locks until shortly before the deadline, mostly without a
    /// connection. `work` is rolled back and repeated after a lock timeout, so it must commit at
    /// most once, at its end.
    pub(crate) async fn run_on<T>(
        &self,
        access: TableAccess,
        deadline: Instant,
        work: impl AsyncFnOnce(&WorkerSession) -> Result<T, Error> + Clone,
    ) -> Result<T, ShardError> {
        self.run_from(None, access, deadline, work).await
    }

    /// Like [`Self::run_on`], but the first attempt uses `checkout` if there is one.
    pub(crate) async fn run_from<T>(
        &self,
        mut checkout: Option<Box<Checkout>>,
        access: TableAccess,
        deadline: Instant,
        work: impl AsyncFnOnce(&WorkerSession) -> Result<T, Error> + Clone,
    ) -> Result<T, ShardError> {
        // A `Notified` receives `notify_waiters` calls even before its first poll.
        let mut superseded = pin!(self.superseded.notified());
        let mut mode = AttemptMode::default();
        let mut poll_delays = None;
        let mut row_wait_permit = None;

        // Give up early enough that PostgreSQL's error arrives, which keeps the connection usable.
        let until = deadline - time_reserve(deadline);

        loop {
            let sql = mode.locked_table().map(|table| probe_sql(table, access.is_write, deadline));
            let queue = if let Some(sql) = sql {
                let probe = self.probe(&access, mem::take(&mut mode), sql, deadline, superseded.as_mut());
                match Box::pin(probe).await? {
                    Attempt::Done(()) => continue,
                    Attempt::Blocked(queue) => queue,
                }
            } else {
                let attempt =
                    self.attempt(checkout.take(), &access, &mode, deadline, superseded.as_mut(), work.clone());
                match attempt.await? {
                    Attempt::Done(value) => return Ok(value),
                    Attempt::Blocked(queue) => queue,
                }
            };

            drop(mode);
            if Instant::now() >= until {
                return Err(self.lock_wait_error());
            }

            match &queue {
                Some(queue) if self.locked_tables.is_overfull(queue) => return Err(self.overloaded_error()),
                None if row_wait_permit.is_none() => {
                    row_wait_permit = Some(Box::pin(self.acquire(WorkClass::RowWait, until)).await?);
                }
                Some(_) | None => {}
            }

            let poll_delay = poll_delays.get_or_insert_with(lock_wait::poll_delays).next_delay();
            let retry =
                Box::pin(timeout_at(until, AttemptMode::wait_for_retry(&self.scheduler, queue, poll_delay, until)));
            mode = tokio::select! {
                biased;
                () = &mut superseded => return Err(self.primary_replaced_error()),
                mode = retry => mode.map_err(|_| self.lock_wait_error())?,
            };
        }
    }

    /// Runs the probe `sql` for the first request in a table's queue, and releases the queue if the
    /// lock is gone.
    async fn probe(
        &self,
        access: &TableAccess,
        mode: AttemptMode,
        sql: String,
        deadline: Instant,
        superseded: Pin<&mut Notified<'_>>,
    ) -> Result<Attempt<()>, ShardError> {
        let probe = async move |session: &WorkerSession| session.batch_execute(&session.opening_sql(&sql)).await;
        let result = self.attempt(None, access, &mode, deadline, superseded, probe).await;

        // A move's cutover ends its lock by renaming the table.
        if matches!(result, Ok(Attempt::Done(())) | Err(ShardError::Stale { .. })) {
            self.locked_tables.release_queue(access, mode);
        }
        result
    }

    async fn checkout_for(
        &self,
        mode: &AttemptMode,
        deadline: Instant,
        superseded: Pin<&mut Notified<'_>>,
    ) -> Result<Checkout, ShardError> {
        let checkout = async {
            let mut statement_permit = None;
            if mode.needs_statement_permit() {
                statement_permit = Some(self.acquire(WorkClass::Statement, deadline).await?);
            }

            self.connection(deadline).await.map(|connection| Checkout { connection, statement_permit })
        };

        tokio::select! {
            biased;
            checkout = checkout => checkout,
            () = superseded => Err(self.primary_replaced_error()),
        }
    }

    /// Runs `work` once, on `checkout` or else on the next free connection.
    async fn attempt<T>(
        &self,
        checkout: Option<Box<Checkout>>,
        access: &TableAccess,
        mode: &AttemptMode,
        deadline: Instant,
        mut superseded: Pin<&mut Notified<'_>>,
        work: impl AsyncFnOnce(&WorkerSession) -> Result<T, Error>,
    ) -> Result<Attempt<T>, ShardError> {
        let Checkout { statement_permit: _statement_permit, mut connection } = match checkout {
            Some(checkout) => *checkout,
            None => self.checkout_for(mode, deadline, superseded.as_mut()).await?,
        };

        // This follows the checkout, because a lock may be discovered during the wait for it.
        if mode.lock_timeout_ms.is_none()
            && let Some(queue) = self.locked_tables.find_queue(access)
        {
            return Ok(Attempt::Blocked(Some(queue)));
        }

        let session = connection.start();
        let statements = async {
            if let Some(timeout_ms) = mode.lock_timeout_ms {
                session.override_lock_timeout(timeout_ms).await?;
            }
            let error = match work(session).await {
                Ok(value) => return Ok(Attempt::Done(value)),
                Err(error) => error,
            };

            if error.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) || access.tables.is_empty() {
                return Err(error);
            }

            session.roll_back().await?;
            Box::pin(self.locked_tables.diagnose(session, access)).await.map(Attempt::Blocked)
        };

        // Only `statements` sets the error, and is polled just before, so this future needs no waker.
        let memory_error = poll_fn(|_| session.memory_error.get().copied().map_or(Poll::Pending, Poll::Ready));
        let result = tokio::select! {
            biased;
            result = timeout_at(deadline, statements) => result,
            error = memory_error => return Err(ShardError::Memory(error)),
            // Dropping the connection cancels the running statement.
            () = superseded => return Err(ShardError::Superseded { worker: self.worker().to_owned() }),
        };

        let in_doubt = session.is_in_doubt();
        match result {
            Ok(_) if in_doubt => {
                connection.discard();
                Err(ShardError::InDoubt { worker: self.worker().to_owned() })
            }
            Ok(Ok(attempt)) => {
                session.end_request();
                connection.finish();
                Ok(attempt)
            }
            Ok(Err(error)) => {
                connection.discard();
                Err(self.handle_error(error))
            }
            // Dropping the connection cancels the running statement.
            Err(_) => Err(ShardError::DeadlineExceeded { worker: self.worker().to_owned() }),
        }
    }

    fn lock_wait_error(&self) -> ShardError {
        ShardError::StatementTimeout { worker: self.worker().to_owned() }
    }

    fn primary_replaced_error(&self) -> ShardError {
        ShardError::Unreachable { worker: self.worker().to_owned(), source: Box::new(PrimaryReplacedError) }
    }
}
