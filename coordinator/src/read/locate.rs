//! Finds the shards that a read must visit.

use super::{EntryReader, ReadOptions};
use crate::routing::directory::{GroupLookup, lookup_deadline};
use crate::routing::error::RequestError;
use crate::routing::layout::split_scope_by_shard;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_core::routing::grants::AccessScope;
use atoll_postgres::sql::LsnTracking;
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
        options: &ReadOptions,
    ) -> Result<Vec<(ShardTarget, SearchScope)>, RequestError> {
        let parts = match selected {
            SearchScope::Namespaces(_) | SearchScope::All => split_scope_by_shard(scope, selected)?,
            SearchScope::Prefix(prefix) => {
                let access = AccessScope::Prefix(prefix);
                let range = NameRange::new(access);
                let lookups = GroupLookup::for_access(scope, &self.workers, access)?;

                let mut reads = Vec::new();
                for lookup in &lookups {
                    reads.push(self.read_directory(scope, lookup, &range, lookup.prefix_name_limit(), options));
                }
                let pages = join_all(reads).await;

                lookups.iter().zip(pages).flat_map(|(lookup, page)| lookup.split_prefix(prefix, page)).collect()
            }
        };

        Ok(parts.into_iter().map(|(route, part)| (scope.shard_target(&self.workers, route), part)).collect())
    }

    /// Reads the first `limit` names of `range` from the directory on a group's primary. Returns `None`
    /// if that fails or is not worthwhile.
    pub(super) async fn read_directory(
        &self,
        scope: &CollectionScope,
        lookup: &GroupLookup<'_>,
        range: &NameRange,
        limit: u32,
        options: &ReadOptions,
    ) -> Option<DirectoryPage> {
        if !lookup.is_worthwhile() {
            return None;
        }

        let deadline = lookup_deadline(options.deadline);
        let read = |target: ShardTarget| async move {
            target.check_not_superseded(&options.session, scope.routing.version)?;
            lookup.read(target, range, limit, LsnTracking::Off, deadline).await
        };
        let (_, output) =
            self.failover_waiter.read_with_failover(&lookup.lead_target, deadline, &options.wait_permit, read).await;

        output.ok().map(|output| output.value)
    }
}
