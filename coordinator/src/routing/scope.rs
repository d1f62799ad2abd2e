//! Resolves a request's collection and namespaces to shard tables, and follows tables across moves.
//!
//! A request obtains routes only from [`CollectionScope::route`] and [`CollectionScope::routes`],
//! which check its grant (the namespaces that its API key may access), so authorization cannot be
//! forgotten. Requests also call [`CollectionScope::authorize`] up front. That rejects a whole
//! batch if one entry is forbidden, and keeps cached results from unauthorized callers.
//!
//! A move ends with a *cutover*, which switches the shard to its new group. Meanwhile the move
//! *fences* the old tables, so that statements block or find them missing (`ShardError::Stale`). A
//! *reference* collection is not sharded: every group has a full copy.

use crate::routing::error::RequestError;
use atoll_core::catalog::Collection;
use atoll_core::consistency::SessionToken;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_core::routing::{RoutingTable, ShardRoute, WorkerRoute};
use atoll_postgres::pool::{ShardError, WorkerPool, WorkerPools};
use atoll_postgres::sql::ShardTable;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::moves::MAX_WRITE_PAUSE_MS_RANGE;
use atoll_proto::api::problem::ShardFailure;
use atoll_proto::{
    CatalogVersion, CollectionId, CollectionName, Distribution, Durability, GroupId, Namespace, ShardId,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Provides the latest routing table, a snapshot derived from one catalog version.
pub type RoutingWatch = watch::Receiver<Arc<RoutingTable>>;

/// Maximum time that a request waits for a shard's cutover. Its own deadline may expire first.
pub const CUTOVER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
const _: () = assert!((*MAX_WRITE_PAUSE_MS_RANGE.end() as u128) < CUTOVER_WAIT_TIMEOUT.as_millis());
/// Delay before a missing table is retried while its move may hold the fence. Each step of a move
/// updates the routing table and ends the wait early, but the update may be late.
const FENCED_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Delay before a missing table is retried if the routing table shows no fence. Either the routing
/// table is stale, or the table is already back.
const UNFENCED_RETRY_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of times that a read follows a shard to a new location.
const MAX_RELOCATIONS: usize = 3;
/// Maximum time to wait for a catalog version that a session has seen on another coordinator. The
/// request's own deadline may expire first.
const CATALOG_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The outcome of [`ShardTarget::follow_move`].
#[derive(Debug)]
pub enum Relocation {
    /// The table's location according to the latest routing table.
    Found(ShardTarget),
    /// The shard is still being moved. Retry at this target, where the table may reappear.
    MoveInProgress(ShardTarget),
    /// The latest routing table has no such table, or the shard was resharded.
    NotFound,
    /// The shard was still being moved when the wait timed out.
    TimedOut,
}

/// An active collection as one request sees it: a routing snapshot and the namespaces that the
/// request may access.
#[derive(Debug, Clone)]
pub struct CollectionScope {
    /// The routing snapshot that is used throughout the request.
    pub routing: Arc<RoutingTable>,
    /// The collection's own name, even if the request used an alias.
    pub name: CollectionName,
    pub collection: Arc<Collection>,
    /// The namespaces that the request may access.
    pub grant: NamespaceGrant,
    /// The durability that a write has requested in place of the collection's.
    pub requested_durability: Option<Durability>,
}

/// A collection's table in one shard, and the connection pool through which to query it.
#[derive(Debug, Clone)]
pub struct ShardTarget {
    pub route: ShardRoute,
    pub table: ShardTable,
    /// The pool of the worker to query: the primary, or a standby for some reads.
    pub pool: Arc<WorkerPool>,
    /// The catalog version that created or last changed the collection.
    pub collection_version: CatalogVersion,
    /// The collection's name, which can differ from the table's.
    collection: CollectionName,
    /// Already applied to the settings of `table`. A retry at another location applies it again.
    requested_durability: Option<Durability>,
}

impl CollectionScope {
    /// Looks up a collection by its name or an alias in the latest routing table.
    ///
    /// # Errors
    /// Fails if the collection is missing, being created or being dropped, or if the shards have
    /// not been placed yet.
    pub fn resolve(
        routing_watch: &RoutingWatch,
        name: &CollectionName,
        grant: &NamespaceGrant,
    ) -> Result<Self, RequestError> {
        let routing = routing_watch.borrow().clone();
        let Some(collection) = routing.collection(routing.catalog.resolve_alias(name)).cloned() else {
            return Err(RequestError::CollectionNotFound(name.clone()));
        };

        if !routing.is_placed() {
            let registered = routing.catalog.full_groups().count();
            let expected = routing.catalog.cluster.as_ref().map_or(1, |cluster| cluster.initial_groups);
            return Err(RequestError::ShardsNotPlaced { registered, expected });
        }

        match collection.state {
            CollectionState::Active => {
                let name = collection.name.clone();
                Ok(Self { routing, name, collection, grant: grant.clone(), requested_durability: None })
            }
            CollectionState::Creating => Err(RequestError::CollectionNotReady(name.clone())),
            CollectionState::Dropping => Err(RequestError::CollectionNotFound(name.clone())),
        }
    }

    /// Makes this scope's writes commit with `requested` durability, if it is set.
    ///
    /// # Errors
    /// Fails if the collection is `ephemeral`, because no commit makes an unlogged table durable.
    pub fn with_durability(self, requested: Option<Durability>) -> Result<Self, RequestError> {
        debug_assert!(requested != Some(Durability::Ephemeral), "only a collection can be ephemeral");

        if requested.is_some() && self.collection.settings.durability == Durability::Ephemeral {
            let detail = "the collection is ephemeral, so no write to it is durable; omit X-Durability, or change the \
                          collection's durability";
            return Err(RequestError::invalid("", detail));
        }

        Ok(Self { requested_durability: requested, ..self })
    }

    /// Resolves the same collection against the latest routing table.
    ///
    /// # Errors
    /// Fails like [`Self::resolve`], and also if the collection was dropped and its name reused, or if
    /// it has switched to another model.
    pub fn refresh(&self, routing_watch: &RoutingWatch) -> Result<Self, RequestError> {
        let current = self.refresh_across_reembed(routing_watch)?;
        if current.collection_id() != self.collection_id() {
            return Err(RequestError::Reembedded(self.name.clone()));
        }

        Ok(current)
    }

    /// Like [`Self::refresh`], but follows the switch of a re-embedding job. If the collection's ID has
    /// changed, the caller must discard its vectors.
    pub fn refresh_across_reembed(&self, routing_watch: &RoutingWatch) -> Result<Self, RequestError> {
        let current = Self::resolve(routing_watch, &self.name, &self.grant)?;
        let is_reembedded = current.name == self.name && current.collection.table.is_some();
        if current.collection_id() != self.collection_id() && !is_reembedded {
            return Err(RequestError::CollectionNotFound(self.name.clone()));
        }

        Ok(Self { requested_durability: self.requested_durability, ..current })
    }

    /// Checks that the request's grant covers `access`. The result does not reveal whether the
    /// namespaces exist.
    ///
    /// # Errors
    /// Returns [`RequestError::NamespaceForbidden`] if it does not.
    pub fn authorize(&self, access: AccessScope<'_>) -> Result<(), RequestError> {
        if self.grant.covers(access) { Ok(()) } else { Err(RequestError::NamespaceForbidden) }
    }

    /// Calls [`Self::authorize`] for each namespace.
    pub fn authorize_namespaces<'a>(
        &self,
        mut namespaces: impl Iterator<Item = &'a Namespace>,
    ) -> Result<(), RequestError> {
        if self.grant.namespaces().is_none() {
            return Ok(());
        }

        namespaces.try_for_each(|namespace| self.authorize(AccessScope::Namespace(namespace)))
    }

    /// Calls [`Self::authorize`] for a search's namespaces. A search is rejected rather than
    /// silently narrowed to the permitted ones.
    pub fn authorize_search(&self, scope: &SearchScope) -> Result<(), RequestError> {
        match scope {
            SearchScope::Namespaces(namespaces) => self.authorize_namespaces(namespaces.iter()),
            SearchScope::Prefix(prefix) => self.authorize(AccessScope::Prefix(prefix)),
            SearchScope::All => self.authorize(AccessScope::All),
        }
    }

    /// Authorizes access to a namespace and returns the route to one of its entries.
    pub fn route(&self, namespace: &Namespace, key: &str) -> Result<&ShardRoute, RequestError> {
        self.authorize(AccessScope::Namespace(namespace))?;

        let route = match self.collection.settings.distribution {
            Distribution::Hash => self.routing.route(namespace, key),
            Distribution::Reference => self.routing.reference(),
        };
        Ok(route.expect("`resolve` rejects a routing table without placements"))
    }

    /// Authorizes `access` and returns the routes to its rows: a single namespace's shards, or
    /// else all shards. A reference collection is read from a single copy.
    pub fn routes(&self, access: AccessScope<'_>) -> Result<&[ShardRoute], RequestError> {
        self.authorize(access)?;

        Ok(match (self.collection.settings.distribution, access) {
            (Distribution::Hash, AccessScope::Namespace(name)) => self.routing.namespace_routes(name),
            (Distribution::Hash, AccessScope::Prefix(_) | AccessScope::All) => self.routing.shards(),
            (Distribution::Reference, _) => self.routing.reference().map_or(&[], std::slice::from_ref),
        })
    }

    /// Authorizes a search's namespaces and returns the groups that store them.
    pub fn groups_for(&self, scope: &SearchScope) -> Result<BTreeSet<GroupId>, RequestError> {
        let routes = match scope {
            SearchScope::Namespaces(namespaces) => {
                let mut groups = BTreeSet::new();
                for namespace in namespaces {
                    let routes = self.routes(AccessScope::Namespace(namespace))?;
                    groups.extend(routes.iter().map(|route| route.group));
                }
                return Ok(groups);
            }
            SearchScope::Prefix(prefix) => self.routes(AccessScope::Prefix(prefix))?,
            SearchScope::All => self.routes(AccessScope::All)?,
        };

        Ok(routes.iter().map(|route| route.group).collect())
    }

    /// Returns the collection's ID in this routing snapshot.
    pub fn collection_id(&self) -> Option<CollectionId> {
        self.routing.catalog.collection(&self.name).map(|(id, _)| id)
    }

    /// Returns the shard by which agents identify the table at `route`. `None` for a reference
    /// collection, whose table belongs to no shard.
    pub fn table_shard(&self, route: &ShardRoute) -> Option<ShardId> {
        match self.collection.settings.distribution {
            Distribution::Hash => Some(route.shard),
            Distribution::Reference => None,
        }
    }

    /// Returns the collection's table on the primary of `route`.
    pub fn shard_target(&self, workers: &WorkerPools, route: &ShardRoute) -> ShardTarget {
        let requested_durability = self.requested_durability;
        let mut table = ShardTable::new(route, self.collection.table_name(), &self.collection.settings);
        table.original_id = self.collection.original_id;

        // The collection may have become ephemeral since the request began.
        if let Some(durability) = requested_durability.filter(|_| table.settings.durability != Durability::Ephemeral) {
            table.settings.durability = durability;
        }

        ShardTarget {
            route: route.clone(),
            table,
            pool: workers.pool(&route.primary),
            collection_version: self.collection.changed_at,
            collection: self.name.clone(),
            requested_durability,
        }
    }
}

