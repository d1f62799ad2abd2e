//! Deletes that have no limit: of a namespace, or of all its entries that match a filter.
//!
//! Each shard deletes in *batches* of one transaction each, until it is done or the deadline is near.
//! A batch is a write of its own: it follows moves and failovers, invalidates cached results, and
//! releases its connection and its locks. A request that stops early keeps its batches and fails with
//! `delete-incomplete`. The same request then continues with the remaining entries.

use super::backpressure::throttle_batch;
use super::parts::{Part, PartOutcome, PartResult, WriteItems, total_count};
use super::reference::ReferenceWriteGuard;
use super::{WriteOptions, Writer};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_common::failpoint;
use atoll_core::filter::Expr;
use atoll_postgres::pool::WriteOutput;
use atoll_postgres::sql::delete::batch::{self, BatchEnd, BatchOutcome, DeleteBatch};
use atoll_proto::api::entry::EntryId;
use atoll_proto::types::limits::{DELETE_BATCH_ENTRIES, MAX_DELETE_ENTRIES};
use atoll_proto::{EntryKey, Generation, GroupId, Namespace};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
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
    options: &'a WriteOptions,
    /// The entries that were deleted from shards which resharding then replaced. The next part to start
    /// adds them to its own count.
    carried: AtomicU64,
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
    primary: (GroupId, Generation),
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
        Self { writer, scope, namespace, filter, options, carried: AtomicU64::new(0) }
    }

    /// Deletes from all of the namespace's shards concurrently, and returns the number of deleted entries.
    ///
    /// # Errors
    ///
    /// Returns `DeleteIncomplete` if a shard has deleted some of its entries, but not all.
    pub(super) async fn run(&self) -> Result<u64, RequestError> {
        let router = self.writer.shards.route(self.scope, WriteItems::Namespace(self.namespace))?;
        self.writer.shards.check_quorum(router.pending())?;

        let parts = router.run(|part: Part| self.delete_part(part)).await?;

        let has_idempotency_key = self.options.idempotency.is_some();
        total_deleted(parts, has_idempotency_key)
    }

    async fn delete_part(&self, part: Part) -> Result<PartOutcome<u64>, RequestError> {
        let mut progress = PartProgress { deleted: self.carried.swap(0, Ordering::Relaxed), cursor: None };
        let mut slowest_batch = Duration::ZERO;

        loop {
            let started = Instant::now();
            let deleted = progress.deleted;
            if deleted > 0 && started + slowest_batch * BATCH_TIME_MARGIN >= self.options.deadline {
                return Err(RequestError::DeleteIncomplete { deleted, cause: None });
            }

            match Box::pin(self.delete_batch(&part, &mut progress)).await {
                Ok(None) => {
                    slowest_batch = slowest_batch.max(started.elapsed());
                    failpoint::pause_at(|| "delete-batch".to_owned()).await;
                }
                Ok(Some(PartOutcome::Resharded)) => {
                    self.carried.fetch_add(progress.deleted, Ordering::Relaxed);
                    return Ok(PartOutcome::Resharded);
                }
                Ok(Some(finished @ PartOutcome::Finished(_))) => return Ok(finished),
                Err(error) if progress.deleted > 0 && error.to_problem().retryable => {
                    let cause = Some(Box::new(error));
                    return Err(RequestError::DeleteIncomplete { deleted: progress.deleted, cause });
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes the part's next batch. Returns `None` if the part needs another one.
    async fn delete_batch(
        &self,
        part: &Part,
        progress: &mut PartProgress,
    ) -> Result<Option<PartOutcome<u64>>, RequestError> {
        let Writer { routing_watch, agents, capacity, references, shards, .. } = self.writer;
        let Self { namespace, filter, options, .. } = *self;
        let deadline = options.deadline;

        if progress.cursor.is_some() {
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
            let primary = (target.route.group, target.route.group_generation);
            let after = cursor.filter(|cursor| cursor.primary == primary).map(|cursor| cursor.key.as_str());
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
fn total_deleted(parts: Vec<PartResult<u64>>, has_idempotency_key: bool) -> Result<u64, RequestError> {
    let is_incomplete = |part: &PartResult<u64>| matches!(part.values, Err(RequestError::DeleteIncomplete { .. }));
    if !parts.iter().any(is_incomplete) {
        return total_count(parts, "delete");
    }

    let mut total = 0;
    let mut first_cause = None;
    for part in parts {
        match part.values {
            Ok(_) if has_idempotency_key => {}
            Ok(counts) => total += counts.iter().sum::<u64>(),
            Err(RequestError::DeleteIncomplete { deleted, cause }) => {
                total += deleted;
                first_cause = first_cause.or(cause);
            }
            // The retry reports this error if it persists.
            Err(error) => first_cause = first_cause.or(Some(Box::new(error))),
        }
    }

    Err(RequestError::DeleteIncomplete { deleted: total, cause: first_cause })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn incomplete_delete_omits_the_counts_that_a_retry_replays() {
        let reported = |has_idempotency_key| {
            let incomplete = RequestError::DeleteIncomplete { deleted: 1_000, cause: None };
            let results = [Ok(vec![7]), Err(incomplete), Err(RequestError::DeadlineExceeded)];
            let parts = results.map(|values| PartResult { units: Vec::new().into(), values });
            total_deleted(parts.into(), has_idempotency_key).unwrap_err().to_problem().deleted
        };

        assert_eq!(reported(true), Some(1_000));
        assert_eq!(reported(false), Some(1_007));
    }
}
