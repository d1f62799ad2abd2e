//! Derives a shard's largest namespace and its query load from the agents' statuses.

use super::AgentStatusCache;
use atoll_core::catalog::Catalog;
use atoll_core::rebalance::{ShardSize, ShardTenant};
use atoll_proto::internal::agent::shard_schema;
use atoll_proto::{Namespace, ShardId, WorkerId};
use std::collections::BTreeMap;

/// Returns the namespace with the most bytes in a shard, summed over all collections. Returns `None`
/// for a shared shard without a known large namespace.
pub fn largest_tenant(cache: &AgentStatusCache, catalog: &Catalog, shard: ShardId) -> Option<ShardTenant> {
    if let Some(namespace) = catalog.shard_range(shard).namespace() {
        let size = cache.shard_size(catalog, shard).unwrap_or_default();
        let dedicated_shards = catalog.dedicated_shards(namespace).len();
        return Some(ShardTenant { namespace: namespace.clone(), size, dedicated_shards });
    }

    let mut sizes: BTreeMap<String, ShardSize> = BTreeMap::new();
    for table in catalog.collections.values().filter_map(|collection| cache.table(Some(shard), collection.table_name()))
    {
        let bytes_per_row = table.bytes / table.rows.max(1);
        for large in table.large_namespaces.iter() {
            let size = sizes.entry(large.namespace.clone()).or_default();
            size.rows += large.rows;
            size.bytes += large.rows.min(table.rows) * bytes_per_row;
        }
    }

    let (name, size) = sizes.into_iter().max_by_key(|(_, size)| size.bytes)?;
    Some(ShardTenant { namespace: Namespace::parse(&name).ok()?, size, dedicated_shards: 0 })
}

/// Returns the rows that a shard reads and writes per second, summed over its group's workers that
/// are up. Returns `None` until the primary has measured the shard's current schema.
pub fn query_load(cache: &AgentStatusCache, catalog: &Catalog, shard: ShardId) -> Option<u64> {
    let placement = catalog.placements.get(&shard)?;
    let group = catalog.groups.get(&placement.group)?;
    let schema = shard_schema(shard, placement.generation);

    let load = |worker: WorkerId| cache.status(worker)?.query_loads.get(&schema).copied();
    let standbys = group.members.iter().copied().filter(|member| *member != group.primary && cache.is_up(*member));
    Some(load(group.primary)? + standbys.filter_map(load).sum::<u64>())
}
