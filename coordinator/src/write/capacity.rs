//! Checks the namespace's quota and the group's disk space before a write that can add data. Deletes
//! are never rejected, and neither is the retry of a write that has committed.
//!
//! The checks use only cached reports, so they cost no round trip and lag by a few seconds. Only a
//! write that fails them and has an idempotency key queries its record, to recognize such a retry.

use super::WriteOptions;
use super::parts::Part;
use crate::agents::{AgentClient, AgentStatusCache, NamespaceUsageCache};
use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, RoutingWatch, ShardTarget};
use atoll_core::catalog::Group;
use atoll_core::routing::ShardRoute;
use atoll_core::routing::disk_reserve::{MemberDisk, is_group_full};
use atoll_core::routing::grants::AccessScope;
use atoll_core::routing::outcome_record::Unit;
use atoll_postgres::sql::idempotency::{self, IdempotentPart};
use atoll_proto::internal::agent::{DiskSpace, REFERENCE_SCHEMA};
use atoll_proto::types::quota::QuotaLimit;
use atoll_proto::{Distribution, Namespace, WorkerId};

/// Checks quotas and disk space. Clones share the cached reports.
#[derive(Clone)]
pub(super) struct CapacityChecker {
    routing_watch: RoutingWatch,
    status_cache: AgentStatusCache,
    usage_cache: NamespaceUsageCache,
}

impl CapacityChecker {
    /// Creates a checker, and starts polling the agents for the namespaces' usage.
    pub(super) fn start(agents: AgentClient, routing_watch: RoutingWatch, status_cache: AgentStatusCache) -> Self {
        let usage_cache = NamespaceUsageCache::start(agents, routing_watch.clone());
        Self { routing_watch, status_cache, usage_cache }
    }

    /// Identifies some units of a delete. Returns `None` if the request has no idempotency key.
    pub(super) fn idempotent_delete<'a>(
        &self,
        target: &ShardTarget,
        units: &'a [Unit],
        options: &'a WriteOptions,
    ) -> Option<IdempotentPart<'a>> {
        let part = options.idempotent_part(units)?;

        let catalog = self.routing_watch.borrow().catalog.clone();
        let is_disk_full =
            catalog.groups.get(&target.route.group).is_some_and(|group| self.is_out_of_disk_space(group));
        Some(IdempotentPart { is_disk_full, ..part })
    }

    /// Returns the limit that a namespace has reached, or `None` if it has room or the request may not
    /// access it.
    pub(super) fn reached_limit(&self, scope: &CollectionScope, namespace: &Namespace) -> Option<QuotaLimit> {
        let quota = scope.collection.settings.namespace_quota?;
        let routes = scope.routes(AccessScope::Namespace(namespace)).ok()?;

        let schemas = routes.iter().map(|route| match scope.collection.settings.distribution {
            Distribution::Hash => (route.group, &*route.schema),
            Distribution::Reference => (route.group, REFERENCE_SCHEMA),
        });

        let usage = self.usage_cache.usage(scope.collection_id()?, schemas, namespace.as_str());
        quota.reached_limit(usage)
    }

    /// Fails if a namespace's existing entries on `routes` may not grow.
    pub(super) fn check_room_for_update(
        &self,
        scope: &CollectionScope,
        namespace: &Namespace,
        routes: &[ShardRoute],
    ) -> Result<(), RequestError> {
        routes.iter().try_for_each(|route| self.check_disk_space(scope, route))?;

        match self.reached_limit(scope, namespace) {
            Some(limit @ QuotaLimit::Bytes(_)) => Err(RequestError::QuotaExceeded(limit)),
            Some(QuotaLimit::Entries(_)) | None => Ok(()),
        }
    }

    /// Fails if a group that would store a write to `route` is below its disk reserve. Every group stores
    /// a reference collection.
    pub(super) fn check_disk_space(&self, scope: &CollectionScope, route: &ShardRoute) -> Result<(), RequestError> {
        let groups = &scope.routing.catalog.groups;
        let full_group = match scope.collection.settings.distribution {
            Distribution::Hash => groups.get(&route.group).filter(|group| self.is_out_of_disk_space(group)),
            Distribution::Reference => groups.values().find(|group| self.is_out_of_disk_space(group)),
        };

        full_group.map_or(Ok(()), |group| Err(RequestError::DiskFull { group: group.name.to_string() }))
    }

    fn is_out_of_disk_space(&self, group: &Group) -> bool {
        let standbys = group.members.iter().filter(|member| **member != group.primary);
        let standbys: Vec<MemberDisk> = standbys.map(|member| self.member_disk(*member)).collect();
        let write_quorum = group.replication.as_ref().map_or(1, |state| state.write_quorum as usize);

        is_group_full(self.member_disk(group.primary), &standbys, write_quorum)
    }

    fn member_disk(&self, worker: WorkerId) -> MemberDisk {
        if !self.status_cache.is_up(worker) {
            return MemberDisk::Down;
        }

        let disk = self.status_cache.status(worker).and_then(|status| status.disk);
        if disk.is_some_and(DiskSpace::is_below_reserve) { MemberDisk::BelowReserve } else { MemberDisk::HasRoom }
    }
}

/// Returns true if earlier attempts of the request are known to have committed all of `parts`.
pub(super) async fn have_committed(parts: &[Part], options: &WriteOptions) -> bool {
    for Part { target, units, .. } in parts {
        let Some(part) = options.idempotent_part(units) else { return false };

        // Boxing keeps this rare path from enlarging the future of every write.
        let is_recorded = Box::pin(idempotency::is_recorded(&target.pool, &target.table, part, options.deadline)).await;
        if !matches!(is_recorded, Ok(true)) {
            return false;
        }
    }

    true
}
