//! Divides a read among the shards of one layout, and restarts it if resharding replaces them.
//!
//! A *layout* is the assignment of rows to shards. Results from two layouts must not be combined,
//! because they could overlap or leave gaps. See `docs/explanation/resharding.md`.

use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, RoutingWatch};
use atoll_core::routing::ShardRoute;
use atoll_core::routing::grants::AccessScope;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::{Namespace, ShardId};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// Runs `read` with `scope`. If a shard fails and the layout has changed, runs it again with the
/// latest routing table, until `deadline`. Every restart needs a further change of layout.
///
/// This function never waits: a read of a retired shard has already waited for the cutover in
/// [`ShardTarget::follow_move`](crate::routing::scope::ShardTarget::follow_move).
pub(crate) async fn read_in_one_layout<T, F: Future<Output = Result<T, RequestError>>>(
    routing_watch: &RoutingWatch,
    scope: &CollectionScope,
    deadline: Instant,
    read: impl Fn(CollectionScope) -> F,
) -> Result<T, RequestError> {
    let mut attempt_scope = scope.clone();

    loop {
        let layout_version = attempt_scope.routing.layout_version;
        let result = read(attempt_scope).await;

        let should_restart = matches!(result, Err(RequestError::ShardsFailed { .. }))
            && routing_watch.borrow().layout_version > layout_version
            && Instant::now() < deadline;
        if !should_restart {
            return result;
        }

        attempt_scope = scope.refresh(routing_watch)?;
    }
}

/// Authorizes the selected namespaces. Returns the route of each shard that stores some of them,
/// with its part of the selection, in shard order. A spread namespace is in several parts.
pub(crate) fn split_scope_by_shard<'a>(
    scope: &'a CollectionScope,
    search_scope: &SearchScope,
) -> Result<Vec<(&'a ShardRoute, SearchScope)>, RequestError> {
    let for_all_routes = |routes: &'a [ShardRoute]| routes.iter().map(|route| (route, search_scope.clone())).collect();

    match search_scope {
        SearchScope::Prefix(prefix) => Ok(for_all_routes(scope.routes(AccessScope::Prefix(prefix))?)),
        SearchScope::All => Ok(for_all_routes(scope.routes(AccessScope::All)?)),
        SearchScope::Namespaces(namespaces) => split_namespaces_by_shard(scope, namespaces),
    }
}

fn split_namespaces_by_shard<'a>(
    scope: &'a CollectionScope,
    namespaces: &[Namespace],
) -> Result<Vec<(&'a ShardRoute, SearchScope)>, RequestError> {
    let mut by_shard: BTreeMap<ShardId, (&ShardRoute, Vec<Namespace>)> = BTreeMap::new();
    for namespace in namespaces {
        for route in scope.routes(AccessScope::Namespace(namespace))? {
            let (_, names) = by_shard.entry(route.shard).or_insert((route, Vec::new()));
            names.push(namespace.clone());
        }
    }

    let mut parts = Vec::with_capacity(by_shard.len());
    for (route, mut names) in by_shard.into_values() {
        names.sort_unstable();
        parts.push((route, SearchScope::Namespaces(names)));
    }

    Ok(parts)
}

#[cfg(test)]
#[path = "layout_tests.rs"]
pub(crate) mod tests;
