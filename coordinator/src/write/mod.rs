//! The write path: batches, single entries, updates, deletes and imports.
//!
//! A write has one *part* per shard, and each part is one transaction on the shard's primary. There
//! is no atomicity across shards. The coordinator keeps no log of its writes and resumes none after
//! a crash: the client retries.
//!
//! 1. **Prepare** (`batch`, `single`, `update`, `delete`, `import`). Authorize and validate the
//!    request, and embed its text. A crash leaves nothing behind.
//! 2. **Route** (`parts`). Divide the write into parts. A part is rejected before it is sent if its
//!    group lacks a quorum (`quorum_check`, except for imports) or disk space (`capacity`, except for
//!    deletes).
//! 3. **Commit** (`write_with_retry`). Send the parts, usually concurrently. Small writes may share a
//!    transaction (`combine`). A part is retried across shard moves and failovers, and routed again
//!    after resharding.
//!    - If the coordinator crashes, any subset of the parts may have committed. PostgreSQL rolls
//!      back the other transactions.
//!    - If a primary crashes before it responds, the part's outcome is *unknown*: a failover may keep
//!      or discard the commit. The coordinator resends such a part only if it is idempotent.
//! 4. **Respond.** Add each commit's LSN to the session token. A crash loses only the response.
//!
//! With an idempotency key, a part stores its outcome in its own transaction. A retry replays the
//! stored outcomes and executes only the other parts. Without a key, a retry executes every part
//! again. An import runs these steps for each batch, so a crash leaves some of its batches committed.
//!
//! A *reference* collection has a full copy on every group. Its writes take the *writer lock* before
//! step 2, and are propagated to the other copies before the response. See `reference`.
//!
//! A *cutover* is the end of a move, during which the shard rejects writes (it is *fenced*).

mod backpressure;
mod batch;
mod capacity;
mod combine;
mod commit_pipeline;
mod delete;
mod embed;
mod import;
mod import_line;
pub(crate) mod json_size;
mod lines;
mod memory;
mod options;
mod parts;
mod quorum_check;
mod reference;
mod retry;
mod single;
mod update;
mod validate;

use crate::agents::{AgentClient, AgentStatusCache, NamespaceUsageCache};
use crate::consistency::FreshnessTracker;
use crate::embedding::Embedders;
use crate::fairness::SharedQuota;
use crate::postgres::pool::{ShardError, TCP_USER_TIMEOUT, WorkerPools, WriteOutput};
use crate::raft::CatalogNode;
use crate::routing::error::RequestError;
use crate::routing::failover_retry::{FAILOVER_WAIT_TIMEOUT, FailoverWaiter, WaitPermit, no_primary_error};
use crate::routing::scope::{CUTOVER_WAIT_TIMEOUT, Relocation, RoutingWatch, ShardTarget};
use crate::routing::worker_span;
use atoll_core::consistency::{CounterSet, GroupPosition};
use atoll_core::routing::retry::{RetryAction, WriteKind};
use atoll_proto::{Durability, Lsn};
pub use import::{ImportFormat, ImportSettings, ImportState, check_import_line};
pub use options::{WriteOptions, WriteSession};
use retry::into_fenced;
pub use single::Precondition;
pub(crate) use single::merge_patch;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Returns an upper bound on how long a write with an unknown outcome may still take effect, given
/// the longest request timeout. The write can sit in a socket buffer first, and then run for its
/// full statement timeout.
pub fn max_write_lifetime(max_timeout: Duration) -> Duration {
    const SAFETY_MARGIN: Duration = Duration::from_secs(10);

    // A pipelined write has two statements. An import sends its statements one by one, so only one
    // can be outstanding.
    let statements = max_timeout.saturating_mul(2).max(import::BATCH_TIMEOUT);
    statements.saturating_add(TCP_USER_TIMEOUT + SAFETY_MARGIN)
}