impl ShardTarget {
    /// Returns the same table on another member of its group.
    pub fn on_member(&self, workers: &WorkerPools, member: &WorkerRoute) -> Self {
        Self { pool: workers.pool(member), ..self.clone() }
    }

    /// Returns whether the target is on its group's primary.
    pub fn is_primary(&self) -> bool {
        self.pool.worker_id() == self.route.primary.worker
    }

    /// Checks that the session has not seen a newer primary of this group. `catalog_version` is the
    /// version that the request started with.
    ///
    /// # Errors
    /// Returns [`ShardError::Superseded`] if it has, because this primary may lack the session's
    /// writes.
    pub fn check_not_superseded(
        &self,
        session: &SessionToken,
        catalog_version: CatalogVersion,
    ) -> Result<(), ShardError> {
        if session.has_newer_generation(self.route.group, self.route.group_generation, catalog_version) {
            return Err(ShardError::Superseded { worker: self.pool.worker().to_owned() });
        }

        Ok(())
    }

    /// Resolves the same table against the latest routing table. Returns `None` if it no longer
    /// exists, or if resharding has changed the rows that it holds.
    pub fn refresh(&self, routing_watch: &RoutingWatch, workers: &WorkerPools) -> Option<Self> {
        // The original route was authorized, and the new one leads to the same rows.
        let latest = CollectionScope::resolve(routing_watch, &self.collection, &NamespaceGrant::unrestricted()).ok()?;
        let latest = CollectionScope { requested_durability: self.requested_durability, ..latest };

        // The collection was re-embedded, or it was dropped and its name is now an alias of another.
        if latest.collection.table_name() != self.table.collection() {
            return None;
        }
        // A collection that was recreated with other immutable settings takes different vectors, or
        // distributes its rows differently.
        if latest.collection.settings.changed_immutable_field(&self.table.settings).is_some() {
            return None;
        }

        match latest.collection.settings.distribution {
            Distribution::Hash => {
                let route = latest.routing.shard(self.route.shard)?;
                (route.range_version == self.route.range_version).then(|| latest.shard_target(workers, route))
            }
            Distribution::Reference => {
                let copies = latest.routing.reference_copies();
                let group_copy = copies.iter().find(|copy| copy.group == self.route.group)?;
                Some(latest.shard_target(workers, group_copy))
            }
        }
    }

