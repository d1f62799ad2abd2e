//! Builds the planner's input from the catalog and the agents' statuses, runs
//! [`atoll_core::rebalance`] on it, and caches the resulting plans so that they can be applied by
//! ID.

use crate::agents::{AgentClient, AgentStatusCache, largest_tenant, query_load};
use atoll_core::catalog::{Catalog, Group};
use atoll_core::rebalance::{
    BalancePolicy, GroupAvailability, PlannerGroup, PlannerInput, PlannerShard, ShardMove, ShardSize, plan,
};
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::rebalance::{RebalancePlan, RebalancePolicy};
use atoll_proto::internal::agent::MoveCapabilities;
use atoll_proto::internal::server_issue::{IssueKind, PinnedShard};
use atoll_proto::{ShardId, WorkerId};
use atoll_raft::CatalogNode;
use futures::future::join_all;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// The number of plans that a coordinator retains. An evicted plan has to be created again. On the
/// largest clusters, a plan takes a few megabytes.
const MAX_CACHED_PLANS: usize = 8;
/// Timeout for querying an agent's pinned shards. After it, the agent's cached status is used.
const AGENT_CHECK_TIMEOUT: Duration = Duration::from_millis(1_500);

const NOT_POISONED: &str = "the lock is only held to find or add a plan, which does not panic";

/// Creates rebalancing plans and caches the most recent ones. Clones share the cache.
#[derive(Clone)]
pub struct Rebalancer {
    node: CatalogNode,
    status_cache: AgentStatusCache,
    plans: Arc<Mutex<VecDeque<Arc<CachedPlan>>>>,
}

/// A rebalancing plan that can still be applied by its ID.
#[derive(Debug)]
pub struct CachedPlan {
    /// The moves in execution order. They are valid for `summary.catalog_version`.
    pub moves: Vec<ShardMove>,
    /// The plan as the API returns it: ID, catalog version and report.
    pub summary: RebalancePlan,
}

impl Rebalancer {
    pub fn new(node: CatalogNode, status_cache: AgentStatusCache) -> Self {
        Self { node, status_cache, plans: Arc::default() }
    }

    /// Creates and caches a plan for the current state of the cluster. Does not start any move.
    /// `max_shard_bytes` overrides the size limit of the catalog's policy.
    pub async fn plan(&self, policy: BalancePolicy, max_shard_bytes: Option<u64>) -> Arc<CachedPlan> {
        let rebalancer = self.clone();
        let pinned = self.fetch_pinned_shards().await;

        // Planning for a large cluster takes a substantial fraction of a second, which would stall
        // other requests on the async runtime.
        let planned = tokio::task::spawn_blocking(move || rebalancer.compute_plan(policy, max_shard_bytes, pinned));
        planned.await.expect("planning does not panic")
    }

    /// Queries the primaries for the shards that objects such as views keep from moving.
    async fn fetch_pinned_shards(&self) -> BTreeMap<ShardId, String> {
        let routing = self.node.routing_table();
        let agents = AgentClient::new(self.node.client().clone());
        let catalog = &routing.catalog;
        let deadline = Instant::now() + AGENT_CHECK_TIMEOUT;

        let mut groups = Vec::new();
        let mut requests = Vec::new();
        for (id, group) in &catalog.groups {
            if self.status_cache.is_up(group.primary) {
                groups.push((*id, group.primary));
                requests.push(agents.issues(&catalog.primary(group).agent_url, deadline));
            }
        }
        let responses = join_all(requests).await;

        let mut pinned = BTreeMap::new();
        for ((group, primary), response) in groups.into_iter().zip(responses) {
            let cached = || self.status_cache.status(primary).map(|status| status.issues.clone());
            let issues = response.ok().or_else(cached).unwrap_or_default();

            for issue in issues {
                let IssueKind::ShardsPinned { shards } = issue.kind else { continue };
                for PinnedShard { shard, objects } in shards {
                    // The report of a shard's previous owner can be out of date.
                    if catalog.placements.get(&shard).is_some_and(|placement| placement.group == group) {
                        pinned.insert(shard, objects);
                    }
                }
            }
        }

        pinned
    }

    fn compute_plan(
        &self,
        policy: BalancePolicy,
        max_shard_bytes: Option<u64>,
        pinned: BTreeMap<ShardId, String>,
    ) -> Arc<CachedPlan> {
        let routing = self.node.routing_table();

        let is_available = |group: &Group| {
            self.status_cache.was_up_recently(group.primary) && can_acknowledge_writes(&self.status_cache, group)
        };
        let capabilities_of = |worker| self.status_cache.status(worker)?.move_capabilities;
        let size = |shard| self.status_cache.shard_size(&routing.catalog, shard);
        let mut input = planner_input(&routing.catalog, is_available, capabilities_of, size);

        input.pinned = pinned;
        input.max_shard_bytes = Some(max_shard_bytes.unwrap_or_else(|| shard_size_limit(&routing.catalog)));
        for (id, shard) in &mut input.shards {
            shard.query_load = query_load(&self.status_cache, &routing.catalog, *id);
            if let Some(tenant) = largest_tenant(&self.status_cache, &routing.catalog, *id) {
                input.tenants.insert(*id, tenant);
            }
        }

        let planned = plan(&input, policy);
        let summary = RebalancePlan {
            plan_id: format!("{:032x}", rand::random::<u128>()),
            catalog_version: routing.version,
            report: planned.report,
        };
        let plan = Arc::new(CachedPlan { moves: planned.moves, summary });

        let mut plans = self.plans.lock().expect(NOT_POISONED);
        plans.push_back(plan.clone());
        if plans.len() > MAX_CACHED_PLANS {
            plans.pop_front();
        }

        plan
    }