/// Executes writes.
#[derive(Clone)]
pub struct Writer {
    node: CatalogNode,
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    freshness: FreshnessTracker,
    import_settings: ImportSettings,
    status_cache: AgentStatusCache,
    usage_cache: NamespaceUsageCache,
    embedders: Arc<Embedders>,
    /// Writers to reference collections queue here first, so that only one of them occupies a
    /// connection while waiting for the writer lock.
    reference_mutex: Arc<Mutex<()>>,
    copy_failures: Arc<reference::CopyFailures>,
    /// Limits the number of writes that wait for a cutover or a failover.
    wait_permits: SharedQuota,
    failover: FailoverWaiter,
    combiner: combine::WriteCombiner,
}

impl Writer {
    /// Creates a writer that routes by the latest catalog of `node` and reports its writes to
    /// `freshness`.
    ///
    /// At most `max_waiting` writes wait for a cutover or a failover at a time. Further ones fail
    /// with a retryable error.
    pub fn new(
        node: CatalogNode,
        workers: Arc<WorkerPools>,
        freshness: FreshnessTracker,
        import_settings: ImportSettings,
        status_cache: AgentStatusCache,
        embedders: Arc<Embedders>,
        max_waiting: usize,
    ) -> Self {
        let routing_watch = node.watch_routing();
        let wait_permits = SharedQuota::new(max_waiting);
        let failover = FailoverWaiter::new(routing_watch.clone(), workers.clone(), wait_permits.clone());
        let usage_cache = NamespaceUsageCache::start(AgentClient::new(node.client().clone()), routing_watch.clone());

        Self {
            node,
            routing_watch,
            workers,
            freshness,
            import_settings,
            status_cache,
            usage_cache,
            embedders,
            reference_mutex: Arc::default(),
            copy_failures: Arc::default(),
            wait_permits,
            failover,
            combiner: combine::WriteCombiner::default(),
        }
    }

