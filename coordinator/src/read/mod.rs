//! The read path: gets entries by ID, lists, counts, exports and backs them up, and lists
//! namespaces. All reads go to primaries.

mod backup;
mod cursor;
mod export;
mod list;
mod locate;
mod namespaces;
mod page_merger;
mod scatter;

use crate::routing::error::RequestError;
use crate::routing::failover_retry::{FailoverWaiter, WaitPermit};
use crate::routing::fan_out::limit_per_worker;
use crate::routing::layout::read_in_one_layout;
use crate::routing::scope::{CollectionScope, RoutingWatch, ShardTarget};
use crate::routing::worker_span;
use crate::traces;
use atoll_core::consistency::SessionToken;
use atoll_core::routing::ShardRoute;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_postgres::pool::{ShardError, WorkerPools};
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::read;
use atoll_proto::api::entry::{Entry, EntryId, GetEntriesRequest};
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Namespace, ShardId, error_chain};
pub use backup::BackupItem;
pub use cursor::CursorSigner;
pub use export::ReadStream;
use futures::future::try_join_all;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::time::Instant;
use tracing::Instrument;

/// Serves all reads other than searches.
#[derive(Clone)]
pub struct EntryReader {
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    cursor_signer: CursorSigner,
    failover_waiter: FailoverWaiter,
}

/// Per-request state of a read.
#[derive(Debug)]
pub struct ReadOptions {
    session: SessionToken,
    grant: NamespaceGrant,
    deadline: Instant,
    /// Permit to wait for a failover, shared by all shard reads of the request.
    wait_permit: WaitPermit,
}

impl ReadOptions {
    /// Creates the options for a request with this session token and deadline. `grant` holds the
    /// namespaces that the request's API key may access.
    pub fn new(session: SessionToken, grant: NamespaceGrant, deadline: Instant) -> Self {
        Self { session, grant, deadline, wait_permit: WaitPermit::default() }
    }
}

/// The location and size of a namespace.
#[derive(Debug, Clone)]
pub struct NamespaceLocation {
    /// The route of the namespace's first shard.
    pub route: ShardRoute,
    /// The namespace's shards, in ascending order. Empty for a reference collection, of which every
    /// group has a full copy.
    pub shards: Vec<ShardId>,
    /// Number of entries. `None` if counting failed or timed out.
    pub count: Option<u64>,
}

impl EntryReader {
    pub fn new(
        routing_watch: RoutingWatch,
        workers: Arc<WorkerPools>,
        cursor_signer: CursorSigner,
        failover_waiter: FailoverWaiter,
    ) -> Self {
        Self { routing_watch, workers, cursor_signer, failover_waiter }
    }

    /// Returns the requested entries in request order, omitting those that do not exist.
    ///
    /// # Errors
    /// Fails if the request is invalid or unauthorized, or if any shard fails.
    pub async fn get(
        &self,
        collection: &CollectionName,
        request: &GetEntriesRequest,
        options: &ReadOptions,
    ) -> Result<Vec<Entry>, RequestError> {
        let count = request.ids.len();
        if count > limits::MAX_BATCH_ENTRIES {
            let detail = format!("expected at most {} IDs, got {count}", limits::MAX_BATCH_ENTRIES);
            return Err(RequestError::invalid("/ids", detail));
        }

        let scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        let attempt = |scope: CollectionScope| async move { self.get_entries(&scope, request, options).await };
        let reading = read_in_one_layout(&self.routing_watch, &scope, options.deadline, attempt);
        reading.instrument(traces::phase("read")).await
    }

    async fn get_entries(
        &self,
        scope: &CollectionScope,
        request: &GetEntriesRequest,
        options: &ReadOptions,
    ) -> Result<Vec<Entry>, RequestError> {
        let mut by_shard: BTreeMap<ShardId, (ShardTarget, Vec<EntryId>)> = BTreeMap::new();
        for id in &request.ids {
            let route = scope.route(&id.namespace, id.key.as_str())?;
            let (_, ids) =
                by_shard.entry(route.shard).or_insert_with(|| (scope.shard_target(&self.workers, route), Vec::new()));
            ids.push(id.clone());
        }

        let mut gets = Vec::new();
        for (target, ids) in by_shard.values() {
            let get = self.read_shard(scope, target, options, move |target: ShardTarget| async move {
                read::get(&target.pool, &target.table, ids, None, &request.include, options.deadline).await
            });
            gets.push((target.pool.worker_id(), get));
        }
        let entries = try_join_all(limit_per_worker(gets)).await?.into_iter().flatten();

        let mut found: HashMap<(String, String), Entry> =
            entries.map(|entry| ((entry.namespace.clone(), entry.key.clone()), entry)).collect();
        let requested_ids = request.ids.iter().map(|id| (id.namespace.to_string(), id.key.to_string()));
        Ok(requested_ids.filter_map(|id| found.remove(&id)).collect())
    }

    /// Returns a namespace's location and entry count.
    ///
    /// The location comes from the catalog and is needed most when the server is down. Counting is
    /// therefore best-effort, and gets only 75% of the remaining time.
    ///
    /// # Errors
    /// Fails if the collection is missing or not ready, or if the namespace is not authorized.
    pub async fn locate_namespace(
        &self,
        collection: &CollectionName,
        namespace: &Namespace,
        mut options: ReadOptions,
    ) -> Result<NamespaceLocation, RequestError> {
        let scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        scope.authorize(AccessScope::Namespace(namespace))?;

        let now = Instant::now();
        options.deadline = now + options.deadline.saturating_duration_since(now) * 3 / 4;

        let selected = SearchScope::Namespaces(vec![namespace.clone()]);
        let count = match self.count_entries(&scope, &selected, None, &options).await {
            Ok(count) => Some(count),
            Err(error) => {
                tracing::debug!(error = error_chain(&error), "failed to count the namespace's entries");
                None
            }
        };

        // The count may have waited for a cutover.
        let scope = scope.refresh(&self.routing_watch)?;
        let routes = scope.routes(AccessScope::Namespace(namespace))?;
        let route = routes.first().expect("every namespace has a shard once the shards are placed").clone();
        let shards = routes.iter().filter_map(|route| scope.table_shard(route)).collect();

        Ok(NamespaceLocation { route, shards, count })
    }

    /// Runs `read` on the target's primary, and retries it across moves and failovers.
    async fn read_shard<T, F: Future<Output = Result<T, ShardError>>>(
        &self,
        scope: &CollectionScope,
        target: &ShardTarget,
        options: &ReadOptions,
        read: impl Fn(ShardTarget) -> F,
    ) -> Result<T, RequestError> {
        let read = &read;
        let catalog_version = scope.routing.version;
        let read = |target: ShardTarget| async move {
            target.check_not_superseded(&options.session, catalog_version)?;
            let span = worker_span::sql("read", &target);
            span.finish(read(target).await)
        };

        let (target, result) =
            self.failover_waiter.read_with_failover(target, options.deadline, &options.wait_permit, read).await;
        result.map_err(|error| target.read_error(error))
    }
}
