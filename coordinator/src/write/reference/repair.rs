//! Repairs stale copies of reference collections, on the maintainer. A repair compares row digests
//! with the authoritative copy page by page, and copies the rows that differ.
//!
//! Every group has a full copy of such a collection. The *authoritative* copy serves reads and is
//! written first. A copy is *stale* if it may have missed a write. The *writer lock* serializes the
//! collection's writes.
//!
//! The protocol is described in `coordinator/core/src/catalog/apply/reference_copies.rs`.

use super::stale_marker::CopyId;
use super::{ReferenceWriteGuard, ReferenceWriter};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_common::backoff::Backoff;
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome};
use atoll_core::routing::grants::NamespaceGrant;
use atoll_postgres::pool::ShardError;
use atoll_postgres::sql::reference;
use atoll_proto::api::entry::EntryId;
use atoll_proto::{GroupId, error_chain};
use atoll_raft::LeaderTasks;
use futures::future::try_join;
use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

const MAX_CONCURRENT_REPAIRS: usize = 2;
/// Bounds of the exponential backoff between attempts to repair a copy.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Checksums ignore rows that expire within this window, because each agent deletes expired rows on
/// its own schedule.
const EXPIRY_MARGIN_WINDOW: Duration = Duration::from_secs(60);
/// The interval at which copies are compared, to find the differences that an interrupted write leaves.
const COMPARISON_INTERVAL: Duration = Duration::from_hours(1);
/// A concurrent write causes a brief difference, so a copy is marked only after this many mismatches.
const MAX_MISMATCHES: u32 = 3;
/// The number of row digests that are read from each copy per page.
const PAGE_ROWS: usize = 100;
/// Timeout for comparing a page, and for each wait for the writer lock.
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of rows that are copied per acquisition of the writer lock.
const ROWS_PER_LOCK: usize = 10;
/// Timeout for copying those rows. Short, because writers are blocked meanwhile.
const LOCKED_SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for committing a catalog command.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Repair errors are only logged before a retry, so their type does not matter.
type RepairResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// A secondary copy and the authoritative one, resolved in the latest routing table.
struct CopyPair {
    scope: CollectionScope,
    authoritative: ShardTarget,
    copy: ShardTarget,
}

