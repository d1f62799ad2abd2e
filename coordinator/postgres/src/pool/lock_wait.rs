//! Keeps requests that wait for a lock from occupying a worker's pool.
//!
//! A request first runs with a short `lock_timeout`. If that expires, its transaction is rolled back
//! and it waits for its next attempt:
//!
//! - If a table or one of its indexes is locked, the request joins that table's queue, and so does
//!   every later request for the table. Only the first request in a queue uses a connection, on
//!   which it probes for the lock. Once the probe passes, all run normally. Reads and writes have
//!   separate queues, because some locks block only writes.
//! - A request needs a permit of the worker's scheduler to wait in PostgreSQL, also for a row lock.
//!   Without a permit, the request only tests from time to time whether the lock is gone.

use super::pipeline::statement_timeout_sql;
use super::session::WorkerSession;
use atoll_common::backoff::Backoff;
use atoll_core::fairness::WorkClass;
use atoll_fairness::{Permit, Scheduler};
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tokio_postgres::Error;
use tokio_postgres::types::Type;

/// The bounds of the delay between the attempts of a request that has no permit.
const MIN_POLL_DELAY: Duration = Duration::from_millis(200);
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);

/// Selects one of the tables `$1` that is locked against reads or, if `$2` is true, against writes.
/// A lock request that is still waiting blocks later statements too.
const LOCKED_TABLE_QUERY: &str = "with locked as materialized (\
    select coalesce(i.indrelid, l.relation) as relation from pg_locks l left join pg_index i on i.indexrelid = l.relation \
    where l.locktype = 'relation' and l.database = (select oid from pg_database where datname = current_database()) \
    and (l.mode = 'AccessExclusiveLock' or $2 and l.mode in ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock'))) \
    select name from unnest($1) as name where to_regclass(name)::oid in (select relation from locked) limit 1";

/// The tables that a request reads or writes.
#[derive(Debug, Default)]
pub(crate) struct TableAccess {
    /// Quoted and qualified names.
    pub(crate) tables: Vec<String>,
    pub(crate) is_write: bool,
}

/// The queue of a locked table, as a fair mutex. It holds the table's name until the lock is gone.
type QueueState = tokio::sync::Mutex<Option<String>>;
pub(super) type TableQueue = Arc<QueueState>;
/// The queues for one kind of access, by table. A queue ends with its last request.
type QueueMap = HashMap<String, Weak<QueueState>>;

/// The queues of one worker's locked tables. Each chooses the one request that probes its lock.
#[derive(Debug)]
pub(super) struct LockedTables {
    read_queues: Mutex<QueueMap>,
    write_queues: Mutex<QueueMap>,
    /// The maximum length of one queue.
    max_waiters: usize,
}

/// The way that one attempt waits for locks. The default is that of a request that is not known to
/// be blocked.
#[derive(Debug, Default)]
pub(super) struct AttemptMode {
    /// `None` selects the short default.
    pub(super) lock_timeout_ms: Option<u64>,
    queue_head: Option<OwnedMutexGuard<Option<String>>>,
    permit: Option<Permit>,
}

impl AttemptMode {
    /// Waits until a blocked request is first in `queue`, and then up to `poll_delay` for a permit.
    /// With a permit, the attempt may wait for locks until `until`. Cancel safe.
    pub(super) async fn wait_for_retry(
        scheduler: &Scheduler,
        queue: Option<TableQueue>,
        poll_delay: Duration,
        until: Instant,
    ) -> Self {
        let queue_head = match queue {
            Some(queue) => Some(queue.lock_owned().await),
            None => None,
        };
        if queue_head.as_deref() == Some(&None) {
            return Self::default();
        }

        let permit = scheduler.acquire(WorkClass::LockWait, Instant::now() + poll_delay).await.ok();
        let wait = if permit.is_some() { until.saturating_duration_since(Instant::now()) } else { Duration::ZERO };

        // A `lock_timeout` of 0 would disable the timeout.
        Self { lock_timeout_ms: Some(wait.as_millis() as u64 + 1), queue_head, permit }
    }

    /// Returns the table to probe, if the request is first in that table's queue.
    pub(super) fn locked_table(&self) -> Option<&str> {
        self.queue_head.as_ref()?.as_deref()
    }

    /// Returns false if the attempt waits for a lock, or other requests wait for the attempt. It
    /// must then neither use its API key's share nor wait behind the key's backlog.
    pub(super) fn needs_statement_permit(&self) -> bool {
        self.queue_head.is_none() && self.permit.is_none()
    }
}

/// Returns the delays for one request's calls of [`AttemptMode::wait_for_retry`].
pub(super) fn poll_delays() -> Backoff {
    Backoff::new(MIN_POLL_DELAY, MAX_POLL_DELAY)
}

/// Returns a transaction that waits for the locks that a read or write of `table` needs. Planning
/// the query locks the table's indexes.
pub(super) fn probe_sql(table: &str, is_write: bool, deadline: Instant) -> String {
    let mode = if is_write { "row exclusive" } else { "access share" };
    let timeout = statement_timeout_sql(deadline);
    format!("begin; {timeout}; lock table {table} in {mode} mode; select from {table} limit 0; commit")
}