    /// Resolves `target` again in the latest routing table. Returns it unchanged if that fails.
    fn refresh_target(&self, target: ShardTarget) -> ShardTarget {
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

/// The options for one shard's part of a write.
struct ShardWriteOptions<'a> {
    session: &'a WriteSession,
    wait_permit: &'a WaitPermit,
    deadline: Instant,
    kind: WriteKind,
}

/// Runs one shard's write, and retries it where that is safe and may succeed: after a deadlock,
/// once after a connection failure, after a shard move and after a failover. It does not follow a
/// resharded shard: the caller checks the error with [`Writer::needs_rerouting`].
///
/// The write counters in `counters` let the result cache detect the write. They show it as in
/// progress from before it is sent until its outcome is known. On success, its LSN is added to the
/// session.
async fn write_with_retry<T, F: Future<Output = Result<WriteOutput<T>, ShardError>>>(
    writer: &Writer,
    options: ShardWriteOptions<'_>,
    counters: CounterSet,
    target: &ShardTarget,
    write: impl Fn(ShardTarget) -> F,
) -> Result<T, ShardError> {
    let ShardWriteOptions { session, wait_permit, deadline, kind } = options;
    let write_guard = writer.freshness.begin_write(counters);
    let cutover_deadline = deadline.min(Instant::now() + CUTOVER_WAIT_TIMEOUT);
    let failover_deadline = deadline.min(Instant::now() + FAILOVER_WAIT_TIMEOUT);

    // The target may be stale, because embedding text or waiting for the writer lock took time.
    let mut target = target.clone();
    if writer.failover.has_route_changed(&target) {
        target = writer.refresh_target(target);
    }

    // During a failover, the old primary would reject the write or drop the connection partway.
    if writer.failover.is_failing_over(&target) {
        let Some(new_target) = writer.failover.wait_for_primary(&target, failover_deadline, wait_permit).await else {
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
            Ok(output) => break Ok(output),
            Err(error) if writer.needs_rerouting(&target, &error) => break Err(error),
            Err(error) => error,
        };

        match writer.retry_action(kind, &target, &error, attempts) {
            RetryAction::Resend => {}
            RetryAction::AwaitPrimary => {
                match writer.failover.wait_for_primary(&target, failover_deadline, wait_permit).await {
                    Some(new_target) => target = new_target,
                    None => break Err(error),
                }

                // The wait has its own deadline, so it does not count as an attempt.
                attempts -= 1;
                if in_doubt_error.is_none() && error.outcome_unknown() {
                    in_doubt_error = Some(error);
                }
            }
            RetryAction::RefreshRoute => target = writer.refresh_target(target),
            RetryAction::FollowShard => {
                if !wait_permit.try_acquire(&writer.wait_permits) {
                    break Err(into_fenced(error));
                }

                match target.follow_move(&writer.routing_watch, &writer.workers, cutover_deadline).await {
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

    writer.failover.record_success(&target);
    if let Some(lsn) = lsn {
        writer.record_commit(session, &target, lsn);
    }

    Ok(value)
}

/// Merges the per-shard errors of a write to `shard_count` shards. An unknown outcome takes
/// precedence over all others. Returns `None` if there are no errors.
fn merge_errors(errors: Vec<RequestError>, shard_count: usize) -> Option<RequestError> {
    let more_severe = |previous, error| match (previous, error) {
        (unknown @ RequestError::OutcomeUnknown { .. }, _) | (_, unknown @ RequestError::OutcomeUnknown { .. }) => {
            unknown
        }
        (
            RequestError::ShardsFailed { mut failures, total, cause },
            RequestError::ShardsFailed { failures: more, .. },
        ) => {
            failures.extend(more);
            RequestError::ShardsFailed { failures, total, cause }
        }
        (RequestError::ShardsFailed { .. }, error) | (error, _) => error,
    };

    let mut error = errors.into_iter().reduce(more_severe)?;
    if let RequestError::ShardsFailed { total, .. } = &mut error {
        *total = shard_count;
    }

    Some(error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::ShardId;
    use atoll_proto::api::problem::{ProblemCode, ShardFailure};

    fn unavailable(shard: u32) -> RequestError {
        let failure = ShardFailure { shard: ShardId(shard), group: "g".to_owned(), reason: "overloaded".to_owned() };
        let cause = Box::new(ShardError::Overloaded { worker: "w".to_owned() });
        RequestError::ShardsFailed { failures: vec![failure], total: 1, cause }
    }

    fn unknown() -> RequestError {
        RequestError::OutcomeUnknown { cause: Box::new(ShardError::DeadlineExceeded { worker: "w".to_owned() }) }
    }

    #[test]
    fn write_lifetime_covers_imports_and_two_statements() {
        // 300 s (import batch) or 2 × 200 s, plus 20 s of TCP timeout and a 10 s margin.
        let lifetime_s = |seconds| max_write_lifetime(Duration::from_secs(seconds)).as_secs();
        assert_eq!(
            (lifetime_s(60), lifetime_s(200)),
            (330, 430),
            "expected the import batch timeout, then two statement timeouts"
        );
        assert_eq!(super::max_write_lifetime(Duration::MAX), Duration::MAX);
    }

    #[test]
    fn unknown_outcome_takes_precedence_in_any_order() {
        for errors in [
            vec![unavailable(1), unknown()],
            vec![unknown(), unavailable(1)],
            vec![unavailable(1), RequestError::IdempotencyKeyReused, unknown(), unavailable(2)],
        ] {
            assert!(matches!(merge_errors(errors, 4), Some(RequestError::OutcomeUnknown { .. })));
        }
        let rejected = merge_errors(vec![unavailable(1), RequestError::IdempotencyKeyReused, unavailable(2)], 3);
        assert!(matches!(rejected, Some(RequestError::IdempotencyKeyReused)));
        assert!(merge_errors(Vec::new(), 3).is_none());
    }

    #[test]
    fn merged_error_lists_all_failures_and_the_shard_count() {
        for (errors, failed) in [(vec![unavailable(1)], 1), (vec![unavailable(1), unavailable(5)], 2)] {
            let problem = merge_errors(errors, 3).unwrap().to_problem();
            assert_eq!((problem.code, problem.failures.len()), (ProblemCode::Overloaded, failed));
            assert!(problem.detail.starts_with(&format!("{failed} of 3 shards")), "{}", problem.detail);
        }
    }
}
