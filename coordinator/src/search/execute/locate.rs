//! Finds the shards that a search must read.

use super::SearchContext;
use crate::routing::directory::{GroupLookup, lookup_deadline};
use crate::routing::error::RequestError;
use crate::routing::layout::split_scope_by_shard;
use crate::routing::replicas::ReplicaPreference;
use atoll_core::routing::ShardRoute;
use atoll_core::routing::grants::AccessScope;
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::namespace_directory::{DirectoryPage, NameRange};
use futures::future::join_all;

/// The shards of a search.
pub(super) struct LocatedShards<'a> {
    /// The shards to read, in shard order, each with its part of the selected namespaces.
    pub(super) parts: Vec<(&'a ShardRoute, SearchScope)>,
    /// The number of shards that hold no namespace with the search's prefix.
    pub(super) skipped: usize,
}

/// Authorizes the search's namespaces, and returns their shards. Only a prefix needs I/O.
pub(super) async fn locate<'a>(context: &SearchContext<'a>) -> Result<LocatedShards<'a>, RequestError> {
    match &context.search.scope {
        // Boxed, so that the future of the common case stays small.
        SearchScope::Prefix(prefix) => Box::pin(locate_prefix(context, prefix)).await,
        selected @ (SearchScope::Namespaces(_) | SearchScope::All) => {
            Ok(LocatedShards { parts: split_scope_by_shard(context.scope, selected)?, skipped: 0 })
        }
    }
}

async fn locate_prefix<'a>(context: &SearchContext<'a>, prefix: &str) -> Result<LocatedShards<'a>, RequestError> {
    let access = AccessScope::Prefix(prefix);
    let range = NameRange::new(access);
    let lookups = GroupLookup::for_access(context.scope, &context.searcher.workers, access)?;

    let reads: Vec<_> = lookups.iter().map(|lookup| read_directory(context, lookup, &range)).collect();
    let pages = join_all(reads).await;

    let mut parts = Vec::new();
    for (lookup, page) in lookups.iter().zip(pages) {
        parts.extend(lookup.split_prefix(prefix, page));
    }
    parts.sort_by_key(|(route, _)| route.shard);

    let shard_count: usize = lookups.iter().map(|lookup| lookup.routes.len()).sum();
    Ok(LocatedShards { skipped: shard_count - parts.len(), parts })
}

/// Reads a group's directory at the search's consistency level. Returns `None` if that fails.
async fn read_directory(
    context: &SearchContext<'_>,
    lookup: &GroupLookup<'_>,
    range: &NameRange,
) -> Option<DirectoryPage> {
    if !lookup.is_worthwhile() {
        return None;
    }

    let deadline = lookup_deadline(context.deadline);
    let read = |target, tracking| lookup.read(target, range, lookup.prefix_name_limit(), tracking, deadline);
    let (_, page) = context.reader.read(&lookup.lead_target, ReplicaPreference::Any, deadline, read).await;

    page.ok()
}
