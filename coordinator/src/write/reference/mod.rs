//! Writes to reference collections, of which every group has a full copy. The oldest group's copy is
//! *authoritative* and serves reads. The others are *secondary*.
//!
//! 1. **Lock.** Take the collection's writer lock, an advisory lock on the authoritative copy's
//!    server. After a crash at any step, PostgreSQL releases the lock when the connection closes or
//!    times out.
//! 2. **Write** the authoritative copy, like any shard. From this commit on, a crash leaves the write
//!    visible to reads but unacknowledged.
//! 3. **Propagate.** Read the affected rows back, and overwrite them in each secondary copy. A crash
//!    leaves some copies without some of the rows.
//! 4. **Unlock, and mark** each copy that missed the write as *stale* in the catalog, so that the maintainer
//!    repairs it (`repair`). If marking fails, the request fails although the write has committed, and
//!    `stale_marker` retries the mark in the background.
//! 5. **Respond.** An acknowledged write has reached every copy that the coordinator
//!    knew of, or that copy is marked stale.
//!
//! Copies can differ without a stale mark if a crash or a cancellation interrupts steps 2 to 4, or if
//! the outcome of step 2 is unknown. The client's retry propagates the rows again. Without a retry,
//! only SQL that reads a secondary copy sees the difference. Checksums are compared periodically
//! ([`ReferenceWriter::start_copy_comparison`]), and before the oldest group is removed unless that group
//! is lost ([`ReferenceWriter::diverged_copies_on_removal`]).
//!
//! The catalog's side of the protocol is in `coordinator/core/src/catalog/apply/reference_copies.rs`.

mod repair;
mod stale_marker;

use super::quorum_check::check_quorum;
use crate::agents::AgentStatusCache;
use crate::routing::error::RequestError;
use crate::routing::failover_retry::FailoverWaiter;
use crate::routing::scope::{CollectionScope, RoutingWatch, ShardTarget, read_with_retry};
use crate::routing::worker_span;
use atoll_core::filter::Expr;
use atoll_fairness::{chunk_ranges, memory};
use atoll_postgres::pool::{ShardError, WorkerPools};
use atoll_postgres::sql::reference::WriterLock;
use atoll_postgres::sql::{read, reference};
use atoll_proto::api::entry::EntryId;
use atoll_proto::api::problem::ShardFailure;
use atoll_proto::{CollectionId, Distribution, GroupId, Namespace};
use atoll_raft::CatalogNode;
use futures::future::join_all;
use parking_lot::Mutex;
use stale_marker::StaleMarker;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// Maximum wait for a secondary copy that responds to probes. The writer lock is held meanwhile.
const COPY_WRITE_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for a copy that is already stale, so that a hung copy does not delay every write. It
/// is extended if the authoritative write was slow.
const STALE_COPY_TIMEOUT: Duration = Duration::from_millis(250);
/// A stale copy is skipped for this long after a failure.
const STALE_COPY_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The minimum time for propagation, even past the request's deadline. One client's short timeout
/// must not leave a copy stale.
const MIN_PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time for marking copies as stale, even past the request's deadline. Propagation may
/// have used up the deadline, and a committed write should not fail for that reason.
const MIN_MARK_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest wait for the writer locks before a group's removal.
const REMOVAL_PAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum size of the rows that one transaction copies to a secondary copy.
const SYNC_CHUNK_BYTES: usize = 4 * 1024 * 1024;
/// Up to this many rows are copied at once, without a query for their sizes.
const MAX_UNMEASURED_ROWS: usize = 4;

/// Keeps the copies of reference collections equal. Clones share all state.
#[derive(Clone)]
pub struct ReferenceWriter {
    node: CatalogNode,
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    status_cache: AgentStatusCache,
    failover: FailoverWaiter,
    /// Writers queue here first, so that only one of them occupies a connection while waiting for the
    /// writer lock.
    mutex: Arc<tokio::sync::Mutex<()>>,
    copy_failures: Arc<CopyFailures>,
    stale_marker: StaleMarker,
}

/// Holds a reference collection's writer lock, and tracks which copies the write has reached.
pub(super) struct ReferenceWriteGuard<'a> {
    writer: &'a ReferenceWriter,
    collection: CollectionId,
    authoritative: ShardTarget,
    /// The secondary copies that have not failed during this write.
    secondaries: Vec<ShardTarget>,
    /// The secondary copies that missed the write. `cause` is the first of their errors.
    missed: Vec<(GroupId, ShardFailure)>,
    cause: Option<ShardError>,
    writer_lock: WriterLock,
    locked_at: Instant,
    _mutex_guard: OwnedMutexGuard<()>,
}