impl ReferenceWriter {
    /// Starts the tasks that repair stale copies while this coordinator is the maintainer.
    pub fn start_copy_repair(&self, is_maintainer: watch::Receiver<bool>) -> LeaderTasks {
        let writer = self.clone();
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_REPAIRS));
        let repair = move |copy| repair_with_retry(writer.clone(), permits.clone(), copy);
        LeaderTasks::start_in_role(self.node.clone(), is_maintainer, Catalog::stale_copies, repair)
    }

    /// Starts the tasks that compare each copy with the authoritative one, when this coordinator becomes the
    /// maintainer and then periodically.
    pub fn start_copy_comparison(&self, is_maintainer: watch::Receiver<bool>) -> LeaderTasks {
        let writer = self.clone();
        let permits = Arc::new(Semaphore::new(1));
        let compare = move |copy| compare_periodically(writer.clone(), permits.clone(), copy);
        LeaderTasks::start_in_role(self.node.clone(), is_maintainer, Catalog::secondary_copies, compare)
    }

    /// Returns the copies that would become authoritative if the group `removed` were removed, and
    /// that differ from the current authoritative copy without being marked stale.
    ///
    /// # Errors
    ///
    /// Fails if a copy cannot be read, or the writer lock cannot be acquired, by the deadline.
    pub async fn diverged_copies_on_removal(
        &self,
        removed: GroupId,
        deadline: Instant,
    ) -> Result<Vec<CopyId>, RequestError> {
        let catalog = self.routing_watch.borrow().catalog.clone();
        let mut diverged = Vec::new();

        for copy in catalog.copies_promoted_by_removal(removed) {
            let Some(mut pair) = self.resolve_pair(copy) else { continue };
            if pair.checksums_match(deadline).await? {
                continue;
            }

            // A concurrent write causes a brief difference, so compare again under the writer lock.
            let Some(guard) = self.lock(&mut pair.scope, deadline).await? else { continue };
            let is_match = pair.checksums_match(deadline).await;
            guard.release().await;
            if !is_match? {
                diverged.push(copy);
            }
        }

        Ok(diverged)
    }

    /// Resolves a copy and the authoritative one. Returns `None` if the copy no longer exists or
    /// its collection is not active.
    fn resolve_pair(&self, (collection, group): CopyId) -> Option<CopyPair> {
        let catalog = self.routing_watch.borrow().catalog.clone();
        let name = &catalog.collections.get(&collection)?.name;
        let scope = CollectionScope::resolve(&self.routing_watch, name, &NamespaceGrant::unrestricted()).ok()?;

        let copies = scope.routing.reference_copies();
        let copy = copies.iter().find(|copy| copy.group == group)?;
        let authoritative = scope.shard_target(&self.workers, copies.first()?);
        let copy = scope.shard_target(&self.workers, copy);

        Some(CopyPair { scope, authoritative, copy })
    }

    /// Marks a copy as stale if it keeps differing from the authoritative one. It takes no lock, because
    /// a needless mark only causes a needless repair.
    async fn mark_if_diverged(&self, copy: CopyId) -> RepairResult<()> {
        let (collection, group) = copy;

        for _ in 0..MAX_MISMATCHES {
            let catalog = self.routing_watch.borrow().catalog.clone();
            if catalog.is_restoring() || catalog.is_copy_stale(collection, group) {
                return Ok(());
            }

            let Some(pair) = self.resolve_pair(copy) else { return Ok(()) };
            if pair.checksums_match(Instant::now() + PAGE_TIMEOUT).await? {
                return Ok(());
            }
            sleep(MIN_RETRY_DELAY).await;
        }

        tracing::info!(%collection, %group, "a reference copy differs from the authoritative one");
        self.stale_marker.mark(collection, BTreeSet::from([group]), Instant::now() + PROPOSAL_TIMEOUT).await?;
        Ok(())
    }

    /// Repairs a copy page by page, then marks it as in sync.
    async fn repair_copy(&self, copy: CopyId) -> RepairResult<()> {
        let (collection, group) = copy;
        // Mark the copy stale before contacting any server. That keeps it from replacing the
        // authoritative copy, even if that one is lost.
        let marked_at =
            self.stale_marker.mark(collection, BTreeSet::from([group]), Instant::now() + PROPOSAL_TIMEOUT).await?;

        let mut after = None;
        loop {
            let started = Instant::now();
            after = self.repair_page(copy, after.as_ref()).await?;
            if after.is_none() {
                break;
            }

            // Limit the repair to a 50 % duty cycle.
            sleep(started.elapsed()).await;
        }

        let mark_in_sync = CatalogCommand::MarkCopyInSync { collection, group, marked_at };
        let proposed = self.node.propose(mark_in_sync, Instant::now() + PROPOSAL_TIMEOUT).await?;
        if proposed.outcome == CommandOutcome::Done {
            tracing::info!(%collection, %group, "repaired a stale reference copy");
        }

        Ok(())
    }

    /// Repairs the page that follows `after`. Returns the page's last ID, or `None` if it was the
    /// final page.
    async fn repair_page(&self, copy: CopyId, after: Option<&EntryId>) -> RepairResult<Option<EntryId>> {
        let deadline = Instant::now() + PAGE_TIMEOUT;
        let mut pair = self.resolve_pair(copy).ok_or("the copy no longer exists")?;

        // The comparison needs no lock: a later write either reaches the copy or renews its stale
        // mark.
        let (ids, end) = pair.diff_next_page(after, deadline).await?;

        // An empty write waits for synchronous standbys like any other. It ensures that the rows
        // just compared are replicated, and that the copy accepts writes before the lock is taken.
        reference::write_nothing(&pair.copy.pool, &pair.copy.table, deadline).await?;

        // Copy in small chunks, because writers are blocked meanwhile and rows may be large.
        for ids in ids.chunks(ROWS_PER_LOCK) {
            let deadline = Instant::now() + PAGE_TIMEOUT;
            let Some(guard) = self.lock(&mut pair.scope, deadline).await? else { break };
            let result = guard.sync_copy(pair.copy.route.group, ids, Instant::now() + LOCKED_SYNC_TIMEOUT).await;
            guard.release().await;
            result?;
        }

        Ok(end)
    }
}

impl ReferenceWriteGuard<'_> {
    /// Copies the authoritative rows for `ids` to one group's copy.
    async fn sync_copy(&self, group: GroupId, ids: &[EntryId], deadline: Instant) -> RepairResult<()> {
        let copy = self.secondaries.iter().find(|copy| copy.route.group == group).ok_or("the copy no longer exists")?;

        let rows = reference::read_rows(&self.authoritative.pool, &self.authoritative.table, ids, deadline).await?;
        reference::sync_rows(&self.writer_lock, &copy.pool, &copy.table, ids, &rows, deadline).await?;
        Ok(())
    }
}