    /// Returns true if a resharding job has replaced this shard. The request must then be routed
    /// again.
    pub fn is_resharded(&self, routing_watch: &RoutingWatch) -> bool {
        let range_version = routing_watch.borrow().shard(self.route.shard).map(|route| route.range_version);
        self.table.settings.distribution == Distribution::Hash && range_version != Some(self.route.range_version)
    }

    /// Locates a table that was missing at this target. If its shard is being moved, first waits
    /// briefly for the move to progress. A move that is rolled back leaves the table where it was.
    pub async fn follow_move(&self, routing_watch: &RoutingWatch, workers: &WorkerPools, until: Instant) -> Relocation {
        let shard = self.route.shard;
        let schema = &self.route.schema;
        let has_moved = |routing: &RoutingTable| routing.shard(shard).is_none_or(|route| route.schema != *schema);

        let mut routing_watch = routing_watch.clone();
        let routing = routing_watch.borrow_and_update().clone();
        if has_moved(&routing) || !routing.is_moving(shard) {
            return self.refresh(&routing_watch, workers).map_or(Relocation::NotFound, Relocation::Found);
        }

        let move_state = |routing: &RoutingTable| {
            let (id, job) = routing.catalog.active_move(shard)?;
            Some((id, job.changed_at, job.may_block_writes()))
        };
        let before = move_state(&routing);
        let is_fenced = before.is_some_and(|(_, _, may_fence)| may_fence);
        let delay = if is_fenced { FENCED_RETRY_DELAY } else { UNFENCED_RETRY_DELAY };
        let retry_at = until.min(Instant::now() + delay);

        let changed = routing_watch.wait_for(|routing| has_moved(routing) || move_state(routing) != before);
        let outcome = timeout_at(retry_at, changed).await.map(|routing| routing.map(|routing| has_moved(&routing)));
        let moved = match outcome {
            Ok(Ok(has_moved)) => has_moved,
            // The channel is closed because the coordinator is shutting down.
            Ok(Err(_)) => {
                sleep_until(retry_at).await;
                false
            }
            Err(_) => false,
        };
        if !moved && Instant::now() >= until {
            return Relocation::TimedOut;
        }

        match self.refresh(&routing_watch, workers) {
            Some(target) if moved => Relocation::Found(target),
            Some(target) => Relocation::MoveInProgress(target),
            None => Relocation::NotFound,
        }
    }