    /// Returns a plan that this coordinator created, unless it has been evicted.
    pub fn cached_plan(&self, plan_id: &str) -> Option<Arc<CachedPlan>> {
        let plans = self.plans.lock().expect(NOT_POISONED);
        plans.iter().find(|plan| plan.summary.plan_id == plan_id).cloned()
    }
}

/// Returns true if the group can acknowledge writes, according to its primary's latest report. A
/// move writes on both sides, so it would hang on a group that cannot.
pub fn can_acknowledge_writes(status_cache: &AgentStatusCache, group: &Group) -> bool {
    let statuses = status_cache.member_statuses([&group.primary]);
    group.can_acknowledge_now(statuses.get(&group.primary).map(|status| &status.report))
}

/// Returns the rebalance policy's `max_shard_bytes`.
pub fn shard_size_limit(catalog: &Catalog) -> u64 {
    let stored = catalog.schedule.as_ref().map(|stored| stored.policy.max_shard_bytes);
    stored.unwrap_or_else(|| RebalancePolicy::default().max_shard_bytes)
}

/// Builds the planner's input, without query loads, namespaces and the size limit.
///
/// `is_available` returns whether a group's primary responds and acknowledges writes. `size`
/// returns a shard's size, or `None` if it has not been counted yet.
fn planner_input(
    catalog: &Catalog,
    is_available: impl Fn(&Group) -> bool,
    capabilities_of: impl Fn(WorkerId) -> Option<MoveCapabilities>,
    size: impl Fn(ShardId) -> Option<ShardSize>,
) -> PlannerInput {
    let groups = catalog.groups.iter().map(|(id, group)| {
        // A server whose agent has not reported its capabilities yet is assumed to support moves.
        let capabilities = capabilities_of(group.primary);
        let can_be_source = capabilities.is_none_or(MoveCapabilities::can_be_source);
        let can_be_target = capabilities.is_none_or(MoveCapabilities::can_be_target);

        let availability = match group.state {
            _ if !is_available(group) => GroupAvailability::Unreachable,
            GroupState::Active if !can_be_target => GroupAvailability::Unreachable,
            GroupState::Active if can_be_source => GroupAvailability::Active,
            GroupState::Active => GroupAvailability::TargetOnly,
            GroupState::Draining if can_be_source => GroupAvailability::Draining,
            GroupState::Draining => GroupAvailability::Unreachable,
        };

        let planner_group =
            PlannerGroup { name: group.name.to_string(), capacity: catalog.primary(group).capacity, availability };
        (*id, planner_group)
    });

    let shards = catalog.placements.iter().map(|(id, placement)| {
        // A shard cannot move again until its previous move has been cleaned up.
        let open_move = catalog.moves.values().find(|job| job.is_open() && job.involves_shard(*id));
        // The sizes of a resharding job's targets are unknown, so its sources count where they are.
        let moving_to = open_move
            .map(|job| if job.is_pending() && !job.is_reshard() { job.target_group() } else { placement.group });

        (*id, PlannerShard { group: placement.group, moving_to, size: size(*id), query_load: None })
    });

    PlannerInput { groups: groups.collect(), shards: shards.collect(), ..PlannerInput::default() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_core::catalog::{CatalogCommand, CommandOutcome, testing};
    use atoll_core::moves::CleanupItem;
    use atoll_proto::api::moves::MovePhase;
    use atoll_proto::{CollectionName, GroupId};
    use serde_json::json;

    fn catalog() -> Catalog {
        let mut catalog = Catalog::default();
        catalog.apply(1, testing::init(4, 2));
        for number in [2, 3] {
            let worker = atoll_proto::internal::agent::WorkerRegistration {
                capacity: 50 * number as u32,
                ..testing::worker(&format!("w{number}"))
            };
            catalog.apply(number, CatalogCommand::RegisterWorker(worker));
        }
        for (index, name, distribution) in [(4, "notes", "hash"), (5, "images", "hash"), (6, "languages", "reference")]
        {
            let settings = serde_json::from_value(json!({"dimensions": 3, "distribution": distribution})).unwrap();
            catalog.apply(index, CatalogCommand::PutCollection { name: name.parse().unwrap(), settings });
            let id = atoll_proto::CollectionId(index);
            catalog.apply(
                index + 10,
                CatalogCommand::MarkCollectionConverged { id, changed_at: atoll_proto::CatalogVersion(index) },
            );
        }
        catalog
    }

    #[test]
    fn shard_size_is_the_sum_of_its_tables_once_all_are_counted() {
        let table_size = |shard: ShardId, collection: &CollectionName| match (shard.0, collection.as_str()) {
            (0, "images") => None,
            (shard, "notes") => Some((10, u64::from(shard))),
            (_, "images") => Some((1, 100)),
            _ => panic!("a reference collection does not belong to a shard"),
        };
        let shard_size = |shard| catalog().shard_size(|collection| table_size(shard, collection));
        let input = planner_input(&catalog(), |group| group.primary == WorkerId(2), |_| None, shard_size);
        let sizes: Vec<Option<ShardSize>> = input.shards.values().map(|shard| shard.size).collect();
        let size = |bytes| Some(ShardSize { rows: 11, bytes });
        assert_eq!(sizes, [None, size(101), size(102), size(103)]);
        let groups: Vec<_> = input
            .groups
            .iter()
            .map(|(id, planner_group)| {
                (id.0, planner_group.name.as_str(), planner_group.capacity, planner_group.availability)
            })
            .collect();
        assert_eq!(groups, [(2, "w2", 100, GroupAvailability::Active), (3, "w3", 150, GroupAvailability::Unreachable)]);
        assert!(input.shards.values().any(|shard| shard.group == GroupId(3)));
    }

    #[test]
    fn shard_is_pinned_until_a_failed_move_is_cleaned_up() {
        let mut catalog = catalog();
        let (shard, from) = catalog.placements.iter().map(|(id, placement)| (*id, placement.group)).next().unwrap();
        let to = *catalog.groups.keys().find(|group| **group != from).unwrap();
        let start = CatalogCommand::StartMove { token: "t".to_owned(), shard, to, max_write_pause_ms: 500 };
        let CommandOutcome::MoveStarted { id } = catalog.apply(20, start) else { panic!("the move did not start") };
        let moving_to =
            |catalog: &Catalog| planner_input(catalog, |_| true, |_| None, |_| None).shards[&shard].moving_to;
        assert_eq!(moving_to(&catalog), Some(to));
        let job = catalog.moves.get_mut(&id).unwrap();
        job.phase = MovePhase::Failed;
        job.cleanups = [CleanupItem::Copy].into();
        assert_eq!(moving_to(&catalog), Some(from));
        catalog.moves.get_mut(&id).unwrap().cleanups.clear();
        assert_eq!(moving_to(&catalog), None);
    }

    #[test]
    fn group_below_its_write_quorum_is_unavailable() {
        let mut catalog = Catalog::default();
        catalog.apply(1, testing::init_replicated(4, 2, 3));
        catalog.apply(2, CatalogCommand::RegisterWorker(testing::member("w2", "g")));
        catalog.apply(3, CatalogCommand::RegisterWorker(testing::member("w3", "h")));
        catalog.apply(4, CatalogCommand::SetGroupState { id: GroupId(3), state: GroupState::Draining });
        let groups = planner_input(&catalog, Group::can_acknowledge, |_| None, |_| None).groups;
        let availabilities: Vec<GroupAvailability> =
            groups.values().map(|planner_group| planner_group.availability).collect();
        assert_eq!(availabilities, [GroupAvailability::Unreachable; 2]);
    }

    #[test]
    fn draining_group_is_a_source_only_while_available() {
        let mut catalog = catalog();
        catalog.apply(20, CatalogCommand::SetGroupState { id: GroupId(3), state: GroupState::Draining });
        let availability = |is_available| {
            planner_input(&catalog, |_| is_available, |_| None, |_| None).groups[&GroupId(3)].availability
        };
        assert_eq!(
            (availability(true), availability(false)),
            (GroupAvailability::Draining, GroupAvailability::Unreachable)
        );
    }

    #[test]
    fn group_availability_follows_its_move_capabilities() {
        let mut catalog = catalog();
        catalog.apply(20, CatalogCommand::SetGroupState { id: GroupId(3), state: GroupState::Draining });
        let availabilities = |has_move_role, can_monitor_standbys| -> Vec<GroupAvailability> {
            let capabilities = MoveCapabilities { has_move_role, can_monitor_standbys };
            let groups = planner_input(&catalog, |_| true, |_| Some(capabilities), |_| None).groups;
            groups.values().map(|planner_group| planner_group.availability).collect()
        };
        assert_eq!(availabilities(true, true), [GroupAvailability::Active, GroupAvailability::Draining]);
        assert_eq!(availabilities(true, false), [GroupAvailability::Unreachable, GroupAvailability::Draining]);
        assert_eq!(availabilities(false, true), [GroupAvailability::TargetOnly, GroupAvailability::Unreachable]);
    }
}
