//! The routing table: an immutable snapshot of the catalog, indexed for requests and built once per
//! catalog version.
//!
//! A group is a primary with its standbys. A reference collection is not sharded: every group
//! stores a full copy.

use crate::catalog::{Catalog, Collection, Group};
use atoll_proto::api::admin::WorkerMode;
use atoll_proto::internal::agent::{DesiredState, PostgresAddress, shard_schema};
use atoll_proto::internal::catalog_copy::CatalogCopy;
use atoll_proto::types::shard_map::{ShardMap, ShardRange};
use atoll_proto::{CatalogVersion, CollectionName, Generation, GroupId, Namespace, ShardId, WorkerId};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};

/// The connections per server that coordinators leave free for the agent, replication and
/// operators.
const RESERVED_CONNECTIONS: u32 = 20;

/// A routing snapshot of the cluster. A request takes one when it starts, and may take a newer one
/// to retry after a move or a failover.
#[derive(Debug, Clone)]
pub struct RoutingTable {
    /// The version of `catalog`.
    pub version: CatalogVersion,
    /// The full catalog, for lookups that the table does not index.
    pub catalog: Arc<Catalog>,
    /// The version at which the last resharding job switched. Tables with the same layout version map
    /// every entry to the same shard.
    pub layout_version: CatalogVersion,
    shard_map: Arc<ShardMap>,
    /// Sorted by shard ID.
    shards: Vec<ShardRoute>,
    /// The routes of each isolated or spread namespace.
    dedicated: HashMap<Namespace, Vec<ShardRoute>>,
    reference: Option<ShardRoute>,
    collections: BTreeMap<CollectionName, Arc<Collection>>,
    /// The serialized catalog, once a worker has needed it.
    catalog_copy: OnceLock<CatalogCopy>,
}

/// The location of a shard.
#[derive(Debug, Clone)]
pub struct ShardRoute {
    pub shard: ShardId,
    /// The generation (version number) of the shard's placement, which a move increases.
    pub generation: Generation,
    /// The schema of the shard's tables. Its name includes the shard and the generation, so a
    /// request with a stale route finds no tables.
    pub schema: Arc<str>,
    /// The rows that the shard holds.
    pub range: ShardRange,
    /// The version at which the shard last gained or lost rows. Routes with the same shard and range
    /// version lead to the same rows.
    pub range_version: CatalogVersion,
    /// The owning group.
    pub group: GroupId,
    pub group_name: Arc<str>,
    /// The group's generation, which identifies its current primary.
    pub group_generation: Generation,
    /// The worker that serves writes and, by default, reads.
    pub primary: Arc<WorkerRoute>,
    /// The readable standbys, sorted by worker ID. Empty if the group has a single worker.
    pub standbys: StandbyRoutes,
}

/// A group's readable standbys: those in the in-sync set, except one that is being repaired with
/// `pg_rewind` or a base backup.
pub type StandbyRoutes = Arc<[Arc<WorkerRoute>]>;

/// The addresses and limits of a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerRoute {
    pub worker: WorkerId,
    pub name: String,
    /// The server's own address.
    pub postgres: PostgresAddress,
    pub pooler: Option<PoolerRoute>,
    /// An external server's system identifier. `None` for a managed server, which has the worker's name
    /// in a setting.
    pub external_identifier: Option<String>,
    /// The base URL of the worker's agent.
    pub agent_url: String,
    /// This coordinator's share of the server's `max_connections`, after the reserved connections.
    pub max_connections: u32,
    /// The number of CPU cores on the worker's machine.
    pub cores: u32,
    /// The catalog version from which this route was built.
    pub version: CatalogVersion,
}

/// A connection pooler in front of a worker's server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolerRoute {
    pub address: PostgresAddress,
    /// The system identifier of the server that the pooler must lead to.
    pub system_identifier: String,
}

impl WorkerRoute {
    /// Returns the address that coordinators connect to.
    pub fn connect_address(&self) -> &PostgresAddress {
        self.pooler.as_ref().map_or(&self.postgres, |pooler| &pooler.address)
    }
}

