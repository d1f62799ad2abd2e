//! Finds the shards that may hold a range of namespaces, with one statement per group.
//!
//! A lookup only saves work. If it fails, or if a table has moved or is not covered, the request reads
//! that table as it would without a directory. See `docs/explanation/namespace-directory.md`.

use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, ShardTarget};
use crate::routing::worker_span;
use atoll_core::routing::ShardRoute;
use atoll_core::routing::grants::AccessScope;
use atoll_postgres::pool::{ShardError, WorkerPools};
use atoll_postgres::sql::knn::SearchScope;
use atoll_postgres::sql::namespace_directory::{self, DirectoryPage, NameRange};
use atoll_postgres::sql::{LsnTracking, ReadOutput};
use atoll_proto::{GroupId, Namespace};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// A lookup gets this fraction of a request's remaining time. The rest suffices to read the shards of
/// the other groups, and to report which group is down.
const LOOKUP_TIME_DIVISOR: u32 = 4;
/// A prefix with this many names per shard is on almost every shard, so a lookup stops there.
const MAX_NAMES_PER_SHARD: u32 = 2;
const MIN_NAME_LIMIT: u32 = 64;

/// The lookup in one group's directory.
pub(crate) struct GroupLookup<'a> {
    /// The group's first shard, which routes the statement.
    pub(crate) lead_target: ShardTarget,
    pub(crate) routes: Vec<&'a ShardRoute>,
}

/// Returns the deadline for the lookups of a request that is due at `deadline`.
pub(crate) fn lookup_deadline(deadline: Instant) -> Instant {
    let now = Instant::now();

    now + deadline.saturating_duration_since(now) / LOOKUP_TIME_DIVISOR
}

impl<'a> GroupLookup<'a> {
    /// Authorizes `access`, and returns a lookup for each group that stores a part of it.
    pub(crate) fn for_access(
        scope: &'a CollectionScope,
        workers: &WorkerPools,
        access: AccessScope<'_>,
    ) -> Result<Vec<Self>, RequestError> {
        let mut by_group = BTreeMap::<GroupId, Self>::new();
        for route in scope.routes(access)? {
            let new_lookup = || Self { lead_target: scope.shard_target(workers, route), routes: Vec::new() };
            by_group.entry(route.group).or_insert_with(new_lookup).routes.push(route);
        }

        Ok(by_group.into_values().collect())
    }

    /// Returns false if reading the group's only table is as cheap as the lookup.
    pub(crate) fn is_worthwhile(&self) -> bool {
        self.routes.len() > 1
    }

    /// Returns the number of names to read for [`Self::split_prefix`].
    pub(crate) fn prefix_name_limit(&self) -> u32 {
        (self.routes.len() as u32 * MAX_NAMES_PER_SHARD).max(MIN_NAME_LIMIT)
    }

    /// Reads the first `limit` names of `range` at the replica `target`. If `target` has followed its
    /// shard to another group, the page reports the tables as missing.
    pub(crate) async fn read(
        &self,
        target: ShardTarget,
        range: &NameRange,
        limit: u32,
        tracking: LsnTracking,
        deadline: Instant,
    ) -> Result<ReadOutput<DirectoryPage>, ShardError> {
        let schemas: Vec<&str> = self.routes.iter().map(|route| &*route.schema).collect();
        let collection = target.table.collection();
        let span = worker_span::for_server("directory", &target);

        let read = namespace_directory::read(&target.pool, collection, &schemas, range, limit, tracking, deadline);
        span.finish(read.await)
    }

    /// Returns the group's shards that may hold a namespace with `prefix`, each with its part of the
    /// selection. `page` is `None` if the directory was not read.
    pub(crate) fn split_prefix(&self, prefix: &str, page: Option<DirectoryPage>) -> Vec<(&'a ShardRoute, SearchScope)> {
        let whole_prefix = || SearchScope::Prefix(prefix.to_owned());
        let Some(page) = page.filter(|page| page.truncated_after.is_none()) else {
            return self.routes.iter().map(|route| (*route, whole_prefix())).collect();
        };
        assert_eq!(page.names.len(), self.routes.len(), "a page describes every requested table");

        let mut parts = Vec::new();
        for (route, names) in self.routes.iter().zip(page.names) {
            // Manual SQL can store a name that the API would reject.
            let names: Option<Vec<Namespace>> =
                names.and_then(|names| names.iter().map(|name| Namespace::parse(name).ok()).collect());

            match names {
                Some(names) if names.is_empty() => {}
                Some(names) => parts.push((*route, SearchScope::Namespaces(names))),
                None => parts.push((*route, whole_prefix())),
            }
        }

        parts
    }
}