    /// Describes this shard's failure for a response.
    pub fn failure(&self, error: &ShardError) -> ShardFailure {
        ShardFailure { shard: self.route.shard, group: self.route.group_name.to_string(), reason: error.reason() }
    }

    /// Converts a shard error into the error of a single-shard read.
    pub fn read_error(&self, error: ShardError) -> RequestError {
        RequestError::ShardsFailed { failures: vec![self.failure(&error)], total: 1, cause: Box::new(error) }
    }

    /// Converts a shard error into the error of a single-shard write.
    pub fn write_error(&self, error: ShardError) -> RequestError {
        if error.outcome_unknown() {
            RequestError::OutcomeUnknown { cause: Box::new(error) }
        } else {
            self.read_error(error)
        }
    }
}

/// Waits until the routing table has reached `version`. Returns `false` on timeout or shutdown.
pub async fn wait_for_catalog_version(
    routing_watch: &RoutingWatch,
    version: CatalogVersion,
    deadline: Instant,
) -> bool {
    let mut routing_watch = routing_watch.clone();
    let reached = routing_watch.wait_for(|routing| routing.version >= version);
    let until = deadline.min(Instant::now() + CATALOG_WAIT_TIMEOUT);

    timeout_at(until, reached).await.is_ok_and(|routing| routing.is_ok())
}

