//! Plans of moves: gathers what the catalog and the agents say, has [`atoll_core::rebalance`] decide, and keeps the last plans.

use crate::agents::AgentBoard;
use crate::raft::CatalogNode;
use atoll_core::catalog::{Catalog, Group};
use atoll_core::rebalance::{GroupKnown, Policy, ShardKnown, ShardMove, ShardSize, Situation, Standing, plan};
use atoll_proto::admin::GroupState;
use atoll_proto::agent::MoveFacts;
use atoll_proto::rebalance::RebalancePlan;
use atoll_proto::{CollectionName, ShardId, WorkerId};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

/// Plans that are kept; an older one is made anew. At the largest clusters a plan takes some megabytes.
const KEPT: usize = 8;

const UNPOISONED: &str = "no holder of this lock panics: it is held for a look or a push only";

/// Makes plans and keeps the last of them; a clone keeps the same.
#[derive(Clone)]
pub struct Rebalancer {
    node: CatalogNode,
    board: AgentBoard,
    kept: Arc<Mutex<VecDeque<Arc<KeptPlan>>>>,
}

/// A plan, and what was told of it.
#[derive(Debug)]
pub struct KeptPlan {
    /// Its moves, in their order. They are good for the catalog version that `told` names.
    pub moves: Vec<ShardMove>,
    /// Identity, catalog version and report.
    pub told: RebalancePlan,
}

impl Rebalancer {
    /// Plans by this catalog and these agents.
    pub fn new(node: CatalogNode, board: AgentBoard) -> Self {
        Self { node, board, kept: Arc::default() }
    }

    /// Plans what to move, by what is known now, and keeps the plan. Moves nothing.
    pub fn plan(&self, policy: Policy) -> Arc<KeptPlan> {
        let view = self.node.view();
        let serves = |group: &Group| self.board.was_up_lately(group.primary) && acknowledges(&self.board, group);
        let move_facts = |worker| self.board.status(worker)?.move_facts;
        let size = |shard, collection: &CollectionName| self.board.size(Some(shard), collection);
        let situation = situation(&view.catalog, serves, move_facts, size);
        let planned = plan(&situation, policy);
        let told = RebalancePlan {
            plan_id: format!("{:032x}", rand::random::<u128>()),
            catalog_version: view.version,
            report: planned.report,
        };
        let plan = Arc::new(KeptPlan { moves: planned.moves, told });
        let mut kept = self.kept.lock().expect(UNPOISONED);
        kept.push_back(plan.clone());
        if kept.len() > KEPT {
            kept.pop_front();
        }
        plan
    }

    /// A plan that was made here and is still kept.
    pub fn kept(&self, plan_id: &str) -> Option<Arc<KeptPlan>> {
        self.kept.lock().expect(UNPOISONED).iter().find(|plan| plan.told.plan_id == plan_id).cloned()
    }
}

/// Whether a group acknowledges writes, as far as is known. Moves write on both sides: from or to one that does not they hang.
pub fn acknowledges(board: &AgentBoard, group: &Group) -> bool {
    let lately = board.lately([&group.primary]);
    group.acknowledges(lately.get(&group.primary).map(|seen| &seen.report))
}