impl LockedTables {
    pub(super) fn new(max_waiters: usize) -> Self {
        Self { read_queues: Mutex::default(), write_queues: Mutex::default(), max_waiters }
    }

    /// Returns true if a request that has just joined `queue` is one too many.
    pub(super) fn is_overfull(&self, queue: &TableQueue) -> bool {
        Arc::strong_count(queue) > self.max_waiters
    }

    /// Returns the number of requests behind the first of each queue.
    pub(super) fn waiting(&self) -> usize {
        let count = |queues: &Mutex<QueueMap>| -> usize {
            let queues = queues.lock();
            queues.values().map(|queue| queue.strong_count().saturating_sub(1)).sum()
        };
        count(&self.read_queues) + count(&self.write_queues)
    }

    /// Returns the queue of a table in `access` that is known to be locked.
    pub(super) fn find_queue(&self, access: &TableAccess) -> Option<TableQueue> {
        let queues = self.queues(access);
        access.tables.iter().find_map(|table| queues.get(table)?.upgrade())
    }

    /// Finds the table that caused a lock timeout, and returns its queue. Returns `None` if no table
    /// in `access` is locked, as with a row lock.
    pub(super) async fn diagnose(
        &self,
        session: &WorkerSession,
        access: &TableAccess,
    ) -> Result<Option<TableQueue>, Error> {
        let row = session
            .query_typed_opt(LOCKED_TABLE_QUERY, &[(&access.tables, Type::TEXT_ARRAY), (&access.is_write, Type::BOOL)])
            .await?;
        let Some(row) = row else { return Ok(None) };

        let table = row.try_get(0)?;
        Ok(Some(self.join_queue(access, table)))
    }

    fn join_queue(&self, access: &TableAccess, table: String) -> TableQueue {
        let mut queues = self.queues(access);
        queues.retain(|_, queue| queue.strong_count() > 0);

        let entry = queues.entry(table.clone()).or_default();
        let queue = entry.upgrade().unwrap_or_else(|| Arc::new(QueueState::new(Some(table))));
        *entry = Arc::downgrade(&queue);
        queue
    }

    /// Ends an attempt whose probe was not blocked, and releases the other requests in its queue.
    pub(super) fn release_queue(&self, access: &TableAccess, mode: AttemptMode) {
        let Some(mut head) = mode.queue_head else { return };
        *head = None;

        let released = Arc::downgrade(OwnedMutexGuard::mutex(&head));
        self.queues(access).retain(|_, queue| !queue.ptr_eq(&released));
    }

    fn queues(&self, access: &TableAccess) -> MutexGuard<'_, QueueMap> {
        let queues = if access.is_write { &self.write_queues } else { &self.read_queues };
        queues.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_core::fairness::WorkerSize;
    use tokio::time::timeout;

    const WAIT: Duration = Duration::from_secs(5);

    fn scheduler(connections: usize) -> Scheduler {
        Scheduler::new(&WorkerSize { connections, cpus: 1, max_waiters: 1 }.limits())
    }

    fn access(table: &str, is_write: bool) -> TableAccess {
        TableAccess { tables: vec![table.to_owned()], is_write }
    }

    #[tokio::test(start_paused = true)]
    async fn queue_admits_one_request_until_the_lock_is_gone() {
        let scheduler = scheduler(9);
        let retry = |queue| AttemptMode::wait_for_retry(&scheduler, queue, MIN_POLL_DELAY, Instant::now() + WAIT);
        let tables = LockedTables::new(1);
        let write = access("a", true);
        let queue = tables.join_queue(&write, "a".to_owned());
        assert!(tables.find_queue(&access("a", false)).is_none() && tables.find_queue(&access("b", true)).is_none());
        let first = retry(tables.find_queue(&write)).await;
        assert_eq!((first.lock_timeout_ms, first.locked_table()), (Some(5_001), Some("a")));
        assert!(!first.needs_statement_permit());
        let mut second = Box::pin(retry(Some(queue)));
        assert!(timeout(WAIT, &mut second).await.is_err());
        tables.release_queue(&write, first);
        assert!(tables.find_queue(&write).is_none());
        let second = second.await;
        assert_eq!(
            (second.lock_timeout_ms, second.locked_table(), second.needs_statement_permit()),
            (None, None, true)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn request_without_a_permit_does_not_wait_in_postgres() {
        let scheduler = scheduler(3);
        let until = Instant::now() + WAIT;
        let first = AttemptMode::wait_for_retry(&scheduler, None, MIN_POLL_DELAY, until).await;
        let second = AttemptMode::wait_for_retry(&scheduler, None, MIN_POLL_DELAY, until).await;
        assert_eq!(second.lock_timeout_ms, Some(1));
        assert!(!first.needs_statement_permit() && second.needs_statement_permit());
    }
}
