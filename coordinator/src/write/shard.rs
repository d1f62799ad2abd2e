//! Commits the parts of a write on their shards' primaries, and retries them across shard moves and
//! failovers.

use super::options::{ShardWriteOptions, WriteOptions, WriteSession};
use super::parts::{Part, PartOutcome, PartResult, PartRouter, WriteItems};
use super::quorum_check::{check_primary_settings, check_quorum};
use super::retry::{classify, into_fenced};
use crate::agents::AgentStatusCache;
use crate::consistency::FreshnessTracker;
use crate::routing::error::RequestError;
use crate::routing::failover_retry::{FailoverWaiter, no_primary_error};
use crate::routing::scope::{CUTOVER_WAIT_TIMEOUT, CollectionScope, Relocation, RoutingWatch, ShardTarget};
use crate::routing::shard_latency::ShardLatency;
use crate::routing::worker_span;
use atoll_core::consistency::{CounterSet, GroupPosition};
use atoll_core::routing::outcome_record::Unit;
use atoll_core::routing::retry::{self, FailedWrite, RetryAction, WriteKind};
use atoll_fairness::SharedQuota;
use atoll_postgres::pool::{ShardError, WorkerPools, WriteOutput};
use atoll_postgres::sql::idempotency::IdempotentOutcome;
use atoll_proto::{Durability, Lsn};
use std::sync::{Arc, LazyLock};
use tokio::time::Instant;

/// Routes and commits the parts of writes. Clones share all state.
#[derive(Clone)]
pub(super) struct ShardWriter {
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    status_cache: AgentStatusCache,
    freshness: FreshnessTracker,
    failover: FailoverWaiter,
    /// Limits the number of writes that wait for a cutover or a failover. Shared with `failover`.
    wait_permits: SharedQuota,
    latency: ShardLatency,
}

impl ShardWriter {
    pub(super) fn new(
        routing_watch: RoutingWatch,
        workers: Arc<WorkerPools>,
        status_cache: AgentStatusCache,
        freshness: FreshnessTracker,
        failover: FailoverWaiter,
        wait_permits: SharedQuota,
        latency: ShardLatency,
    ) -> Self {
        Self { routing_watch, workers, status_cache, freshness, failover, wait_permits, latency }
    }

