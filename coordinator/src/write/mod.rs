//! The write path: batches, single entries, updates, deletes and imports.
//!
//! A write has one *part* per shard, and each part is one transaction on the shard's primary. There
//! is no atomicity across shards. The coordinator keeps no log of its writes and resumes none after
//! a crash: the client retries. The exception to one transaction per part is `delete_all`.
//!
//! 1. **Prepare** (`batch`, `append`, `single`, `update`, `delete`, `import`). Authorize and validate
//!    the request, and embed its text. A crash leaves nothing behind.
//! 2. **Route** (`parts`). Divide the write into parts. A part is rejected before it is sent if its
//!    group lacks disk space (`capacity`, except for deletes), or cannot provide `quorum` durability
//!    (`quorum_check`). An import instead commits and waits for missing standbys.
//! 3. **Commit** (`shard`). Send the parts, usually concurrently. Small writes may share a
//!    transaction (`combine`). A part is retried across shard moves and failovers, and routed again
//!    after resharding.
//!    - If the coordinator crashes, any subset of the parts may have committed. PostgreSQL rolls
//!      back the other transactions.
//!    - If a primary crashes before it responds, the part's outcome is *unknown*: a failover may keep
//!      or discard the commit. The coordinator resends such a part only if it is idempotent.
//! 4. **Respond.** Add each commit's LSN to the session token. A coordinator crash loses only the
//!    response. A primary crash can still lose a commit that has less than `quorum` durability.
//!
//! With an idempotency key, a part stores its outcome in its own transaction. A retry replays the
//! stored outcomes and executes only the other parts. Without a key, a retry executes every part
//! again. An import has no key. It runs steps 1 to 3 for each batch, so a crash leaves some of its
//! batches committed.
//!
//! A *reference* collection has a full copy on every group. Its writes take the *writer lock* before
//! step 2. Before the response, each other copy has the write or is marked stale. See `reference`.
//!
//! A *cutover* is the end of a move, during which the shard is *fenced*: writes wait, and are retried.
//!
//! [`Writer`] and [`Importer`] prepare the requests. They do not call each other, and share 3 types,
//! which are independent of one another:
//!
//! - `CapacityChecker` checks quotas and disk space.
//! - [`ReferenceWriter`] takes the writer lock, and propagates a write to the other copies.
//! - `ShardWriter` routes the parts and commits them.

mod append;
mod backpressure;
mod batch;
mod capacity;
mod combine;
mod delete;
mod delete_all;
mod embed;
mod import;
pub(crate) mod json_size;
mod memory;
mod options;
mod parts;
mod quorum_check;
mod reference;
mod resume_point;
mod retry;
mod shard;
mod single;
mod update;
mod validate;

use crate::agents::{AgentClient, AgentStatusCache};
use crate::consistency::FreshnessTracker;
use crate::embedding::{DEFAULT_EMBEDDING_TIMEOUT, EmbedLimit, Embedders};
use crate::routing::error::RequestError;
use crate::routing::failover_retry::FailoverWaiter;
use crate::routing::scope::{CollectionScope, RoutingWatch};
use crate::routing::shard_latency::ShardLatency;
use atoll_fairness::SharedQuota;
use atoll_postgres::pool::{TCP_USER_TIMEOUT, WorkerPools};
use atoll_postgres::sql::write::WriteRow;
use atoll_proto::CollectionName;
use atoll_proto::api::entry::EntryId;
use atoll_proto::api::problem::{FieldError, ProblemCode};
use atoll_raft::CatalogNode;
use capacity::{CapacityChecker, have_committed};
use combine::WriteCombiner;
use embed::{RejectedText, RowEmbedder};
pub use import::{ImportFormat, ImportState, Importer, check_import_line};
pub use options::{WriteOptions, WriteSession};
use parts::WriteItems;
pub use reference::ReferenceWriter;
use shard::ShardWriter;
pub use single::Precondition;
pub(crate) use single::merge_patch;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Returns an upper bound on how long a write with an unknown outcome may still take effect, given
/// the longest request timeout. The write can sit in a socket buffer first, and then run for its
/// full statement timeout.
pub fn max_write_lifetime(max_timeout: Duration) -> Duration {
    const SAFETY_MARGIN: Duration = Duration::from_secs(10);

    // A pipelined batch has up to 3 statements: lock, insert and update. An import sends its statements
    // one by one, so only one can be outstanding.
    let statements = max_timeout.saturating_mul(3).max(import::BATCH_TIMEOUT);
    statements.saturating_add(TCP_USER_TIMEOUT + SAFETY_MARGIN)
}

