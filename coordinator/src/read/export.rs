//! Streams the entries of a collection or namespace, one shard after another. Each shard is read
//! from its own snapshot.

use super::EntryReader;
use crate::postgres::sql::export;
use crate::routing::error::RequestError;
use crate::routing::scope::{CUTOVER_WAIT_TIMEOUT, CollectionScope, ShardTarget, retry_across_move};
use atoll_core::consistency::SessionToken;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_proto::api::entry::Entry;
use atoll_proto::{CollectionName, Namespace};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Number of items that are buffered for a slow client.
pub(super) const STREAM_BUFFER_ITEMS: usize = 64;

/// A running export or backup.
pub struct ReadStream<T> {
    /// The items. An error ends the stream early.
    pub items: mpsc::Receiver<Result<T, RequestError>>,
    /// The task that produces the items. If it panicked, the stream is incomplete even though it
    /// contains no error.
    pub producer: JoinHandle<()>,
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
        let routes = match namespace {
            Some(namespace) => vec![scope.route(namespace)?.clone()],
            None => scope.routes(AccessScope::All)?.to_vec(),
        };
        let (namespace, catalog_version) = (namespace.cloned(), scope.routing.version);
        let (sender, items) = mpsc::channel(STREAM_BUFFER_ITEMS);
        let (routing_watch, workers) = (self.routing_watch.clone(), self.workers.clone());
        let producer = tokio::spawn(async move {
            let (namespace, session, sender) = (namespace.as_ref().map(Namespace::as_str), &session, &sender);
            let export = |target: ShardTarget| async move {
                target.check_not_superseded(session, catalog_version)?;
                export::export(&target.pool, &target.table, namespace, sender).await
            };
            for route in routes {
                let target = scope.shard_target(&workers, &route);
                // Earlier shards may have taken hours, during which this one may have moved or
                // failed over.
                let target = target.refresh(&routing_watch, &workers).unwrap_or(target);
                let result = export(target.clone()).await;
                // The latest routing table may be stale too. Retrying is safe, because no rows were
                // sent if the table or the primary was missing.
                let deadline = Instant::now() + CUTOVER_WAIT_TIMEOUT;
                let (target, result) =
                    retry_across_move(&routing_watch, &workers, target, deadline, export, result).await;
                let error = match result {
                    // Tables are addressed by name, so check that the collection was not dropped
                    // and recreated.
                    Ok(Some(_)) => match scope.refresh(&routing_watch) {
                        Ok(_) => continue,
                        Err(error) => error,
                    },
                    Ok(None) => RequestError::DeadlineExceeded,
                    Err(error) => target.read_error(error),
                };
                // Sending fails only if the client is gone.
                let _ = sender.send(Err(error)).await;
                return;
            }
        });
        Ok(ReadStream { items, producer })
    }
}
