//! Deletes that have no limit: of a namespace, or of all its entries that match a filter.
//!
//! Each shard deletes in *batches* of one transaction each, until it is done or the deadline is near.
//! A batch is a write of its own: it follows moves and failovers, invalidates cached results, and
//! releases its connection and its locks. A request that stops early keeps its batches and fails with
//! `delete-incomplete`. The same request then continues with the remaining entries.
//!
//! A delete by filter also returns the key that all of its shards have reached. The next request starts
//! there, so that it does not examine the entries that stay again.

use super::backpressure::throttle_batch;
use super::parts::{Part, PartOutcome, PartResult, WriteItems, total_count};
use super::reference::ReferenceWriteGuard;
use super::resume_point::{Primary, ResumePoint, primary_of};
use super::{WriteOptions, Writer};
use crate::routing::error::RequestError;
use crate::routing::fan_out::MAX_CALLS_PER_WORKER;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_common::failpoint;
use atoll_core::filter::Expr;
use atoll_postgres::pool::WriteOutput;
use atoll_postgres::sql::delete::batch::{self, BatchEnd, BatchOutcome, DeleteBatch};
use atoll_proto::api::entry::EntryId;
use atoll_proto::types::limits::{DELETE_BATCH_ENTRIES, MAX_DELETE_ENTRIES};
use atoll_proto::{EntryKey, Namespace};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// A batch starts only if the remaining time is this multiple of the slowest batch so far. A batch that
/// the deadline interrupts would have an unknown outcome.
const BATCH_TIME_MARGIN: u32 = 2;

/// One request's delete.
pub(super) struct BatchedDelete<'a> {
    writer: &'a Writer,
    scope: &'a CollectionScope,
    namespace: &'a Namespace,
    filter: Option<&'a Expr>,
    /// The text form of a [`ResumePoint`].
    resume_after: Option<&'a str>,
    options: &'a WriteOptions,
    /// The entries that were deleted from shards which resharding then replaced. The next part to start
    /// adds them to its own count.
    carried: AtomicU64,
    /// Limits the concurrent batches. The shards take turns, so that all advance in each request.
    batch_permits: Semaphore,
}

/// The progress of one part.
struct PartProgress {
    deleted: u64,
    /// `None` before the first batch.
    cursor: Option<Cursor>,
}

/// The key at which a batch ended. It is valid only on the primary that committed the batch, because a
/// failover can lose commits that have less than `quorum` durability.
struct Cursor {
    primary: Primary,
    key: String,
}

impl<'a> BatchedDelete<'a> {
    pub(super) fn new(
        writer: &'a Writer,
        scope: &'a CollectionScope,
        namespace: &'a Namespace,
        filter: Option<&'a Expr>,
        options: &'a WriteOptions,
    ) -> Self {
        let carried = AtomicU64::new(0);
        let batch_permits = Semaphore::new(MAX_CALLS_PER_WORKER);

        Self { writer, scope, namespace, filter, resume_after: None, options, carried, batch_permits }
    }

    /// Skips the keys that earlier requests have examined.
    pub(super) fn resume_after(self, resume_after: Option<&'a str>) -> Self {
        Self { resume_after, ..self }
    }

    /// Deletes from all of the namespace's shards concurrently, and returns the number of deleted entries.
    ///
    /// # Errors
    ///
    /// Returns `DeleteIncomplete` if the delete has made progress, but has not finished.
    pub(super) async fn run(&self) -> Result<u64, RequestError> {
        let router = self.writer.shards.route(self.scope, WriteItems::Namespace(self.namespace))?;
        self.writer.shards.check_quorum(router.pending())?;

        let start = ResumePoint::parse(self.resume_after, router.pending())?;
        let parts = router.without_call_limit().run(|part: Part| self.delete_part(part, &start)).await?;

        let has_idempotency_key = self.options.idempotency.is_some();
        let mut total = total_deleted(parts, start.key(), has_idempotency_key);
        if let Err(RequestError::DeleteIncomplete { resume_after: Some(key), .. }) = &mut total {
            *key = start.encode(key);
        }

        total
    }