/// The IDs of the entries that match a delete.
pub(super) struct MatchingIds {
    /// The matches in the authoritative copy.
    pub(super) authoritative: Vec<EntryId>,
    /// The matches in any copy. After an interrupted delete, a secondary copy may have rows that
    /// the authoritative one no longer has.
    pub(super) any_copy: Vec<EntryId>,
}

/// The time at which each group's copy last failed an operation.
#[derive(Debug, Default)]
struct CopyFailures(Mutex<BTreeMap<GroupId, Instant>>);

impl CopyFailures {
    fn record(&self, group: GroupId) {
        self.0.lock().insert(group, Instant::now());
    }

    fn failed_recently(&self, group: GroupId) -> bool {
        let failure_times = self.0.lock();
        failure_times.get(&group).is_some_and(|failed_at| failed_at.elapsed() < STALE_COPY_RETRY_DELAY)
    }
}

impl ReferenceWriter {
    pub(super) fn new(
        node: CatalogNode,
        workers: Arc<WorkerPools>,
        status_cache: AgentStatusCache,
        failover: FailoverWaiter,
    ) -> Self {
        let routing_watch = node.watch_routing();
        let stale_marker = StaleMarker::start(node.clone());

        Self {
            node,
            routing_watch,
            workers,
            status_cache,
            failover,
            mutex: Arc::default(),
            copy_failures: Arc::default(),
            stale_marker,
        }
    }

    /// Acquires the writer lock for a client's write, or returns `None` for a sharded collection.
    /// Checks the quorum first, so that a write that cannot succeed does not block others.
    pub(super) async fn begin_write(
        &self,
        scope: &mut CollectionScope,
        deadline: Instant,
    ) -> Result<Option<ReferenceWriteGuard<'_>>, RequestError> {
        if scope.collection.settings.distribution == Distribution::Reference
            && let Some(authoritative) = scope.routing.reference()
        {
            let target = scope.shard_target(&self.workers, authoritative);
            check_quorum(&self.routing_watch, &self.status_cache, &target)?;
        }

        self.lock(scope, deadline).await
    }

    /// Acquires the writer lock. Returns `None` for a sharded collection, or for one that was
    /// dropped in the meantime.
    ///
    /// Also updates `scope` to the latest routing table, because groups may have been added,
    /// removed or failed over during the wait.
    pub(super) async fn lock(
        &self,
        scope: &mut CollectionScope,
        deadline: Instant,
    ) -> Result<Option<ReferenceWriteGuard<'_>>, RequestError> {
        if scope.collection.settings.distribution == Distribution::Hash {
            return Ok(None);
        }

        let mutex_wait = timeout_at(deadline, self.mutex.clone().lock_owned());
        let Ok(mutex_guard) = mutex_wait.await else { return Err(RequestError::DeadlineExceeded) };

        let expected_id = scope.collection_id();
        let (collection, authoritative, writer_lock) = loop {
            scope.routing = self.routing_watch.borrow().clone();
            let current = scope.routing.catalog.collection(&scope.name);
            let (Some((collection, _)), Some(authoritative)) = (current, scope.routing.reference()) else {
                return Ok(None);
            };
            if Some(collection) != expected_id {
                // The collection was dropped and recreated, and the write was validated against the old
                // one.
                return Err(RequestError::CollectionNotFound(scope.name.clone()));
            }

            let authoritative = scope.shard_target(&self.workers, authoritative);
            // A standby would grant the advisory lock too, so use the path for primary-only reads. The
            // future is boxed because most writes do not need it.
            let lock = |target: ShardTarget| async move {
                worker_span::sql("lock", &target)
                    .finish(WriterLock::acquire(&target.pool, collection.0, deadline).await)
            };
            let (authoritative, writer_lock) =
                Box::pin(self.failover.read_with_failover(&authoritative, deadline, &Default::default(), lock)).await;
            let writer_lock = writer_lock.map_err(|error| authoritative.read_error(error))?;

            // If the group was removed during the wait, another copy is authoritative now.
            if self.routing_watch.borrow().catalog.groups.contains_key(&authoritative.route.group) {
                break (collection, authoritative, writer_lock);
            }
            writer_lock.release().await;
        };

        // Use the latest routing table, so that a group that joined during the wait gets this
        // write.
        let copies = self.routing_watch.borrow().reference_copies();
        let secondaries = copies.iter().filter(|copy| copy.group != authoritative.route.group);
        let secondaries = secondaries.map(|copy| scope.shard_target(&self.workers, copy)).collect();

        Ok(Some(ReferenceWriteGuard {
            writer: self,
            collection,
            authoritative,
            secondaries,
            missed: Vec::new(),
            cause: None,
            writer_lock,
            locked_at: Instant::now(),
            _mutex_guard: mutex_guard,
        }))
    }

    /// Runs `removal` while reference writes are paused, if `group` holds the authoritative copies.
    ///
    /// A write that is in flight during the removal cannot be propagated, and fails with a retryable
    /// error. The pause only avoids that error, so a lock that is not granted in time is skipped.
    pub async fn with_writes_paused<T>(&self, group: GroupId, removal: impl Future<Output = T>) -> T {
        let routing = self.routing_watch.borrow().clone();
        let Some(route) = routing.reference().filter(|route| route.group == group) else { return removal.await };

        let pool = self.workers.pool(&route.primary);
        let deadline = Instant::now() + REMOVAL_PAUSE_TIMEOUT;
        let _mutex_guard = timeout_at(deadline, self.mutex.lock()).await;

        let mut locks = Vec::new();
        for (id, collection) in &routing.catalog.collections {
            if collection.settings.distribution == Distribution::Reference {
                let Ok(lock) = WriterLock::acquire(&pool, id.0, deadline).await else { break };
                locks.push(lock);
            }
        }

        let result = removal.await;
        join_all(locks.into_iter().map(WriterLock::release)).await;
        result
    }
}

