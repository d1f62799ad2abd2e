//! Streams the entries of a collection or namespace, one shard after another and each shard in pages.
//!
//! An export is not a snapshot. Each page is a read of its own, which follows moves and failovers. If
//! resharding replaces an unfinished shard, the export continues with the new layout. It skips the rows
//! that it has passed in an earlier layout, so each row is sent once.

use super::EntryReader;
use crate::routing::error::RequestError;
use crate::routing::failover_retry::{FailoverWaiter, WaitPermit};
use crate::routing::scope::{CollectionScope, RoutingWatch, ShardTarget};
use crate::routing::worker_span;
use crate::traces;
use atoll_core::consistency::SessionToken;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_core::routing::{RoutingTable, ShardRoute};
use atoll_fairness::memory::MemoryError;
use atoll_fairness::{MemorySize, STREAM_CHANNEL_ITEMS, send_sized};
use atoll_postgres::pool::{ShardError, WorkerPools};
use atoll_postgres::sql::export::{self, ExportCursor, ExportPage};
use atoll_proto::api::entry::Entry;
use atoll_proto::types::shard_map::ShardMap;
use atoll_proto::{CatalogVersion, CollectionName, Namespace, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Timeout for one page, including its retries. A page may have to scan past many expired rows.
const PAGE_TIMEOUT: Duration = Duration::from_mins(5);
/// Delay before a page is read again after a lack of capacity or memory.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A running export or backup.
pub struct ReadStream<T> {
    /// The items. An error ends the stream early.
    pub items: mpsc::Receiver<Result<T, RequestError>>,
    /// The task that produces the items. If it panicked, the stream is incomplete even though it
    /// contains no error.
    pub producer: JoinHandle<()>,
}

/// The task that produces an export's entries.
struct ExportTask {
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    failover_waiter: FailoverWaiter,
    scope: CollectionScope,
    /// `None` exports all namespaces.
    namespace: Option<Namespace>,
    session: SessionToken,
    progress: ExportProgress,
    sender: mpsc::Sender<Result<Entry, RequestError>>,
}

/// The shards that an export has left, by layout version.
#[derive(Default)]
struct ExportProgress(BTreeMap<CatalogVersion, LayoutProgress>);

/// The shards that an export has left in one layout.
struct LayoutProgress {
    shard_map: Arc<ShardMap>,
    shards: BTreeMap<ShardId, ShardProgress>,
}

/// The state in which an export has left a shard.
enum ShardProgress {
    /// All rows of the range with this version were sent.
    Finished(CatalogVersion),
    /// Resharding replaced the shard. The rows before the cursor were sent.
    Interrupted(ExportCursor),
}

impl EntryReader {
    /// Starts an export. If a shard fails, the stream ends with an error, so an export is never
    /// silently partial.
    ///
    /// # Errors
    /// Fails if the collection is missing or not ready, or if `grant` does not cover the export.
    pub fn export(
        &self,
        collection: &CollectionName,
        namespace: Option<&Namespace>,
        session: SessionToken,
        grant: &NamespaceGrant,
    ) -> Result<ReadStream<Entry>, RequestError> {
        let scope = CollectionScope::resolve(&self.routing_watch, collection, grant)?;
        scope.authorize(namespace.map_or(AccessScope::All, AccessScope::Namespace))?;

        let (sender, items) = mpsc::channel(STREAM_CHANNEL_ITEMS);
        let mut task = ExportTask {
            routing_watch: self.routing_watch.clone(),
            workers: self.workers.clone(),
            failover_waiter: self.failover_waiter.clone(),
            scope,
            namespace: namespace.cloned(),
            session,
            progress: ExportProgress::default(),
            sender: sender.clone(),
        };

        let producer = tokio::spawn(traces::inherit(atoll_fairness::inherit(async move {
            let result = tokio::select! {
                result = task.run() => result,
                () = sender.closed() => return,
            };

            if let Err(error) = result {
                // Sending fails only if the client is gone.
                let _ = sender.send(Err(error)).await;
            }
        })));

        Ok(ReadStream { items, producer })
    }
}

impl ExportTask {
    /// Exports all shards. Each pass of the loop finishes a shard or adopts a newer layout.
    async fn run(&mut self) -> Result<(), RequestError> {
        while let Some(route) = self.next_route()? {
            let target = self.scope.shard_target(&self.workers, &route);
            if target.is_resharded(&self.routing_watch) {
                self.scope = self.scope.refresh(&self.routing_watch)?;
                continue;
            }

            let progress = Box::pin(self.export_shard(target)).await?;
            let is_resharded = matches!(progress, ShardProgress::Interrupted(_));
            self.progress.record(&self.scope.routing, route.shard, progress);
            if is_resharded {
                self.scope = self.scope.refresh(&self.routing_watch)?;
            }
        }

        Ok(())
    }

    /// Returns the first unfinished shard of the export's current layout.
    fn next_route(&self) -> Result<Option<ShardRoute>, RequestError> {
        let access = self.namespace.as_ref().map_or(AccessScope::All, AccessScope::Namespace);
        let routes = self.scope.routes(access)?;

        Ok(routes.iter().find(|route| !self.progress.is_finished(route)).cloned())
    }

    /// Sends a shard's rows, except those that the export has passed in an earlier layout.
    async fn export_shard(&self, target: ShardTarget) -> Result<ShardProgress, RequestError> {
        let layout_version = self.scope.routing.layout_version;
        let mut cursor = ExportCursor::default();

        loop {
            let (target, result) = self.read_page(&target, &cursor).await;

            // Tables are addressed by name, so check that the collection was not dropped and recreated.
            self.scope.refresh(&self.routing_watch)?;
            let ExportPage { entries, next } = match result {
                Ok(page) => page,
                Err(_) if target.is_resharded(&self.routing_watch) => return Ok(ShardProgress::Interrupted(cursor)),
                Err(error) => return Err(target.read_error(error)),
            };

            for entry in entries.rows {
                let bytes = entry.memory_bytes();
                let is_wanted = !self.progress.covers(layout_version, &entry.namespace, &entry.key);
                if is_wanted && !send_sized(&self.sender, Ok(entry), bytes).await {
                    return Err(RequestError::DeadlineExceeded);
                }
            }

            let Some(next) = next else { return Ok(ShardProgress::Finished(target.route.range_version)) };
            cursor = next;
        }
    }

    /// Reads one page from the shard's current primary, and returns the last target too. Waits out an
    /// overload, because the client cannot resume an export.
    async fn read_page(
        &self,
        target: &ShardTarget,
        cursor: &ExportCursor,
    ) -> (ShardTarget, Result<ExportPage, ShardError>) {
        let namespace = self.namespace.as_ref().map(Namespace::as_str);
        let deadline = Instant::now() + PAGE_TIMEOUT;
        let permit = WaitPermit::default();
        let read = |target: ShardTarget| async move {
            target.check_not_superseded(&self.session, self.scope.routing.version)?;
            let span = worker_span::sql("export", &target);
            span.finish(export::page(&target.pool, &target.table, namespace, cursor, deadline).await)
        };

        loop {
            let (target, result) = self.failover_waiter.read_with_failover(target, deadline, &permit, read).await;
            let is_overloaded =
                matches!(result, Err(ShardError::Overloaded { .. } | ShardError::Memory(MemoryError::Overloaded)));
            if !is_overloaded || Instant::now() + OVERLOAD_RETRY_DELAY >= deadline {
                return (target, result);
            }

            sleep(OVERLOAD_RETRY_DELAY).await;
        }
    }
}

impl ExportProgress {
    /// Records the state in which the export has left a shard of `routing`.
    fn record(&mut self, routing: &RoutingTable, shard: ShardId, progress: ShardProgress) {
        let new_layout = || LayoutProgress { shard_map: routing.shard_map().clone(), shards: BTreeMap::new() };
        let layout = self.0.entry(routing.layout_version).or_insert_with(new_layout);

        let previous = layout.shards.insert(shard, progress);
        debug_assert!(previous.is_none(), "a shard is exported only once in each layout");
    }

    /// Returns true if the shard has been exported, and its range has not changed since.
    fn is_finished(&self, route: &ShardRoute) -> bool {
        let mut visits = self.0.values().filter_map(|layout| layout.shards.get(&route.shard));
        visits.any(|progress| matches!(progress, ShardProgress::Finished(version) if *version == route.range_version))
    }

    /// Returns true if the export has passed an entry's ID in the shard to which it belonged. The shards
    /// of one layout do not overlap, so only the layouts before `current_layout` are checked.
    fn covers(&self, current_layout: CatalogVersion, namespace: &str, key: &str) -> bool {
        self.0.range(..current_layout).any(|(_, LayoutProgress { shard_map, shards })| {
            match shard_map.shard_of(namespace, key).and_then(|shard| shards.get(&shard)) {
                Some(ShardProgress::Finished(_)) => true,
                Some(ShardProgress::Interrupted(cursor)) => cursor.has_passed(namespace, key),
                None => false,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::layout::tests::routing_table;

    #[test]
    fn each_row_is_sent_once_whenever_the_layout_changes() {
        let layouts = [routing_table(&[]), routing_table(&[6, 9]), routing_table(&[10, 11, 12])];
        let rows: Vec<(String, String)> = (0..100)
            .flat_map(|number| [("large".to_owned(), number.to_string()), (number.to_string(), "key".to_owned())])
            .collect();
        for (first, second) in (0..=4).flat_map(|first| (0..=6).map(move |second| (first, second))) {
            let mut progress = ExportProgress::default();
            let mut sent = vec![0; rows.len()];
            for (routing, max_shards) in layouts.iter().zip([first, second, usize::MAX]) {
                let pending = routing.shards().iter().filter(|route| !progress.is_finished(route));
                let pending: Vec<&ShardRoute> = pending.take(max_shards).collect();
                for route in pending {
                    for ((namespace, key), count) in rows.iter().zip(&mut sent) {
                        let is_stored = routing.shard_map().shard_of(namespace, key) == Some(route.shard);
                        *count += u32::from(is_stored && !progress.covers(routing.layout_version, namespace, key));
                    }
                    progress.record(routing, route.shard, ShardProgress::Finished(route.range_version));
                    assert!(progress.is_finished(route));
                }
            }
            assert_eq!(sent, vec![1; rows.len()], "the layout changed after {first} and {second} more shards");
        }
    }
}
