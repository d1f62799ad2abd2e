//! Streams the entries of a collection or namespace, one shard after another. Each shard is read
//! from its own snapshot.
//!
//! If resharding replaces a shard before its turn, the export continues with the new layout. It
//! skips the rows that belonged to a finished shard, so each row is sent once.

use super::EntryReader;
use crate::routing::error::RequestError;
use crate::routing::scope::{CUTOVER_WAIT_TIMEOUT, CollectionScope, RoutingWatch, ShardTarget, retry_across_move};
use crate::routing::worker_span;
use crate::traces;
use atoll_core::consistency::SessionToken;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_core::routing::{RoutingTable, ShardRoute};
use atoll_fairness::STREAM_CHANNEL_ITEMS;
use atoll_postgres::pool::{ShardError, WorkerPools};
use atoll_postgres::sql::export;
use atoll_proto::api::entry::Entry;
use atoll_proto::types::shard_map::ShardMap;
use atoll_proto::{CatalogVersion, CollectionName, Namespace, ShardId};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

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
    scope: CollectionScope,
    /// `None` exports all namespaces.
    namespace: Option<Namespace>,
    session: SessionToken,
    progress: ExportProgress,
    sender: mpsc::Sender<Result<Entry, RequestError>>,
}

/// The shards that an export has finished, by layout version.
#[derive(Default)]
struct ExportProgress(BTreeMap<CatalogVersion, FinishedShards>);

/// The shards that an export has finished in one layout.
struct FinishedShards {
    shard_map: Arc<ShardMap>,
    range_versions: BTreeMap<ShardId, CatalogVersion>,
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
            scope,
            namespace: namespace.cloned(),
            session,
            progress: ExportProgress::default(),
            sender,
        };

        let producer = tokio::spawn(traces::inherit(atoll_fairness::inherit(async move {
            if let Err(error) = task.run().await {
                // Sending fails only if the client is gone.
                let _ = task.sender.send(Err(error)).await;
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

            let (target, result) = self.export_shard(target).await;
            match result {
                Ok(Some(_)) => {
                    // Tables are addressed by name, so check that the collection was not dropped
                    // and recreated.
                    self.scope.refresh(&self.routing_watch)?;
                    self.progress.finish(&self.scope.routing, &route);
                }
                Ok(None) => return Err(RequestError::DeadlineExceeded),
                // No row was sent, and the next pass adopts the new layout.
                Err(ShardError::Stale { .. }) if target.is_resharded(&self.routing_watch) => {}
                Err(error) => return Err(target.read_error(error)),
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

    /// Sends a shard's rows, except those of finished shards. Returns the last target, and the number
    /// of sent rows or `None` if the client is gone.
    async fn export_shard(&self, target: ShardTarget) -> (ShardTarget, Result<Option<u64>, ShardError>) {
        let Self { routing_watch, workers, scope, namespace, session, progress, sender } = self;
        let namespace = namespace.as_ref().map(Namespace::as_str);
        let catalog_version = scope.routing.version;
        let layout_version = scope.routing.layout_version;

        let export = |target: ShardTarget| async move {
            target.check_not_superseded(session, catalog_version)?;
            let is_wanted = |entry: &Entry| !progress.covers(layout_version, &entry.namespace, &entry.key);
            let span = worker_span::sql("export", &target);
            span.finish(export::export(&target.pool, &target.table, namespace, is_wanted, sender).await)
        };

        // Earlier shards may have taken hours, during which this one may have moved or failed over.
        let target = target.refresh(routing_watch, workers).unwrap_or(target);
        let result = export(target.clone()).await;

        // The latest routing table may be stale too. Retrying is safe, because no rows were sent if
        // the table or the primary was missing.
        let deadline = Instant::now() + CUTOVER_WAIT_TIMEOUT;
        retry_across_move(routing_watch, workers, target, deadline, export, result).await
    }
}

impl ExportProgress {
    /// Records that the shard at `route`, which comes from `routing`, has been exported.
    fn finish(&mut self, routing: &RoutingTable, route: &ShardRoute) {
        debug_assert!(!self.is_finished(route), "a shard is exported only once");

        let new_layout = || FinishedShards { shard_map: routing.shard_map().clone(), range_versions: BTreeMap::new() };
        let finished = self.0.entry(routing.layout_version).or_insert_with(new_layout);
        finished.range_versions.insert(route.shard, route.range_version);
    }

    /// Returns true if the shard has been exported, and its range has not changed since.
    fn is_finished(&self, route: &ShardRoute) -> bool {
        self.0.values().any(|finished| finished.range_versions.get(&route.shard) == Some(&route.range_version))
    }

    /// Returns true if an entry belonged to a shard when that shard was exported. The shards of one
    /// layout do not overlap, so only the layouts before `current_layout` are checked.
    fn covers(&self, current_layout: CatalogVersion, namespace: &str, key: &str) -> bool {
        self.0.range(..current_layout).any(|(_, FinishedShards { shard_map, range_versions })| {
            shard_map.shard_of(namespace, key).is_some_and(|shard| range_versions.contains_key(&shard))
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
                    progress.finish(routing, route);
                    assert!(progress.is_finished(route));
                }
            }
            assert_eq!(sent, vec![1; rows.len()], "the layout changed after {first} and {second} more shards");
        }
    }
}
