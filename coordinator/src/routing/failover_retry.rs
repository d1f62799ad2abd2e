//! Holds requests while their group fails over.
//!
//! A group with standbys replaces a lost primary within seconds. Requests that need the primary
//! wait until then: writes ([`atoll_core::routing::retry`] decides which), and reads that allow
//! neither a standby nor a partial result. Waiting is bounded by the request's deadline, by
//! [`FailoverWaiter::timeout`] and by a limited number of permits.
//!
//! If a group stays unreachable for longer than the timeout, its requests fail fast until one
//! succeeds, like a circuit breaker. They would otherwise occupy the slots of other requests.

use crate::routing::scope::{RoutingWatch, ShardTarget, read_with_retry};
use atoll_core::routing::RoutingTable;
use atoll_fairness::{QuotaPermit, SharedQuota};
use atoll_postgres::pool::{ShardError, WorkerPools};
use atoll_proto::internal::replication::{FailoverTiming, GroupPhase};
use atoll_proto::{Generation, GroupId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The wait for a new primary with the default `failover.timeout_ms`. A lower setting does not shorten it,
/// because a promotion takes just as long.
const MIN_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before the same primary is retried. It may recover without any change to the routing
/// table.
const PRIMARY_RETRY_DELAY: Duration = Duration::from_millis(250);
/// A read reserves 1/8 of its time for the final attempt or the error response.
const RESPONSE_RESERVE_DIVISOR: u32 = 8;

/// Holds requests whose group has no primary.
#[derive(Debug, Clone)]
pub struct FailoverWaiter {
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    permits: SharedQuota,
    outages: Arc<OutageTracker>,
}

/// Tracks how long each group's primary has been failing.
#[derive(Debug)]
struct OutageTracker {
    /// The longest time that a request waits for a new primary.
    wait_timeout: Duration,
    /// Whether `failure_times` is non-empty. Lets successful requests skip the lock.
    has_outages: AtomicBool,
    /// The first and the latest failure, by group and generation. A group's generation increases
    /// when its primary changes.
    failure_times: Mutex<BTreeMap<(GroupId, Generation), (Instant, Instant)>>,
}

/// The cause of a failure for which nothing was sent to the shard.
#[derive(Debug, thiserror::Error)]
#[error("its group is failing over and has no primary yet")]
struct NoPrimaryError;

/// Returns the error for a request that waited for a new primary without success.
pub fn no_primary_error(target: &ShardTarget) -> ShardError {
    ShardError::Unreachable { worker: target.pool.worker().to_owned(), source: Box::new(NoPrimaryError) }
}

/// Returns how many reads and how many writes may wait at once, given the limit on concurrent
/// requests. The remaining slots stay available to requests for healthy groups.
pub fn max_waiting_requests(concurrency: usize) -> (usize, usize) {
    ((concurrency / 4).max(1), (concurrency / 2).max(1))
}

/// A request's permit to wait, acquired on first use. All shard operations of the request share it,
/// so a request over many shards still takes only one permit.
#[derive(Debug, Default)]
pub struct WaitPermit(OnceLock<QuotaPermit>);

impl WaitPermit {
    /// Returns whether the request may wait. Takes one of `permits` unless it already holds one.
    pub fn try_acquire(&self, permits: &SharedQuota) -> bool {
        if self.0.get().is_none()
            && let Some(permit) = permits.try_acquire()
        {
            // If two shard operations race, the loser releases its permit.
            drop(self.0.set(permit));
        }

        self.0.get().is_some()
    }
}

impl FailoverWaiter {
    /// Creates a waiter. Each waiting request holds one of `permits`, and requests that get none
    /// fail immediately.
    pub fn new(
        routing_watch: RoutingWatch,
        workers: Arc<WorkerPools>,
        permits: SharedQuota,
        timing: FailoverTiming,
    ) -> Self {
        Self { routing_watch, workers, permits, outages: Arc::new(OutageTracker::new(timing)) }
    }

    /// Returns the longest time that a request waits for a new primary. Its own deadline may expire first.
    pub fn timeout(&self) -> Duration {
        self.outages.wait_timeout
    }

    /// Returns whether an operation that failed with `error` may succeed on a new primary, which
    /// requires a group with standbys. A table that is missing because of a move is handled by
    /// [`ShardTarget::follow_move`] instead.
    pub fn failover_may_help(&self, target: &ShardTarget, error: &ShardError) -> bool {
        let routing = self.routing_watch.borrow();
        let group = routing.catalog.groups.get(&target.route.group);
        let is_moving = matches!(error, ShardError::Stale { .. }) && routing.is_moving(target.route.shard);

        group.is_some_and(|group| group.replication.is_some()) && !is_moving
    }

    /// Returns whether the group has a new primary, or the shard has moved, since `target` was
    /// resolved. Waiting for the old primary is futile then.
    pub fn has_route_changed(&self, target: &ShardTarget) -> bool {
        route_differs(&self.routing_watch.borrow(), target)
    }

    /// Records that the target's primary served a request, which ends the group's outage.
    pub fn record_success(&self, target: &ShardTarget) {
        self.outages.record_success(target.route.group);
    }

    /// Returns whether the target's group is replacing its primary and the shard is not being
    /// moved.
    pub fn is_failing_over(&self, target: &ShardTarget) -> bool {
        let routing = self.routing_watch.borrow();
        let state = routing.catalog.groups.get(&target.route.group).and_then(|group| group.replication.as_ref());
        state.is_some_and(|state| state.phase != GroupPhase::Steady) && !routing.is_moving(target.route.shard)
    }

    /// Waits until the route changes or, if no failover is in progress, for one retry delay.
    /// Returns the target according to the latest routing table.
    ///
    /// Returns `None` if no permit is available, the outage has exceeded [`Self::timeout`],
    /// `until` has passed, or the table no longer exists.
    pub async fn wait_for_primary(
        &self,
        target: &ShardTarget,
        until: Instant,
        permit: &WaitPermit,
    ) -> Option<ShardTarget> {
        let route = &target.route;
        let outage = self.outages.record_failure(route.group, route.group_generation, Instant::now());
        if outage >= self.timeout() || !permit.try_acquire(&self.permits) {
            return None;
        }

        let mut routing_watch = self.routing_watch.clone();
        loop {
            let retry_at = until.min(Instant::now() + PRIMARY_RETRY_DELAY);
            let route_change = routing_watch.wait_for(|routing| route_differs(routing, target));
            let changed = timeout_at(retry_at, route_change).await.map(|routing| routing.is_ok());
            if changed == Ok(false) {
                // The channel is closed because the coordinator is shutting down.
                sleep_until(retry_at).await;
            }

            // Do not retry the old primary during a failover: it rejects all requests, and may
            // close the connection before its rejection arrives.
            if changed.is_ok() || !self.is_failing_over(target) || Instant::now() >= until {
                break;
            }
        }

        if Instant::now() < until { target.refresh(&self.routing_watch, &self.workers) } else { None }
    }

    /// Returns whether a read error means that the server is down or no longer the primary.
    fn indicates_lost_primary(&self, target: &ShardTarget, error: &ShardError) -> bool {
        match error {
            ShardError::Unreachable { .. } | ShardError::ConnectionLost { .. } | ShardError::Superseded { .. } => true,
            // The table may also have been dropped, so require evidence of a failover.
            ShardError::Stale { .. } => self.is_failing_over(target) || self.has_route_changed(target),
            ShardError::InDoubt { .. }
            | ShardError::DeadlineExceeded { .. }
            | ShardError::StatementTimeout { .. }
            | ShardError::Overloaded { .. }
            | ShardError::Fenced { .. }
            | ShardError::Conflict { .. }
            | ShardError::StaleBatch { .. }
            | ShardError::IndexUnavailable { .. }
            | ShardError::PermissionDenied { .. }
            | ShardError::Memory(_)
            | ShardError::Rejected { .. }
            | ShardError::MalformedRow { .. } => false,
        }
    }

    /// Reads from the target's primary like [`read_with_retry`], and retries on the new primary
    /// after a failover. Returns the last target and its result.
    ///
    /// Waiting stops before `deadline`, so that the caller gets the real error instead of a
    /// timeout.
    pub async fn read_with_failover<T, F: Future<Output = Result<T, ShardError>>>(
        &self,
        target: &ShardTarget,
        deadline: Instant,
        permit: &WaitPermit,
        read: impl Fn(ShardTarget) -> F,
    ) -> (ShardTarget, Result<T, ShardError>) {
        let now = Instant::now();

        // The target may be outdated if another shard operation of this request has waited.
        let latest =
            if self.has_route_changed(target) { target.refresh(&self.routing_watch, &self.workers) } else { None };
        let initial = latest.as_ref().unwrap_or(target);
        let (mut target, mut result) =
            read_with_retry(&self.routing_watch, &self.workers, initial, deadline, &read).await;

        while let Err(error) = &result
            && self.indicates_lost_primary(&target, error)
            && self.failover_may_help(&target, error)
        {
            let remaining = deadline.saturating_duration_since(now);
            let until = (now + self.timeout()).min(deadline - remaining / RESPONSE_RESERVE_DIVISOR);
            let Some(latest) = self.wait_for_primary(&target, until, permit).await else { break };
            (target, result) = read_with_retry(&self.routing_watch, &self.workers, &latest, deadline, &read).await;
        }

        if result.is_ok() {
            self.record_success(&target);
        }
        (target, result)
    }
}

impl OutageTracker {
    fn new(timing: FailoverTiming) -> Self {
        let wait_timeout = timing.scale(MIN_WAIT_TIMEOUT).max(MIN_WAIT_TIMEOUT);
        Self { wait_timeout, has_outages: AtomicBool::default(), failure_times: Mutex::default() }
    }

    /// Records a failure at `now` and returns the outage's duration so far. A gap of
    /// `wait_timeout` between failures starts a new outage, because the primary may have
    /// worked in between.
    fn record_failure(&self, group: GroupId, generation: Generation, now: Instant) -> Duration {
        let mut failure_times = self.failure_times.lock();
        self.has_outages.store(true, Ordering::Relaxed);

        let (first, last) = failure_times.entry((group, generation)).or_insert((now, now));
        if now.saturating_duration_since(*last) >= self.wait_timeout {
            *first = now;
        }
        *last = now;

        now.saturating_duration_since(*first)
    }

    fn record_success(&self, group: GroupId) {
        if !self.has_outages.load(Ordering::Relaxed) {
            return;
        }

        let mut failure_times = self.failure_times.lock();
        failure_times.retain(|(failed_group, _), _| *failed_group != group);
        self.has_outages.store(!failure_times.is_empty(), Ordering::Relaxed);
    }
}

/// Returns whether `routing` has a different group generation or shard schema than `target`.
fn route_differs(routing: &RoutingTable, target: &ShardTarget) -> bool {
    let route = &target.route;
    let generation = routing.catalog.groups.get(&route.group).map(|group| group.generation);
    let schema = routing.shard(route.shard).map(|route| &route.schema);

    generation != Some(route.group_generation) || schema != Some(&route.schema)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_requests_leave_slots_for_others() {
        assert_eq!((max_waiting_requests(512), max_waiting_requests(1)), ((128, 256), (1, 1)));
        for concurrency in 3..600 {
            let (reads, writes) = max_waiting_requests(concurrency);
            assert!(reads + writes < concurrency, "{concurrency}");
        }
    }

    #[test]
    fn shard_operations_of_a_request_share_one_permit() {
        let permits = SharedQuota::new(1);
        let multi_shard = WaitPermit::default();
        let other = WaitPermit::default();
        assert!(multi_shard.try_acquire(&permits) && multi_shard.try_acquire(&permits));
        assert!(!other.try_acquire(&permits));
        drop(multi_shard);
        assert!(other.try_acquire(&permits));
    }

    #[test]
    fn wait_grows_with_the_failover_timeout_but_never_shrinks() {
        let wait_seconds = |timeout_ms| OutageTracker::new(FailoverTiming { timeout_ms }).wait_timeout.as_secs();
        assert_eq!([1_000, 3_000, 12_000].map(wait_seconds), [10, 10, 40]);
    }

    #[test]
    fn outage_lasts_from_first_failure_to_next_success() {
        let outages = OutageTracker::new(FailoverTiming::DEFAULT);
        let start = Instant::now();
        let one = GroupId(1);
        let other = GroupId(2);
        let fail_at = |group, generation, seconds| {
            outages.record_failure(group, Generation(generation), start + Duration::from_secs(seconds)).as_secs()
        };
        assert_eq!((fail_at(one, 4, 0), fail_at(one, 4, 3), fail_at(other, 4, 5)), (0, 3, 0));
        assert_eq!(fail_at(one, 5, 6), 0, "each generation is timed separately");
        outages.record_success(one);
        assert_eq!((fail_at(one, 4, 7), fail_at(other, 4, 7)), (0, 2));
        outages.record_success(one);
        outages.record_success(other);
        assert_eq!(fail_at(other, 4, 9), 0);
        assert_eq!((fail_at(other, 4, 18), fail_at(other, 4, 28)), (9, 0), "a gap of 10 s starts a new outage");
    }
}