/// Runs `read` at `target`, and retries with the latest routing table if that may help: the shard
/// may have moved, or its server may have restarted. Returns the last target and its result.
pub async fn read_with_retry<T, F: Future<Output = Result<T, ShardError>>>(
    routing_watch: &RoutingWatch,
    workers: &WorkerPools,
    target: &ShardTarget,
    deadline: Instant,
    read: impl Fn(ShardTarget) -> F,
) -> (ShardTarget, Result<T, ShardError>) {
    let read = &read;
    let read = |target: ShardTarget| async move {
        let primary = target.is_primary().then(|| target.pool.clone());
        reject_if_demoted(primary, read(target).await?)
    };

    let result = read(target.clone()).await;
    if matches!(result, Err(ShardError::Stale { .. })) {
        return Box::pin(retry_across_move(routing_watch, workers, target.clone(), deadline, read, result)).await;
    }

    if let Err(error) = &result
        && let Some(latest) = target.refresh(routing_watch, workers)
        && (is_retryable_read(error) || latest.pool.worker_id() != target.pool.worker_id())
    {
        let result = read(latest.clone()).await;
        return (latest, result);
    }

    (target.clone(), result)
}

/// Discards a result that was meant to come from a primary if the server is now a standby. A stale
/// routing table may still name that server, which can lag behind acknowledged writes.
fn reject_if_demoted<T>(primary: Option<Arc<WorkerPool>>, result: T) -> Result<T, ShardError> {
    if let Some(pool) = primary.filter(|pool| pool.is_standby()) {
        // An externally managed server may keep its connections open across a promotion. Only a new
        // connection detects its current role.
        pool.close_idle();
        return Err(ShardError::Superseded { worker: pool.worker().to_owned() });
    }

    Ok(result)
}

/// Retries a read whose first `result` was a missing table. Follows the shard to its new location,
/// and keeps retrying while it is being moved. Returns any other `result` unchanged.
pub async fn retry_across_move<T, F: Future<Output = Result<T, ShardError>>>(
    routing_watch: &RoutingWatch,
    workers: &WorkerPools,
    mut target: ShardTarget,
    deadline: Instant,
    read: impl Fn(ShardTarget) -> F,
    mut result: Result<T, ShardError>,
) -> (ShardTarget, Result<T, ShardError>) {
    let until = deadline.min(Instant::now() + CUTOVER_WAIT_TIMEOUT);
    let mut relocations = 0;

    while relocations < MAX_RELOCATIONS && matches!(result, Err(ShardError::Stale { .. })) {
        target = match target.follow_move(routing_watch, workers, until).await {
            Relocation::Found(found) => {
                relocations += 1;
                found
            }
            Relocation::MoveInProgress(unchanged) => unchanged,
            Relocation::NotFound | Relocation::TimedOut => break,
        };
        result = read(target.clone()).await;
    }

    (target, result)
}