impl ReferenceWriteGuard<'_> {
    /// Returns the copy that takes the write first.
    pub(super) fn authoritative(&self) -> &ShardTarget {
        &self.authoritative
    }

    /// Releases the writer lock.
    async fn release(self) {
        let Self { writer_lock, _mutex_guard, .. } = self;
        writer_lock.release().await;
    }

    /// Lists the IDs of a namespace's entries that match `filter`, with at most `limit` per copy.
    pub(super) async fn matching_ids(
        &mut self,
        namespace: &Namespace,
        filter: Option<&Expr>,
        limit: u32,
        deadline: Instant,
    ) -> Result<MatchingIds, RequestError> {
        let list_ids = |target: ShardTarget, until: Instant| async move {
            read::list_ids(&target.pool, &target.table, namespace, filter, limit, until).await
        };

        let list_authoritative = |target: ShardTarget| async move {
            let span = worker_span::sql("read", &target);
            span.finish(list_ids(target, deadline).await)
        };
        let (target, result) = read_with_retry(
            &self.writer.routing_watch,
            &self.writer.workers,
            &self.authoritative,
            deadline,
            list_authoritative,
        )
        .await;
        let authoritative = result.map_err(|error| target.read_error(error))?;

        // A lack of memory fails the request, and must not mark a copy as stale.
        let list_secondary = |target: ShardTarget, until: Instant| async move {
            match list_ids(target, until).await {
                Err(ShardError::Memory(error)) => Ok(Err(error)),
                result => result.map(Ok),
            }
        };
        let responses = self.run_on_secondaries(deadline, list_secondary).await;
        let secondaries = self.record_responses(responses);
        let secondaries = secondaries.into_iter().collect::<Result<Vec<_>, _>>()?;

        let any_copy: BTreeSet<EntryId> =
            secondaries.into_iter().flatten().chain(authoritative.iter().cloned()).collect();
        Ok(MatchingIds { authoritative, any_copy: any_copy.into_iter().collect() })
    }

    /// Copies the authoritative rows for `ids` to every secondary copy, marks the copies that fail
    /// as stale, and releases the lock.
    pub(super) async fn propagate(mut self, ids: &[EntryId], deadline: Instant) -> Result<(), RequestError> {
        let deadline = deadline.max(Instant::now() + MIN_PROPAGATION_TIMEOUT);
        if !self.secondaries.is_empty() {
            // The write has committed, so it must not fail for lack of memory. A coordinator
            // propagates one chunk at a time.
            memory::exempt(Box::pin(self.sync_in_chunks(ids, deadline))).await;
        }

        self.finish(deadline).await
    }

    /// Releases the lock, and marks the copies that missed the write as stale.
    async fn finish(mut self, deadline: Instant) -> Result<(), RequestError> {
        let Some(cause) = self.cause.take() else {
            self.release().await;
            return Ok(());
        };

        // This rare path is boxed. Otherwise every write's future would be as large as that of a
        // catalog proposal.
        Box::pin(self.mark_missed_stale(cause, deadline)).await
    }

    /// Returns true if the writer lock is still held. Otherwise records that all secondary copies
    /// missed the write.
    ///
    /// The lock is lost with its server. The write may have been retried on a new primary, where
    /// another writer holds the lock by now.
    fn verify_lock(&mut self) -> bool {
        // Compare only the group's generation. The shard in a copy's route is a placeholder and may
        // move.
        let route = &self.authoritative.route;
        let generation =
            self.writer.routing_watch.borrow().catalog.groups.get(&route.group).map(|group| group.generation);
        let is_lost = self.writer_lock.is_lost() || generation != Some(route.group_generation);

        if is_lost {
            self.record_all_missed(ShardError::Superseded { worker: self.authoritative.pool.worker().to_owned() });
        }
        !is_lost
    }

    /// Calls [`Self::sync_secondaries`] for chunks of at most [`SYNC_CHUNK_BYTES`].
    async fn sync_in_chunks(&mut self, ids: &[EntryId], deadline: Instant) {
        if ids.len() <= MAX_UNMEASURED_ROWS {
            return self.sync_secondaries(ids, deadline).await;
        }

        let sizes = reference::row_sizes(&self.authoritative.pool, &self.authoritative.table, ids, deadline).await;
        let sizes = match sizes {
            Ok(sizes) => sizes,
            Err(error) => return self.record_all_missed(error),
        };

        for range in chunk_ranges(&sizes, SYNC_CHUNK_BYTES) {
            if self.secondaries.is_empty() {
                break;
            }
            self.sync_secondaries(&ids[range], deadline).await;
        }
    }

    /// Copies the authoritative rows for `ids` to every secondary copy.
    async fn sync_secondaries(&mut self, ids: &[EntryId], deadline: Instant) {
        if !self.verify_lock() {
            return;
        }

        let span = worker_span::sql("read", &self.authoritative);
        let result = reference::read_rows(&self.authoritative.pool, &self.authoritative.table, ids, deadline).await;
        match span.finish(result) {
            Ok(rows) => {
                let rows = &rows;
                let lock = &self.writer_lock;
                let sync = |secondary: ShardTarget, until: Instant| async move {
                    reference::sync_rows(lock, &secondary.pool, &secondary.table, ids, rows, until).await
                };
                let responses = self.run_on_secondaries(deadline, sync).await;
                self.record_responses(responses);
            }
            // The authoritative copy has committed, so no later error may claim that nothing was
            // written.
            Err(error) => self.record_all_missed(error),
        }
    }

    /// Runs `operation` on all secondary copies concurrently. The caller passes the results to
    /// [`Self::record_responses`].
    async fn run_on_secondaries<T, F: Future<Output = Result<T, ShardError>>>(
        &self,
        deadline: Instant,
        operation: impl Fn(ShardTarget, Instant) -> F,
    ) -> Vec<Result<T, ShardError>> {
        let now = Instant::now();
        let failures = &self.writer.copy_failures;
        let catalog = self.writer.routing_watch.borrow().catalog.clone();

        let requests = self.secondaries.iter().map(|secondary| {
            let group = secondary.route.group;
            let is_stale = catalog.is_copy_stale(self.collection, group);
            let remaining = deadline.saturating_duration_since(now);
            let failed_recently = failures.failed_recently(group);
            let until = now + secondary_timeout(remaining, now - self.locked_at, is_stale, failed_recently);

            // The group may have failed over since the lock was acquired.
            let latest = secondary.refresh(&self.writer.routing_watch, &self.writer.workers);
            let target = latest.unwrap_or_else(|| secondary.clone());
            let response = operation(target.clone(), until);

            async move {
                let timed_out = || ShardError::DeadlineExceeded { worker: secondary.pool.worker().to_owned() };
                if until == now {
                    return Err(timed_out());
                }

                let span = worker_span::sql("propagate", &target);
                // Other coordinators wait for the writer lock, and may be able to reach this copy.
                let result = tokio::select! {
                    result = response => result,
                    () = Box::pin(target.pool.wait_until_unreachable()) => Err(timed_out()),
                };
                span.finish(result).inspect_err(|_| failures.record(group))
            }
        });

        join_all(requests).await
    }

    /// Returns the successful results. A copy that failed or was skipped has missed the write.
    fn record_responses<T>(&mut self, responses: Vec<Result<T, ShardError>>) -> Vec<T> {
        let mut values = Vec::with_capacity(responses.len());
        for (secondary, response) in std::mem::take(&mut self.secondaries).into_iter().zip(responses) {
            match response {
                Ok(response) => {
                    values.push(response);
                    self.secondaries.push(secondary);
                }
                Err(error) => self.record_missed(&[secondary], error),
            }
        }

        values
    }

    fn record_all_missed(&mut self, error: ShardError) {
        let secondaries = std::mem::take(&mut self.secondaries);
        self.record_missed(&secondaries, error);
    }

    fn record_missed(&mut self, copies: &[ShardTarget], error: ShardError) {
        self.missed.extend(copies.iter().map(|copy| (copy.route.group, copy.failure(&error))));
        self.cause = self.cause.take().or(Some(error));
    }

    /// Marks the copies that missed the write as stale. If that fails, the client must retry the
    /// write.
    async fn mark_missed_stale(self, cause: ShardError, deadline: Instant) -> Result<(), RequestError> {
        debug_assert!(!self.missed.is_empty(), "a cause is recorded only together with a copy that missed the write");

        let total = self.secondaries.len() + self.missed.len();
        let (groups, failures): (BTreeSet<GroupId>, _) = self.missed.into_iter().unzip();

        let marker = &self.writer.stale_marker;
        let deadline = deadline.max(Instant::now() + MIN_MARK_TIMEOUT);
        let mark = marker.mark(self.collection, groups.clone(), deadline);

        // A coordinator that has no leader must not block the writers on the other coordinators.
        let (marked, ()) = tokio::join!(mark, self.writer_lock.release());
        let Err(error) = marked else { return Ok(()) };

        tracing::warn!(collection = %self.collection, %error, "failed to mark reference copies as stale");
        marker.mark_in_background(self.collection, groups);
        Err(RequestError::ReferenceCopiesStale { failures, total, cause: Box::new(cause) })
    }
}

