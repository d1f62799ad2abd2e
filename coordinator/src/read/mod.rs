//! The read path: gets entries by ID, lists, counts, exports and backs them up, and lists
//! namespaces. Gets, lists and counts choose their replicas like searches. The others read primaries.

mod backup;
mod count;
mod cursor;
mod export;
mod list;
mod locate;
mod namespaces;
mod page_merger;
mod scatter;

use crate::routing::error::RequestError;
use crate::routing::failover_retry::FailoverWaiter;
use crate::routing::fan_out::limit_per_worker;
use crate::routing::layout::read_in_one_layout;
use crate::routing::replicas::{ReadPolicy, ReplicaPreference, ReplicaReader, ReplicaRouter};
use crate::routing::scope::{CollectionScope, RoutingWatch, ShardTarget};
use crate::routing::shard_latency::ShardLatency;
use crate::routing::worker_span;
use crate::traces;
use atoll_core::consistency::SessionToken;
use atoll_core::routing::ShardRoute;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_postgres::pool::{ShardError, WorkerPools};
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::{LsnTracking, ReadOutput, read};
use atoll_proto::api::entry::{Entry, EntryId, GetEntriesRequest, IncludeField};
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
    replicas: ReplicaRouter,
    latency: ShardLatency,
}

/// The options of a read, from its headers.
#[derive(Debug)]
pub struct ReadOptions {
    pub session: SessionToken,
    /// The namespaces that the request's API key may access.
    pub grant: NamespaceGrant,
    pub deadline: Instant,
}

/// The result of a read that standbys may serve.
#[derive(Debug)]
pub struct SessionRead<T> {
    pub value: T,
    /// The client's token, advanced by the WAL positions that a `session` read observed.
    pub session: SessionToken,
}

/// The state that all shard reads of one request share.
struct ReadContext<'a> {
    replicas: ReplicaReader<'a>,
    latency: &'a ShardLatency,
    deadline: Instant,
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
        replicas: ReplicaRouter,
        latency: ShardLatency,
    ) -> Self {
        Self { routing_watch, workers, cursor_signer, failover_waiter, replicas, latency }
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
    ) -> Result<SessionRead<Vec<Entry>>, RequestError> {
        let count = request.ids.len();
        if count > limits::MAX_BATCH_ENTRIES {
            let detail = format!("expected at most {} IDs, got {count}", limits::MAX_BATCH_ENTRIES);
            return Err(RequestError::invalid("/ids", detail));
        }
        check_include(&request.include)?;

        let scope = CollectionScope::resolve(&self.routing_watch, collection, &options.grant)?;
        let policy = ReadPolicy::new(&scope, request.consistency, request.max_staleness_ms)?;
        let context = &self.context(&scope, policy, options);

        let attempt = |scope: CollectionScope| async move { self.get_entries(&scope, request, context).await };
        let reading = read_in_one_layout(&self.routing_watch, &scope, options.deadline, attempt);
        let entries = reading.instrument(traces::phase("read")).await?;

        Ok(context.finish(entries))
    }

    async fn get_entries(
        &self,
        scope: &CollectionScope,
        request: &GetEntriesRequest,
        context: &ReadContext<'_>,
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
            let get = context.read_shard(target, move |target: ShardTarget, tracking| async move {
                read::get(&target.pool, &target.table, ids, None, &request.include, tracking, context.deadline).await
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
        let context = self.context(&scope, ReadPolicy::default(), &options);
        let count = match self.count_entries(&scope, &selected, &context).await {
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

    /// Starts a request's reads in the routing snapshot of `scope`.
    fn context(&self, scope: &CollectionScope, policy: ReadPolicy, options: &ReadOptions) -> ReadContext<'_> {
        let replicas = ReplicaReader::new(&self.replicas, policy, scope.routing.version, options.session.clone());

        ReadContext { replicas, latency: &self.latency, deadline: options.deadline }
    }
}

/// Rejects the field that only a hit has.
fn check_include(include: &[IncludeField]) -> Result<(), RequestError> {
    if include.contains(&IncludeField::Highlight) {
        return Err(RequestError::invalid("/include", "only a search can include highlight"));
    }

    Ok(())
}

impl ReadContext<'_> {
    /// Runs `read` on a replica in the target's group, and retries it across moves and failovers.
    async fn read_shard<T, F: Future<Output = Result<ReadOutput<T>, ShardError>>>(
        &self,
        target: &ShardTarget,
        read: impl Fn(ShardTarget, LsnTracking) -> F,
    ) -> Result<T, RequestError> {
        let read = &read;
        let read = |target: ShardTarget, tracking| async move {
            let span = worker_span::sql("read", &target);
            span.finish(read(target, tracking).await)
        };

        let started = Instant::now();
        let (target, result) = self.replicas.read(target, ReplicaPreference::Any, self.deadline, read).await;
        let output = result.map_err(|error| target.read_error(error))?;

        self.latency.record(&target, started);
        Ok(output)
    }

    fn finish<T>(&self, value: T) -> SessionRead<T> {
        SessionRead { value, session: self.replicas.session_token() }
    }
}