/// What a plan is made from. `serves` says whether a group's primary answers and acknowledges writes, `size` gives rows and bytes of a
/// collection's table in a shard, once they were counted.
fn situation(
    catalog: &Catalog,
    serves: impl Fn(&Group) -> bool,
    move_facts: impl Fn(WorkerId) -> Option<MoveFacts>,
    size: impl Fn(ShardId, &CollectionName) -> Option<(u64, u64)>,
) -> Situation {
    let groups = catalog.groups.iter().map(|(id, group)| {
        // Of an older agent's server it is not known, and it is taken to be able.
        let facts = move_facts(group.primary);
        let (gives, takes) = (facts.is_none_or(MoveFacts::can_give), facts.is_none_or(MoveFacts::can_take));
        let standing = match group.state {
            _ if !serves(group) => Standing::Unreachable,
            GroupState::Active if !takes => Standing::Unreachable,
            GroupState::Active if gives => Standing::Active,
            GroupState::Active => Standing::Taking,
            GroupState::Draining if gives => Standing::Draining,
            GroupState::Draining => Standing::Unreachable,
        };
        let known = GroupKnown { name: group.name.to_string(), capacity: catalog.primary(group).capacity, standing };
        (*id, known)
    });
    let shards = catalog.placements.iter().map(|(id, placement)| {
        // What would be left behind evens nothing out.
        let counted = ShardSize::copied(catalog, |collection| size(*id, collection));
        // Until a move has left nothing behind, no other one of the shard may begin.
        let open = catalog.moves.values().find(|job| job.shard == *id && job.is_open());
        let moving_to = open.map(|job| if job.phase.may_be_cancelled() { job.to } else { placement.group });
        (*id, ShardKnown { group: placement.group, moving_to, size: counted })
    });
    Situation {
        groups: groups.collect(),
        shards: shards.collect(),
        kept_by: catalog.keeps_shards().map(|refusal| refusal.to_string()),
        ephemeral: catalog.ephemeral_collections().map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_core::catalog::{Command, Outcome, testing};
    use atoll_core::moves::Cleanup;
    use atoll_proto::GroupId;
    use atoll_proto::moves::MovePhase;
    use serde_json::json;

    fn catalog() -> Catalog {
        let mut catalog = Catalog::default();
        catalog.apply(1, testing::init(4, 2));
        for number in [2, 3] {
            let worker = atoll_proto::agent::RegisterWorker {
                capacity: 50 * number as u32,
                ..testing::worker(&format!("w{number}"))
            };
            catalog.apply(number, Command::RegisterWorker(worker));
        }
        for (index, name, distribution) in [(4, "notes", "hash"), (5, "images", "hash"), (6, "languages", "reference")]
        {
            let settings = serde_json::from_value(json!({"dimensions": 3, "distribution": distribution})).unwrap();
            catalog.apply(index, Command::PutCollection { name: name.parse().unwrap(), settings });
            let id = atoll_proto::CollectionId(index);
            catalog.apply(index + 10, Command::SettleCollection { id, changed_at: atoll_proto::CatalogVersion(index) });
        }
        catalog
    }

    #[test]
    fn a_shard_weighs_what_all_its_tables_do_once_all_are_counted() {
        let counted = |shard: ShardId, collection: &CollectionName| match (shard.0, collection.as_str()) {
            (0, "images") => None,
            (shard, "notes") => Some((10, u64::from(shard))),
            (_, "images") => Some((1, 100)),
            _ => panic!("a reference collection is in no shard"),
        };
        let situation = situation(&catalog(), |group| group.primary == WorkerId(2), |_| None, counted);
        let sizes: Vec<Option<ShardSize>> = situation.shards.values().map(|shard| shard.size).collect();
        let size = |bytes| Some(ShardSize { rows: 11, bytes });
        assert_eq!(sizes, [None, size(101), size(102), size(103)]);
        let groups: Vec<_> = situation
            .groups
            .iter()
            .map(|(id, known)| (id.0, known.name.as_str(), known.capacity, known.standing))
            .collect();
        assert_eq!(groups, [(2, "w2", 100, Standing::Active), (3, "w3", 150, Standing::Unreachable)]);
        assert!(situation.shards.values().any(|shard| shard.group == GroupId(3)));
    }

    #[test]
    fn a_shard_stays_where_it_is_while_a_move_that_failed_has_left_something() {
        let mut catalog = catalog();
        let (shard, from) = catalog.placements.iter().map(|(id, placement)| (*id, placement.group)).next().unwrap();
        let to = *catalog.groups.keys().find(|group| **group != from).unwrap();
        let start = Command::StartMove { token: "t".to_owned(), shard, to, max_write_pause_ms: 500 };
        let Outcome::MoveStarted { id } = catalog.apply(20, start) else { panic!("it has not begun") };
        let moving_to =
            |catalog: &Catalog| situation(catalog, |_| true, |_| None, |_, _| None).shards[&shard].moving_to;
        assert_eq!(moving_to(&catalog), Some(to));
        let job = catalog.moves.get_mut(&id).unwrap();
        (job.phase, job.cleanups) = (MovePhase::Failed, [Cleanup::Copy].into());
        assert_eq!(moving_to(&catalog), Some(from));
        catalog.moves.get_mut(&id).unwrap().cleanups.clear();
        assert_eq!(moving_to(&catalog), None);
    }

    #[test]
    fn a_group_without_enough_workers_in_sync_neither_takes_nor_gives() {
        let mut catalog = Catalog::default();
        catalog.apply(1, testing::init_replicated(4, 2, 3));
        catalog.apply(2, Command::RegisterWorker(testing::member("w2", "g")));
        catalog.apply(3, Command::RegisterWorker(testing::member("w3", "h")));
        catalog.apply(4, Command::SetGroupState { id: GroupId(3), state: GroupState::Draining });
        let groups = situation(&catalog, Group::can_acknowledge, |_| None, |_, _| None).groups;
        let standings: Vec<Standing> = groups.values().map(|known| known.standing).collect();
        assert_eq!(standings, [Standing::Unreachable; 2]);
    }

    #[test]
    fn a_draining_group_gives_as_long_as_it_answers() {
        let mut catalog = catalog();
        catalog.apply(20, Command::SetGroupState { id: GroupId(3), state: GroupState::Draining });
        let standing = |serves| situation(&catalog, |_| serves, |_| None, |_, _| None).groups[&GroupId(3)].standing;
        assert_eq!((standing(true), standing(false)), (Standing::Draining, Standing::Unreachable));
    }

    #[test]
    fn a_group_takes_part_as_far_as_its_server_has_what_moves_need() {
        let mut catalog = catalog();
        catalog.apply(20, Command::SetGroupState { id: GroupId(3), state: GroupState::Draining });
        let standings = |logical_log, subscriptions| -> Vec<Standing> {
            let facts = MoveFacts { logical_log, role: true, slots: true, subscriptions, slots_unbounded: false };
            let groups = situation(&catalog, |_| true, |_| Some(facts), |_, _| None).groups;
            groups.values().map(|known| known.standing).collect()
        };
        assert_eq!(standings(true, true), [Standing::Active, Standing::Draining]);
        assert_eq!(standings(true, false), [Standing::Unreachable, Standing::Draining]);
        assert_eq!(standings(false, true), [Standing::Taking, Standing::Unreachable]);
    }
}