impl RoutingTable {
    /// Builds the table for `catalog`. Reuses the shard map of `previous` if the layout is unchanged.
    pub fn new(catalog: Arc<Catalog>, previous: Option<&RoutingTable>) -> Self {
        let layout_version = catalog.layout_version();
        let has_same_layout = |previous: &&RoutingTable| {
            previous.layout_version == layout_version
                && previous.shards.len() == catalog.placements.len()
                && previous.catalog.initial_shard_count() == catalog.initial_shard_count()
        };
        let shard_map = match previous.filter(has_same_layout) {
            Some(previous) => previous.shard_map.clone(),
            None => Arc::new(catalog.shard_map(previous.map(|previous| previous.shard_map.ring()))),
        };

        let shards = shard_routes(&catalog);
        debug_assert!(shards.is_sorted_by_key(|route| route.shard), "routes are looked up by binary search");

        let collections = catalog
            .collections
            .values()
            .map(|collection| (collection.name.clone(), Arc::new(collection.clone())))
            .collect();

        let mut dedicated: HashMap<Namespace, Vec<ShardRoute>> = HashMap::new();
        for route in &shards {
            if let Some(namespace) = route.range.namespace() {
                dedicated.entry(namespace.clone()).or_default().push(route.clone());
            }
        }

        let mut table = Self {
            version: catalog.version,
            catalog,
            layout_version,
            shard_map,
            shards,
            dedicated,
            reference: None,
            collections,
            catalog_copy: OnceLock::new(),
        };
        table.reference = table.reference_copies().into_iter().next();
        table
    }

    /// Returns a worker's desired state with a copy of the catalog, or `None` if the worker does not exist.
    pub fn desired_state(&self, worker: WorkerId) -> Option<DesiredState> {
        let worker = self.catalog.workers.get(&worker)?;
        let desired = self.catalog.desired_state(worker.group)?;
        Some(DesiredState { catalog: Some(self.catalog_copy().clone()), ..desired })
    }

    /// Returns the serialized catalog.
    pub fn catalog_copy(&self) -> &CatalogCopy {
        self.catalog_copy.get_or_init(|| CatalogCopy {
            version: self.version,
            json: serde_json::to_string(&*self.catalog).expect("the catalog serializes to JSON"),
        })
    }

    /// Returns the copy of the reference collections that serves reads and is written first. It is
    /// on the group that registered first, and shard moves do not affect it. Returns `None` before
    /// the initial placement.
    pub fn reference(&self) -> Option<&ShardRoute> {
        self.reference.as_ref()
    }

    /// Returns true if the shard is being moved, in which case its tables may briefly be
    /// unavailable.
    pub fn is_moving(&self, shard: ShardId) -> bool {
        self.catalog.active_move(shard).is_some()
    }

    /// Returns true once the initial placement has given every shard an owner.
    pub fn is_placed(&self) -> bool {
        !self.shards.is_empty()
    }

    /// Looks up a collection by name, regardless of its state.
    pub fn collection(&self, name: &CollectionName) -> Option<&Arc<Collection>> {
        self.collections.get(name)
    }

    /// Returns the route of an entry's shard, or `None` before the initial placement.
    pub fn route(&self, namespace: &Namespace, key: &str) -> Option<&ShardRoute> {
        self.shard(self.shard_map.shard_of(namespace.as_str(), key)?)
    }

    /// Returns the routes of a namespace's shards in shard order: several if the namespace is spread,
    /// and none before the initial placement.
    pub fn namespace_routes(&self, namespace: &Namespace) -> &[ShardRoute] {
        match self.dedicated.get(namespace) {
            Some(routes) => routes,
            None => self.ring_route(namespace.as_str()).map_or(&[], std::slice::from_ref),
        }
    }

    fn ring_route(&self, name: &str) -> Option<&ShardRoute> {
        self.shard(self.shard_map.ring_shard_of(name)?)
    }

    /// Returns the mapping from entries to shard IDs.
    pub fn shard_map(&self) -> &Arc<ShardMap> {
        &self.shard_map
    }

    /// Returns a shard's route, or `None` if the shard is not placed.
    pub fn shard(&self, shard: ShardId) -> Option<&ShardRoute> {
        self.shards.binary_search_by_key(&shard, |route| route.shard).ok().map(|index| &self.shards[index])
    }