/// Repairs a copy, retrying with backoff until it is in sync or no longer exists.
async fn repair_with_retry(writer: ReferenceWriter, permits: Arc<Semaphore>, copy: CopyId) {
    let (collection, group) = copy;
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);

    loop {
        let permit = permits.acquire().await.expect("the semaphore is never closed");
        if let Err(error) = writer.repair_copy(copy).await {
            let error = error_chain(&*error);
            tracing::info!(%collection, %group, error, "failed to repair a reference copy; will retry");
        }
        drop(permit);

        if !writer.node.routing_table().catalog.stale_copies().contains(&copy) {
            return;
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Compares a copy at each interval, until it no longer exists.
async fn compare_periodically(writer: ReferenceWriter, permits: Arc<Semaphore>, copy: CopyId) {
    let (collection, group) = copy;
    let new_backoff = || Backoff::new(MIN_RETRY_DELAY, COMPARISON_INTERVAL);
    let mut backoff = new_backoff();

    while writer.node.routing_table().catalog.secondary_copies().contains(&copy) {
        let permit = permits.acquire().await.expect("the semaphore is never closed");
        let result = writer.mark_if_diverged(copy).await;
        drop(permit);

        if let Err(error) = result {
            tracing::debug!(%collection, %group, error = error_chain(&*error), "failed to compare a reference copy");
            sleep(backoff.next_delay()).await;
        } else {
            backoff = new_backoff();
            sleep(COMPARISON_INTERVAL).await;
        }
    }
}

impl CopyPair {
    async fn checksums_match(&self, deadline: Instant) -> Result<bool, RequestError> {
        let expiry_cutoff = SystemTime::now() + EXPIRY_MARGIN_WINDOW;
        let checksum = |target: ShardTarget| async move {
            let checksum = reference::checksum(&target.pool, &target.table, expiry_cutoff, deadline).await;
            checksum.map_err(|error| target.read_error(error))
        };

        let (authoritative, copy) = try_join(checksum(self.authoritative.clone()), checksum(self.copy.clone())).await?;
        Ok(authoritative == copy)
    }

    /// Reads the digests that follow `after` from both copies, and compares them with `diff_pages`.
    async fn diff_next_page(
        &self,
        after: Option<&EntryId>,
        deadline: Instant,
    ) -> Result<(Vec<EntryId>, Option<EntryId>), ShardError> {
        let Self { authoritative, copy, .. } = self;
        let expected = reference::digests(&authoritative.pool, &authoritative.table, after, PAGE_ROWS, deadline);
        let actual = reference::digests(&copy.pool, &copy.table, after, PAGE_ROWS, deadline);

        let (expected, actual) = try_join(expected, actual).await?;
        Ok(diff_pages(expected, actual, PAGE_ROWS))
    }
}

/// Compares one page of digests from each copy, over the ID range that both pages cover. Returns
/// the IDs that differ, and the end of that range if more rows may follow.
fn diff_pages(
    expected: Vec<(EntryId, i64)>,
    actual: Vec<(EntryId, i64)>,
    limit: usize,
) -> (Vec<EntryId>, Option<EntryId>) {
    let full_pages = [&expected, &actual].into_iter().filter(|rows| rows.len() >= limit);
    let end = full_pages.filter_map(|rows| rows.last()).map(|(id, _)| id.clone()).min();

    let expected = BTreeSet::from_iter(expected);
    let actual = BTreeSet::from_iter(actual);
    // Deduplicate: an ID whose digests differ appears once for each side.
    let ids: BTreeSet<&EntryId> = expected.symmetric_difference(&actual).map(|(id, _)| id).collect();

    let compared = ids.into_iter().filter(|id| end.as_ref().is_none_or(|end| *id <= end));
    (compared.cloned().collect(), end)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn id(key: u64) -> EntryId {
        EntryId { namespace: "n".parse().unwrap(), key: key.to_string().parse().unwrap() }
    }

    /// Repairs a copy page by page. Returns the result and the number of synchronized rows.
    fn simulate_repair(authoritative: &[(u64, i64)], copy: &[(u64, i64)], limit: usize) -> (Vec<(u64, i64)>, usize) {
        let mut copy = copy.to_vec();
        let mut after = None::<EntryId>;
        let mut synced = 0;
        loop {
            let page = |rows: &[(u64, i64)]| -> Vec<(EntryId, i64)> {
                let rows = rows.iter().map(|(key, digest)| (id(*key), *digest));
                rows.filter(|(id, _)| after.as_ref().is_none_or(|after| id > after)).take(limit).collect()
            };
            let (ids, end) = diff_pages(page(authoritative), page(&copy), limit);
            synced += ids.len();
            copy.retain(|(key, _)| !ids.contains(&id(*key)));
            copy.extend(authoritative.iter().filter(|(key, _)| ids.contains(&id(*key))));
            copy.sort_unstable();
            match end {
                Some(end) => after = Some(end),
                None => return (copy, synced),
            }
        }
    }

    #[test]
    fn repair_inserts_updates_and_deletes_only_differing_rows() {
        let authoritative: Vec<(u64, i64)> = [11, 12, 13, 20, 21, 30, 31, 32, 40].map(|key| (key, 1)).to_vec();
        let old = [(12, 0), (13, 1), (14, 1), (15, 1), (16, 1), (17, 1), (21, 1), (31, 0), (50, 1), (51, 1)];
        for limit in 1..12 {
            assert_eq!(simulate_repair(&authoritative, &old, limit), (authoritative.clone(), 13), "page size {limit}");
            assert_eq!(
                simulate_repair(&authoritative, &[], limit),
                (authoritative.clone(), 9),
                "page size {limit}, empty copy"
            );
            assert_eq!(
                simulate_repair(&authoritative, &authoritative, limit),
                (authoritative.clone(), 0),
                "page size {limit}, identical copy"
            );
            assert_eq!(simulate_repair(&[], &old, limit), (Vec::new(), 10), "page size {limit}, all rows deleted");
        }
    }
}