    /// Divides `items` into parts by the routing snapshot of `scope`.
    pub(super) fn route<'a>(
        &'a self,
        scope: &CollectionScope,
        items: WriteItems<'a>,
    ) -> Result<PartRouter<'a>, RequestError> {
        PartRouter::new(&self.routing_watch, &self.workers, scope, items)
    }

    /// Fails if any part's group has too few replicas to acknowledge a write.
    pub(super) fn check_quorum(&self, parts: &[Part]) -> Result<(), RequestError> {
        parts.iter().try_for_each(|part| check_quorum(&self.routing_watch, &self.status_cache, &part.target))
    }

    /// Fails if a setting on the target's primary makes `quorum` writes unsafe.
    pub(super) fn check_primary_settings(&self, target: &ShardTarget) -> Result<(), RequestError> {
        check_primary_settings(&self.routing_watch, &self.status_cache, target)
    }

    /// Writes `items` on all of their shards concurrently. Writes nothing if one of their groups has
    /// too few replicas. `write` makes one attempt to write some units.
    pub(super) async fn write_parts<T, F: Future<Output = Result<WriteOutput<IdempotentOutcome<T>>, ShardError>>>(
        &self,
        scope: &CollectionScope,
        items: WriteItems<'_>,
        options: &WriteOptions,
        write: impl Fn(ShardTarget, Arc<[Unit]>) -> F,
    ) -> Result<Vec<PartResult<T>>, RequestError> {
        let router = self.route(scope, items)?;
        self.check_quorum(router.pending())?;

        let write = &write;
        router.run(|part: Part| self.write_part(options, part, write)).await
    }

    /// Writes one part, with the retries of [`Self::write_with_retry`].
    pub(super) async fn write_part<T, F: Future<Output = Result<WriteOutput<IdempotentOutcome<T>>, ShardError>>>(
        &self,
        options: &WriteOptions,
        part: Part,
        write: impl Fn(ShardTarget, Arc<[Unit]>) -> F,
    ) -> Result<PartOutcome<T>, RequestError> {
        let Part { target, units, counters } = part;
        let attempt = |target: ShardTarget| write(target, units.clone());

        match self.write_with_retry(options.for_shard(), counters, &target, attempt).await {
            Ok(outcome) => Ok(PartOutcome::Finished(outcome)),
            Err(error) if self.needs_rerouting(&target, &error) && Instant::now() < options.deadline => {
                Ok(PartOutcome::Resharded)
            }
            Err(error) => Err(target.write_error(error)),
        }
    }

    /// Runs one shard's write, and retries it where that is safe and may succeed: after a deadlock, a
    /// failure to connect, a shard move or a failover. [`retry::decide`] has the rules. It does not
    /// follow a resharded shard: the caller checks the error with [`Self::needs_rerouting`].
    ///
    /// The write counters in `counters` let the result cache detect the write. They show it as in
    /// progress from before it is sent until its outcome is known. On success, its LSN is added to the
    /// session.
    pub(super) async fn write_with_retry<T, F: Future<Output = Result<WriteOutput<T>, ShardError>>>(
        &self,
        options: ShardWriteOptions<'_>,
        counters: CounterSet,
        target: &ShardTarget,
        write: impl Fn(ShardTarget) -> F,
    ) -> Result<T, ShardError> {
        let ShardWriteOptions { session, wait_permit, deadline, kind } = options;
        let started = Instant::now();
        let write_guard = self.freshness.begin_write(counters);

        // Each limit starts with the first wait of its kind, because an attempt can take longer than the limit.
        let cutover_deadline = LazyLock::new(|| deadline.min(Instant::now() + CUTOVER_WAIT_TIMEOUT));
        let failover_deadline = LazyLock::new(|| deadline.min(Instant::now() + self.failover.timeout()));

        // The target may be stale, because embedding text or waiting for the writer lock took time.
        let mut target = target.clone();
        if self.failover.has_route_changed(&target) {
            target = self.refresh_target(target);
        }

        // During a failover, the old primary would reject the write or drop the connection partway.
        if self.failover.is_failing_over(&target) {
            let Some(new_target) = self.failover.wait_for_primary(&target, *failover_deadline, wait_permit).await
            else {
                write_guard.mark_outcome_known();
                return Err(no_primary_error(&target));
            };
            target = new_target;
        }

        let mut in_doubt_error = None;
        let mut attempts = 0;
        let result = loop {
            attempts += 1;
            let error = match worker_span::sql("write", &target).finish(write(target.clone()).await) {
                Ok(output) => {
                    self.latency.record(&target, started);
                    break Ok(output);
                }
                Err(error) if self.needs_rerouting(&target, &error) => break Err(error),
                Err(error) => error,
            };

            match self.retry_action(kind, &target, &error, attempts) {
                RetryAction::Resend => {}
                RetryAction::AwaitPrimary => {
                    match self.failover.wait_for_primary(&target, *failover_deadline, wait_permit).await {
                        Some(new_target) => target = new_target,
                        None => break Err(error),
                    }

                    // The wait has its own deadline, so it does not count as an attempt.
                    attempts -= 1;
                    if in_doubt_error.is_none() && error.outcome_unknown() {
                        in_doubt_error = Some(error);
                    }
                }
                RetryAction::RefreshRoute => target = self.refresh_target(target),
                RetryAction::FollowShard => {
                    if !wait_permit.try_acquire(&self.wait_permits) {
                        break Err(into_fenced(error));
                    }

                    match target.follow_move(&self.routing_watch, &self.workers, *cutover_deadline).await {
                        Relocation::Found(new_target) => target = new_target,
                        Relocation::MoveInProgress(same) => {
                            target = same;
                            attempts -= 1;
                        }
                        Relocation::NotFound => break Err(error),
                        Relocation::TimedOut => break Err(into_fenced(error)),
                    }
                }
                RetryAction::Fail => break Err(error),
            }
        };

        // If an earlier attempt's outcome is unknown, report that: it may have committed.
        let result = result.map_err(|error| in_doubt_error.unwrap_or(error));
        if !result.as_ref().is_err_and(ShardError::outcome_unknown) {
            write_guard.mark_outcome_known();
        }
        let WriteOutput { value, lsn } = result?;

        self.failover.record_success(&target);
        if let Some(lsn) = lsn {
            self.record_commit(session, &target, lsn);
        }

        Ok(value)
    }

    /// Returns the action to take after attempt number `attempts` failed at `target`.
    fn retry_action(&self, kind: WriteKind, target: &ShardTarget, error: &ShardError, attempts: u32) -> RetryAction {
        let failover_may_help = self.failover.failover_may_help(target, error);
        let action = retry::decide(FailedWrite { kind, failure: classify(error), attempts, failover_may_help });

        debug_assert!(
            action == RetryAction::Fail || kind == WriteKind::Idempotent || !error.outcome_unknown(),
            "a write that may have committed is resent only if it is idempotent"
        );
        action
    }

    /// Returns true if a write had no effect because resharding has replaced its shard. Retrying at
    /// `target` cannot succeed, so the write must be routed again.
    pub(super) fn needs_rerouting(&self, target: &ShardTarget, error: &ShardError) -> bool {
        matches!(error, ShardError::Stale { .. } | ShardError::Fenced { .. } | ShardError::Unreachable { .. })
            && target.is_resharded(&self.routing_watch)
    }

    /// Resolves `target` again in the latest routing table. Returns it unchanged if that fails.
    pub(super) fn refresh_target(&self, target: ShardTarget) -> ShardTarget {
        target.refresh(&self.routing_watch, &self.workers).unwrap_or(target)
    }

    /// Records a commit's LSN in the request's session, and for the result cache.
    fn record_commit(&self, session: &WriteSession, target: &ShardTarget, lsn: Lsn) {
        let group = target.route.group;
        let position = GroupPosition { generation: target.route.group_generation, lsn };

        // The current version is at least as new as the one that resolved `target`.
        session.record_write(group, position, self.routing_watch.borrow().version);

        // An unflushed write's LSN can be ahead of commits that are not visible yet. See
        // `VisibleLsnTracker`.
        if target.table.settings.durability != Durability::Ephemeral {
            self.freshness.record_visible_lsn(group, position);
        }
    }
}