/// Returns whether a read that failed with `error` may be retried immediately.
fn is_retryable_read(error: &ShardError) -> bool {
    match error {
        ShardError::ConnectionLost { .. }
        | ShardError::Superseded { .. }
        | ShardError::Stale { .. }
        | ShardError::Conflict { .. } => true,
        ShardError::Unreachable { .. }
        | ShardError::DeadlineExceeded { .. }
        | ShardError::InDoubt { .. }
        | ShardError::StatementTimeout { .. }
        | ShardError::Fenced { .. }
        | ShardError::Overloaded { .. }
        | ShardError::StaleBatch { .. }
        | ShardError::IndexUnavailable { .. }
        | ShardError::PermissionDenied { .. }
        | ShardError::Memory(_)
        | ShardError::Rejected { .. }
        | ShardError::MalformedRow { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_common::PostgresTls;
    use atoll_core::catalog::testing;
    use atoll_postgres::pool::PoolSettings;

    /// Returns a routing table with one collection that has these settings.
    fn routing_table((distribution, dimensions): (Distribution, Option<u32>)) -> Arc<RoutingTable> {
        let mut catalog = testing::two_groups(&["w1", "w2"]);
        for collection in catalog.collections.values_mut() {
            collection.settings.distribution = distribution;
            collection.settings.dimensions = dimensions;
        }
        Arc::new(RoutingTable::new(Arc::new(catalog), None))
    }

    fn worker_pools() -> WorkerPools {
        WorkerPools::new(PoolSettings {
            password: "".into(),
            tls: PostgresTls::off(),
            pool_size: 2,
            max_waiters: 1,
            statement_timeout: Duration::from_secs(1),
        })
    }

    #[tokio::test]
    async fn retries_keep_the_requested_durability() {
        let workers = worker_pools();
        let (_sender, routing_watch) = watch::channel(routing_table((Distribution::Hash, None)));
        let name = routing_watch.borrow().catalog.collections.values().next().unwrap().name.clone();
        let scope = CollectionScope::resolve(&routing_watch, &name, &NamespaceGrant::unrestricted()).unwrap();

        let scope = scope.with_durability(Some(Durability::Local)).unwrap().refresh(&routing_watch).unwrap();
        let target = scope.shard_target(&workers, scope.route(&"a".parse().unwrap(), "key").unwrap());
        let target = target.refresh(&routing_watch, &workers).unwrap();

        assert_eq!(scope.collection.settings.durability, Durability::Quorum);
        assert_eq!(target.table.settings.durability, Durability::Local);
    }

    #[tokio::test]
    async fn refresh_fails_if_immutable_settings_changed() {
        let workers = worker_pools();
        let hash = (Distribution::Hash, Some(3));
        let reference = (Distribution::Reference, Some(3));
        for (before, after) in [(hash, reference), (reference, hash), (hash, (Distribution::Hash, None))] {
            let (sender, routing_watch) = watch::channel(routing_table(before));
            let name = routing_watch.borrow().catalog.collections.values().next().unwrap().name.clone();
            let scope = CollectionScope::resolve(&routing_watch, &name, &NamespaceGrant::unrestricted()).unwrap();
            let target = scope.shard_target(&workers, scope.route(&"a".parse().unwrap(), "key").unwrap());
            assert!(target.refresh(&routing_watch, &workers).is_some());
            sender.send_replace(routing_table(after));
            assert!(target.refresh(&routing_watch, &workers).is_none());
        }
    }
}
