//! Finds the shards that a read must visit.

use super::{EntryReader, ReadContext};
use crate::routing::directory::{GroupLookup, lookup_deadline};
use crate::routing::error::RequestError;
use crate::routing::layout::split_scope_by_shard;
use crate::routing::replicas::ReplicaPreference;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::routing::grants::AccessScope;
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::namespace_directory::{DirectoryPage, NameRange};
use futures::future::join_all;

impl EntryReader {
    /// Authorizes the selected namespaces, and returns the shards that may store them, each with its
    /// part of the selection.
    pub(super) async fn locate(
        &self,
        scope: &CollectionScope,
        selected: &SearchScope,
        context: &ReadContext<'_>,
    ) -> Result<Vec<(ShardTarget, SearchScope)>, RequestError> {
        let parts = match selected {
            SearchScope::Namespaces(_) | SearchScope::All => split_scope_by_shard(scope, selected)?,
            SearchScope::Prefix(prefix) => {
                let access = AccessScope::Prefix(prefix);
                let range = NameRange::new(access);
                let lookups = GroupLookup::for_access(scope, &self.workers, access)?;

                let mut reads = Vec::new();
                for lookup in &lookups {
                    reads.push(context.read_directory(lookup, &range, lookup.prefix_name_limit()));
                }
                let pages = join_all(reads).await;

                lookups.iter().zip(pages).flat_map(|(lookup, page)| lookup.split_prefix(prefix, page)).collect()
            }
        };

        Ok(parts.into_iter().map(|(route, part)| (scope.shard_target(&self.workers, route), part)).collect())
    }
}

impl ReadContext<'_> {
    /// Reads the first `limit` names of `range` from a group's directory. Returns `None` if that fails
    /// or is not worthwhile.
    pub(super) async fn read_directory(
        &self,
        lookup: &GroupLookup<'_>,
        range: &NameRange,
        limit: u32,
    ) -> Option<DirectoryPage> {
        if !lookup.is_worthwhile() {
            return None;
        }

        let deadline = lookup_deadline(self.deadline);
        let read = |target: ShardTarget, tracking| lookup.read(target, range, limit, tracking, deadline);
        let (_, page) = self.replicas.read(&lookup.lead_target, ReplicaPreference::Any, deadline, read).await;

        page.ok()
    }
}