    async fn delete_part(&self, part: Part, start: &ResumePoint) -> Result<PartOutcome<u64>, RequestError> {
        let mut progress = PartProgress { deleted: self.carried.swap(0, Ordering::Relaxed), cursor: None };
        let mut slowest_batch = Duration::ZERO;

        loop {
            let _permit = self.batch_permits.acquire().await.expect("the semaphore is never closed");
            let started = Instant::now();
            if progress.cursor.is_some() && started + slowest_batch * BATCH_TIME_MARGIN >= self.options.deadline {
                return Err(self.incomplete(progress, start, None));
            }

            match Box::pin(self.delete_batch(&part, start, &mut progress)).await {
                Ok(None) => {
                    slowest_batch = slowest_batch.max(started.elapsed());
                    failpoint::pause_at(|| "delete-batch".to_owned()).await;
                }
                Ok(Some(PartOutcome::Resharded)) => {
                    self.carried.fetch_add(progress.deleted, Ordering::Relaxed);
                    return Ok(PartOutcome::Resharded);
                }
                Ok(Some(finished @ PartOutcome::Finished(_))) => return Ok(finished),
                Err(error) if (progress.deleted > 0 || progress.cursor.is_some()) && error.to_problem().retryable => {
                    return Err(self.incomplete(progress, start, Some(error)));
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn incomplete(&self, progress: PartProgress, start: &ResumePoint, cause: Option<RequestError>) -> RequestError {
        let reached = progress.cursor.map(|cursor| cursor.key).or_else(|| start.key().map(str::to_owned));
        // Without a filter, no entry stays that a repeated request would have to skip.
        let resume_after = reached.filter(|_| self.filter.is_some());

        RequestError::DeleteIncomplete { deleted: progress.deleted, resume_after, cause: cause.map(Box::new) }
    }

    /// Deletes the part's next batch. Returns `None` if the part needs another one.
    async fn delete_batch(
        &self,
        part: &Part,
        start: &ResumePoint,
        progress: &mut PartProgress,
    ) -> Result<Option<PartOutcome<u64>>, RequestError> {
        let Writer { routing_watch, agents, capacity, references, shards, .. } = self.writer;
        let Self { namespace, filter, options, .. } = *self;
        let deadline = options.deadline;

        if progress.deleted > 0 {
            // Searches waste candidates on the deleted rows that an index still has.
            let target = shards.refresh_target(part.target.clone());
            throttle_batch(agents, self.scope, &target, DELETE_BATCH_ENTRIES, deadline).await;
        }

        // Tables are addressed by name, so check that the collection was not dropped and recreated.
        let mut scope = self.scope.refresh(routing_watch)?;
        let copies = references.begin_write(&mut scope, deadline).await?;
        let target = copies.as_ref().map_or(&part.target, ReferenceWriteGuard::authoritative);

        // The shard holds other buckets only if it was resharded after a part of the request had finished.
        let has_other_buckets = part.units.len() < part.target.route.range.buckets().len();
        let buckets = has_other_buckets.then_some(&*part.units);
        let cursor = progress.cursor.as_ref();
        let deleted_before = progress.deleted;
        let write = |target: ShardTarget| async move {
            let primary = primary_of(&target);
            let after = cursor.filter(|cursor| cursor.primary == primary).map(|cursor| cursor.key.as_str());
            let after = after.or(start.key_on(primary));
            let selection = DeleteBatch { namespace, filter, buckets, after, deleted_before };
            let idempotency = capacity.idempotent_delete(&target, &part.units, options);

            let output = batch::run(&target.pool, &target.table, selection, idempotency, deadline).await;
            output.map(|WriteOutput { value, lsn }| WriteOutput { value: (value, primary), lsn })
        };

        let written = shards.write_with_retry(options.for_shard(), part.counters.clone(), target, write).await;
        let (BatchOutcome { keys, end }, primary) = match written {
            Ok(outcome) => outcome,
            Err(error) if shards.needs_rerouting(target, &error) && Instant::now() < deadline => {
                return Ok(Some(PartOutcome::Resharded));
            }
            Err(error) => return Err(target.write_error(error)),
        };
        progress.deleted += keys.len() as u64;

        if let Some(copies) = copies {
            self.propagate(copies, &keys, &end).await?;
        }

        match end {
            BatchEnd::ResumeAfter(key) => {
                progress.cursor = Some(Cursor { primary, key });
                Ok(None)
            }
            BatchEnd::Finished(outcome) => Ok(Some(PartOutcome::Finished(outcome))),
        }
    }

    /// Propagates a batch to the other copies of a reference collection. The last batch also removes the
    /// matches that an interrupted delete left in those copies.
    async fn propagate(
        &self,
        mut copies: ReferenceWriteGuard<'_>,
        keys: &[String],
        end: &BatchEnd,
    ) -> Result<(), RequestError> {
        let Self { namespace, filter, options, .. } = *self;

        // Only manual SQL can store an invalid key, and it changes only one copy.
        let keys = keys.iter().filter_map(|key| EntryKey::parse(key).ok());
        let mut ids: BTreeSet<EntryId> = keys.map(|key| EntryId { namespace: namespace.clone(), key }).collect();

        if matches!(end, BatchEnd::Finished(_)) {
            let matches = copies.matching_ids(namespace, filter, MAX_DELETE_ENTRIES, options.deadline).await?;
            ids.extend(matches.any_copy);
        }

        copies.propagate(&Vec::from_iter(ids), options.deadline).await
    }
}

/// Adds up the parts' counts, and fails with `DeleteIncomplete` if any part did.
///
/// That error omits the counts that a retry will replay, so a client can add up all of its responses.
/// Clients repeat it without a limit, so a request that has made no progress gets another error.
/// `started_after` is the key at which the request has resumed.
fn total_deleted(
    parts: Vec<PartResult<u64>>,
    started_after: Option<&str>,
    has_idempotency_key: bool,
) -> Result<u64, RequestError> {
    let is_incomplete = |part: &PartResult<u64>| matches!(part.values, Err(RequestError::DeleteIncomplete { .. }));
    if !parts.iter().any(is_incomplete) {
        return total_count(parts, "delete");
    }

    let mut total = 0;
    let mut reached_keys = Vec::new();
    let mut first_cause = None;
    for part in parts {
        match part.values {
            Ok(_) if has_idempotency_key => {}
            Ok(counts) => total += counts.iter().sum::<u64>(),
            Err(RequestError::DeleteIncomplete { deleted, resume_after, cause }) => {
                total += deleted;
                reached_keys.push(resume_after);
                first_cause = first_cause.or(cause);
            }
            // The retry reports this error if it persists.
            Err(error) => {
                reached_keys.push(started_after.map(str::to_owned));
                first_cause = first_cause.or(Some(Box::new(error)));
            }
        }
    }

    let resume_after = reached_keys.into_iter().min().flatten();
    if total == 0 && resume_after.as_deref() <= started_after {
        return Err(first_cause.map_or(RequestError::DeadlineExceeded, |cause| *cause));
    }

    Err(RequestError::DeleteIncomplete { deleted: total, resume_after, cause: first_cause })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::problem::{Problem, ProblemCode};

    fn incomplete(deleted: u64, key: &str) -> Result<Vec<u64>, RequestError> {
        Err(RequestError::DeleteIncomplete { deleted, resume_after: Some(key.to_owned()), cause: None })
    }

    /// Returns the problem of a request that has resumed after the key `b`.
    fn problem(results: Vec<Result<Vec<u64>, RequestError>>, has_idempotency_key: bool) -> Problem {
        let parts = results.into_iter().map(|values| PartResult { units: Vec::new().into(), values });
        total_deleted(parts.collect(), Some("b"), has_idempotency_key).unwrap_err().to_problem()
    }

    #[test]
    fn incomplete_delete_omits_the_counts_that_a_retry_replays() {
        let results = || vec![Ok(vec![7]), incomplete(1_000, "x"), Err(RequestError::DeadlineExceeded)];

        assert_eq!(problem(results(), true).deleted, Some(1_000));
        assert_eq!(problem(results(), false).deleted, Some(1_007));
    }

    #[test]
    fn delete_resumes_at_its_slowest_shard() {
        let results = vec![Ok(vec![0]), incomplete(0, "x"), incomplete(0, "f")];
        assert_eq!(problem(results, false).resume_after.as_deref(), Some("f"));

        let results = vec![incomplete(5, "x"), Err(RequestError::DeadlineExceeded)];
        assert_eq!(problem(results, false).resume_after.as_deref(), Some("b"));
    }

    #[test]
    fn request_without_progress_is_not_reported_as_incomplete() {
        let results = vec![incomplete(0, "x"), Err(RequestError::DeadlineExceeded)];
        assert_eq!(problem(results, false).code, ProblemCode::DeadlineExceeded);
    }
}