/// Returns the timeout for a secondary copy. `elapsed` is the time since the lock was acquired.
///
/// A quarter of the remaining time is reserved for marking the copy stale. A stale copy's timeout
/// grows with `elapsed`, or it would miss every large batch and never catch up. A zero timeout
/// means that the copy is skipped.
fn secondary_timeout(remaining: Duration, elapsed: Duration, is_stale: bool, failed_recently: bool) -> Duration {
    let max_timeout = match (is_stale, failed_recently) {
        (false, _) => COPY_WRITE_TIMEOUT,
        (true, false) => STALE_COPY_TIMEOUT.max(elapsed * 2).min(COPY_WRITE_TIMEOUT),
        (true, true) => Duration::ZERO,
    };

    max_timeout.min(remaining * 3 / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_hung_copy_is_bounded() {
        let timeout_ms = |seconds, is_stale, failed_recently| {
            secondary_timeout(Duration::from_secs(seconds), Duration::from_millis(9), is_stale, failed_recently)
                .as_millis()
        };
        assert_eq!(
            (timeout_ms(2, false, false), timeout_ms(2, false, true)),
            (1_500, 1_500),
            "time must remain to mark the copy stale"
        );
        assert_eq!(timeout_ms(300, false, false), 20_000, "the limit also applies to imports");
        assert_eq!((timeout_ms(2, true, false), timeout_ms(0, true, false)), (250, 0));
        assert_eq!(timeout_ms(2, true, true), 0, "a stale copy that failed recently is skipped");
    }

    #[test]
    fn stale_copy_timeout_grows_with_write_duration() {
        let timeout_after =
            |elapsed| secondary_timeout(Duration::from_mins(5), Duration::from_secs(elapsed), true, false).as_secs();
        assert_eq!((timeout_after(3), timeout_after(30)), (6, 20));
    }
}