    /// Returns all routes in shard order. Empty before the initial placement.
    pub fn shards(&self) -> &[ShardRoute] {
        &self.shards
    }

    /// Returns a route to each group's copy of the reference collections, including groups without
    /// shards. Every route uses the first shard as a placeholder. Empty before the initial
    /// placement.
    pub fn reference_copies(&self) -> Vec<ShardRoute> {
        let Some(first) = self.shards.first() else { return Vec::new() };
        let copy = |(id, group): (&GroupId, &Group)| {
            let (primary, standbys) = member_routes(&self.catalog, group);
            let group_name = group.name.as_str().into();
            let group_generation = group.generation;
            ShardRoute { group: *id, group_name, group_generation, primary, standbys, ..first.clone() }
        };

        self.catalog.groups.iter().map(copy).collect()
    }

    /// Returns a worker's route, or `None` if the catalog has no such worker.
    pub fn worker(&self, id: WorkerId) -> Option<WorkerRoute> {
        self.catalog.workers.contains_key(&id).then(|| worker_route(&self.catalog, id))
    }

    /// Returns the primary of every group, including groups without shards.
    pub fn primaries(&self) -> Vec<WorkerRoute> {
        self.catalog.groups.values().map(|group| worker_route(&self.catalog, group.primary)).collect()
    }
}

/// Returns the routes of all placed shards, sorted by shard ID.
fn shard_routes(catalog: &Catalog) -> Vec<ShardRoute> {
    let members: BTreeMap<GroupId, (Arc<WorkerRoute>, StandbyRoutes)> =
        catalog.groups.iter().map(|(id, group)| (*id, member_routes(catalog, group))).collect();

    let mut routes = Vec::with_capacity(catalog.placements.len());
    for (&shard, placement) in &catalog.placements {
        let group = &catalog.groups[&placement.group];
        let (primary, standbys) = members[&placement.group].clone();
        routes.push(ShardRoute {
            shard,
            generation: placement.generation,
            schema: shard_schema(shard, placement.generation).into(),
            range: catalog.shard_range(shard),
            range_version: catalog.range_version(shard),
            group: placement.group,
            group_name: group.name.as_str().into(),
            group_generation: group.generation,
            primary,
            standbys,
        });
    }
    routes
}

/// Returns the routes of a group's primary and readable standbys.
fn member_routes(catalog: &Catalog, group: &Group) -> (Arc<WorkerRoute>, StandbyRoutes) {
    let route = |id| Arc::new(worker_route(catalog, id));
    let is_repairing = |id| {
        group.replication.as_ref().is_some_and(|state| state.repairing.is_some_and(|replica| replica.worker == id))
    };

    let standbys = group.in_sync.iter().filter(|id| **id != group.primary && !is_repairing(**id));
    (route(group.primary), standbys.map(|id| route(*id)).collect())
}

fn worker_route(catalog: &Catalog, id: WorkerId) -> WorkerRoute {
    let worker = &catalog.workers[&id];
    let pooler = worker.pooler.clone().map(|address| {
        // A new standby's own record is outdated from its base backup until it registers again.
        let primary = catalog.primary(&catalog.groups[&worker.group]);
        PoolerRoute { address, system_identifier: primary.server_info.system_identifier.clone() }
    });
    let is_external = worker.mode == WorkerMode::External;

    // Divide by at least 2, so that a second coordinator can join and find its share free.
    let coordinators = u32::try_from(catalog.coordinators.len()).unwrap_or(u32::MAX).max(2);

    WorkerRoute {
        worker: id,
        name: worker.name.to_string(),
        postgres: worker.postgres.clone(),
        pooler,
        external_identifier: is_external.then(|| worker.server_info.system_identifier.clone()),
        agent_url: worker.agent_url.clone(),
        max_connections: worker.server_info.max_connections.saturating_sub(RESERVED_CONNECTIONS) / coordinators,
        cores: worker.server_info.cores,
        version: catalog.version,
    }
}

#[cfg(test)]
#[path = "table_tests.rs"]
mod tests;