/// Executes batches, single-entry writes, updates and deletes.
pub struct Writer {
    routing_watch: RoutingWatch,
    embedder: RowEmbedder,
    agents: AgentClient,
    capacity: CapacityChecker,
    references: ReferenceWriter,
    shards: ShardWriter,
    combiner: WriteCombiner,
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
        status_cache: AgentStatusCache,
        embedders: Arc<Embedders>,
        max_waiting: usize,
        latency: ShardLatency,
    ) -> Self {
        let routing_watch = node.watch_routing();
        let agents = AgentClient::new(node.client().clone());
        let wait_permits = SharedQuota::new(max_waiting);
        let failover = FailoverWaiter::new(routing_watch.clone(), workers.clone(), wait_permits.clone(), node.timing());

        let capacity = CapacityChecker::start(agents.clone(), routing_watch.clone(), status_cache.clone());
        let references = ReferenceWriter::new(node, workers.clone(), status_cache.clone(), failover.clone());
        let shards =
            ShardWriter::new(routing_watch.clone(), workers, status_cache, freshness, failover, wait_permits, latency);

        let embedder = RowEmbedder { embedders, shards: shards.clone() };

        Self { routing_watch, embedder, agents, capacity, references, shards, combiner: WriteCombiner::default() }
    }

    /// Returns the writer of reference collections, which also repairs and compares their copies.
    pub fn references(&self) -> &ReferenceWriter {
        &self.references
    }

    /// Returns the collection as this write sees it.
    fn resolve(&self, collection: &CollectionName, options: &WriteOptions) -> Result<CollectionScope, RequestError> {
        CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?.with_durability(options.durability)
    }

    /// Calls [`RowEmbedder::fill_vectors`] for a request with a deadline. Embedding can take much longer
    /// than a write, so its duration is added to a deadline that the client did not set.
    ///
    /// A rejected text fails the request. `value_pointer` returns the JSON pointer of a row's value.
    async fn fill_request_vectors(
        &self,
        scope: &mut CollectionScope,
        ids: &[EntryId],
        rows: &mut [WriteRow],
        value_pointer: fn(usize) -> String,
        options: &mut WriteOptions,
    ) -> Result<(), RequestError> {
        if scope.collection.settings.embedder.is_none() {
            return Ok(());
        }

        let started = Instant::now();
        let deadline = if options.has_client_deadline { options.deadline } else { started + DEFAULT_EMBEDDING_TIMEOUT };
        let rejected = Box::pin(self.embedder.fill_vectors(scope, ids, rows, EmbedLimit::Deadline(deadline))).await?;
        if !rejected.is_empty() {
            let to_error = |RejectedText { row_index, problem }| FieldError {
                pointer: value_pointer(row_index),
                detail: problem.detail,
            };
            let errors = rejected.into_iter().map(to_error).collect();
            return Err(RequestError::NoEntriesWritten { code: ProblemCode::TextRejected, errors });
        }

        if !options.has_client_deadline {
            options.deadline += started.elapsed();
        }

        // Shards may have moved meanwhile, or the collection may have been dropped.
        *scope = scope.refresh(&self.routing_watch)?;
        Ok(())
    }

    /// Returns the result of a capacity check, unless it rejects a retry that will write nothing.
    async fn admit_retry(
        &self,
        checked: Result<(), RequestError>,
        scope: &CollectionScope,
        items: WriteItems<'_>,
        options: &WriteOptions,
    ) -> Result<(), RequestError> {
        let Err(rejection) = checked else { return Ok(()) };

        let router = self.shards.route(scope, items)?;
        if have_committed(router.pending(), options).await { Ok(()) } else { Err(rejection) }
    }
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
    use atoll_postgres::pool::ShardError;
    use atoll_proto::ShardId;
    use atoll_proto::api::problem::{FailureReason, ProblemCode, ShardFailure};

    fn unavailable(shard: u32) -> RequestError {
        let failure = ShardFailure { shard: ShardId(shard), group: "g".to_owned(), reason: FailureReason::Overloaded };
        let cause = Box::new(ShardError::Overloaded { worker: "w".to_owned() });
        RequestError::ShardsFailed { failures: vec![failure], total: 1, cause }
    }

    fn unknown() -> RequestError {
        RequestError::OutcomeUnknown { cause: Box::new(ShardError::DeadlineExceeded { worker: "w".to_owned() }) }
    }

    #[test]
    fn write_lifetime_covers_imports_and_three_statements() {
        // 300 s (import batch) or 3 × 200 s, plus 20 s of TCP timeout and a 10 s margin.
        let lifetime_s = |seconds| max_write_lifetime(Duration::from_secs(seconds)).as_secs();
        assert_eq!(
            (lifetime_s(60), lifetime_s(200)),
            (330, 630),
            "expected the import batch timeout, then three statement timeouts"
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
