//! Waits for a collection to converge, on behalf of the client that changed it.

use super::plan::hosting_groups;
use crate::agents::AgentStatusCache;
use atoll_core::catalog::Catalog;
use atoll_proto::{CatalogVersion, CollectionId};
use atoll_raft::CatalogNode;
use tokio::time::{Instant, timeout_at};

/// The result of [`wait_for_convergence`]. Every variant except `Converged` means that the deadline
/// passed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConvergenceStatus {
    /// Every server has applied the change or a later one.
    Converged,
    /// No shard has been placed, so no tables exist yet.
    NotPlaced,
    /// These groups have not applied the change, according to this coordinator's status cache.
    Lagging {
        /// The groups' names.
        groups: Vec<String>,
    },
    /// A server cannot create, change or drop one of the collection's tables.
    Blocked {
        /// The name of the first such server's group.
        group: String,
        /// The cause that the agent reports.
        reason: String,
    },
    /// Every server has applied the change, but no leader has recorded that in the catalog.
    NotRecorded,
}

/// Waits until the collection's change at version `changed_at` has converged, or until `deadline`.
/// For a drop, this means that its tables are gone.
pub async fn wait_for_convergence(
    node: &CatalogNode,
    status_cache: &AgentStatusCache,
    id: CollectionId,
    changed_at: CatalogVersion,
    deadline: Instant,
) -> ConvergenceStatus {
    let mut routing_watch = node.watch_routing();
    // A routing table older than the change may not contain the collection yet, which must not be
    // mistaken for a finished drop.
    let converged =
        routing_watch.wait_for(|routing| routing.version >= changed_at && is_converged(&routing.catalog, id));
    if let Ok(Ok(_)) = timeout_at(deadline, converged).await {
        return ConvergenceStatus::Converged;
    }

    let routing = node.routing_table();
    if !routing.is_placed() {
        return ConvergenceStatus::NotPlaced;
    }
    if let Some(blocked) = find_blocked(&routing.catalog, status_cache, id, changed_at) {
        return blocked;
    }

    let groups = lagging_groups(&routing.catalog, status_cache, id, changed_at);
    if groups.is_empty() { ConvergenceStatus::NotRecorded } else { ConvergenceStatus::Lagging { groups } }
}

fn is_converged(catalog: &Catalog, id: CollectionId) -> bool {
    catalog.collections.get(&id).is_none_or(|collection| collection.converged)
}

fn find_blocked(
    catalog: &Catalog,
    status_cache: &AgentStatusCache,
    id: CollectionId,
    changed_at: CatalogVersion,
) -> Option<ConvergenceStatus> {
    catalog.groups.values().find_map(|group| {
        let ack = status_cache.status(group.primary)?.latest_ack().filter(|ack| ack.catalog_version >= changed_at)?;
        let blocked = ack.blocked.into_iter().find(|blocked| blocked.id == id)?;
        Some(ConvergenceStatus::Blocked { group: group.name.to_string(), reason: blocked.reason })
    })
}

fn lagging_groups(
    catalog: &Catalog,
    status_cache: &AgentStatusCache,
    id: CollectionId,
    changed_at: CatalogVersion,
) -> Vec<String> {
    let Some(collection) = catalog.collections.get(&id) else { return Vec::new() };

    let mut lagging = Vec::new();
    for group in hosting_groups(catalog, collection) {
        let group = &catalog.groups[&group];
        let applied = status_cache.status(group.primary).and_then(|status| status.latest_ack());
        if applied.is_none_or(|ack| ack.catalog_version < changed_at) {
            lagging.push(group.name.to_string());
        }
    }

    lagging
}
