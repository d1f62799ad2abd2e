//! The greedy rebalance planner.
//!
//! A group's utilization is its load (bytes, rows, shard count or query load) divided by its
//! capacity. A group is out of balance if its utilization differs from the mean by more than the
//! threshold. The planner aims for few, small moves, and for a plan that can be stopped after any
//! move. Among similar moves, it prefers one that keeps a spread namespace's shards apart.
//!
//! 1. Draining groups are emptied, largest shard first. Each shard goes to the group with the
//!    lowest resulting utilization. A shard of unknown size is assumed to have the mean load.
//! 2. While the fullest group is too full, the shard that best equalizes the pair moves to the
//!    group with the lowest resulting utilization. A group with no worthwhile move (for example,
//!    with one huge shard) is excluded, and the others are balanced among themselves.
//! 3. While the emptiest group is too empty, it receives a shard from the fullest group that has a
//!    worthwhile move. If there is none, it is excluded too.
//! 4. Steps 2 and 3 repeat with all groups until a pass moves nothing. Planning again after a
//!    completed plan therefore yields no moves, so shards do not flap.
//!
//! After each move in steps 2 and 3, both groups' utilizations lie strictly between their previous
//! ones. The maximum never rises and the minimum never falls, so the algorithm terminates.

use super::balance::{BalanceState, PlanStep};
use super::report::build_report;
use super::{BalancePolicy, PlannerInput};
use atoll_proto::api::rebalance::{BalanceBy, MoveReason, RebalanceReport};
use atoll_proto::{GroupId, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The result of [`plan()`].
#[derive(Debug, Clone, PartialEq)]
pub struct MovePlan {
    /// The moves in execution order.
    pub moves: Vec<ShardMove>,
    /// The explanation of the plan for users.
    pub report: RebalanceReport,
}

/// A planned move of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMove {
    pub shard: ShardId,
    /// The source group.
    pub from: GroupId,
    /// The target group.
    pub to: GroupId,
}

impl ShardMove {
    /// Returns true if the group is the source or the target.
    pub fn involves_group(self, group: GroupId) -> bool {
        self.from == group || self.to == group
    }
}

/// Plans the moves that empty draining groups and balance the others. The result is deterministic.
pub fn plan(input: &PlannerInput, policy: BalancePolicy) -> MovePlan {
    // If no shard has any load, one group could receive them all without appearing fuller. Balance
    // by shard count instead.
    let has_no_load = input.shards.values().all(|shard| shard.load(policy) == Some(0));
    if has_no_load && policy.by() == BalanceBy::Load {
        // An idle cluster needs no balancing, so only its drains go by shard count.
        let drains = plan_drains(&mut BalanceState::new(input, policy.by_count()), |_| true);
        let steps: Vec<PlanStep> = drains.into_iter().map(|step| PlanStep { load: 0, ..step }).collect();
        return finish_plan(input, policy, BalanceState::new(input, policy), &steps);
    }

    let policy = if has_no_load { policy.by_count() } else { policy };
    let start = BalanceState::new(input, policy);
    let mut balance = start.clone();
    let mut steps = plan_drains(&mut balance, |shard| input.shards[&shard].load(policy).is_some());

    // Balancing always terminates. This limit only caps cases that would take very long, and a
    // capped plan may leave moves for the next one.
    let max_steps = steps.len() + 2 * input.shards.len();
    balance_groups(&mut balance, policy, &mut steps, max_steps);

    let steps = collapse_repeated_moves(&start, steps);
    finish_plan(input, policy, start, &steps)
}

fn finish_plan(input: &PlannerInput, policy: BalancePolicy, start: BalanceState, steps: &[PlanStep]) -> MovePlan {
    let moves = steps.iter().map(|PlanStep { shard, from, to, .. }| ShardMove { shard: *shard, from: *from, to: *to });
    MovePlan { moves: moves.collect(), report: build_report(input, policy, start, steps) }
}

fn plan_drains(balance: &mut BalanceState, is_counted: impl Fn(ShardId) -> bool) -> Vec<PlanStep> {
    let mut steps = Vec::new();
    balance.select_drain_targets();

    for (load, shard, from) in balance.shards_to_drain() {
        let Some(to) = balance.least_full_after(load) else { break };
        let step = PlanStep { shard, load, counted: is_counted(shard), from, to, reason: MoveReason::Drain };
        let step = balance.keep_siblings_apart(step);
        balance.apply(&step);
        steps.push(step);
    }

    steps
}

fn balance_groups(balance: &mut BalanceState, policy: BalancePolicy, steps: &mut Vec<PlanStep>, max_steps: usize) {
    loop {
        let before = steps.len();
        balance.reset_candidates();

        while let Some(step) = next_step(balance, policy).filter(|_| steps.len() < max_steps) {
            let step = balance.keep_siblings_apart(step);
            debug_assert!(balance.improves(&step), "each move improves the balance, so balancing terminates");
            balance.apply(&step);
            steps.push(step);
        }

        if steps.len() == before || steps.len() >= max_steps {
            return;
        }
    }
}

/// Returns the next move, excluding groups that no move can improve. Returns `None` once the
/// remaining groups are balanced.
fn next_step(balance: &mut BalanceState, policy: BalancePolicy) -> Option<PlanStep> {
    loop {
        let fullest = balance.fullest()?;
        if balance.is_too_full(fullest, policy) {
            match balance.best_move_from(fullest) {
                Some(step) => return Some(step),
                None => balance.exclude(fullest),
            }
            continue;
        }

        let emptiest = balance.emptiest()?;
        if !balance.is_too_empty(emptiest, policy) {
            return None;
        }
        match balance.best_move_to(emptiest) {
            Some(step) => return Some(step),
            None => balance.exclude(emptiest),
        }
    }
}

/// Replaces the moves of a shard that moves several times with one move to its final group.
///
/// Returns `steps` unchanged if any resulting move would not improve the balance. Moving a shard
/// twice costs more, but the plan must be safe to stop after any move.
fn collapse_repeated_moves(start: &BalanceState, steps: Vec<PlanStep>) -> Vec<PlanStep> {
    let final_targets: BTreeMap<ShardId, GroupId> = steps.iter().map(|step| (step.shard, step.to)).collect();
    if final_targets.len() == steps.len() {
        return steps;
    }

    let mut visited = BTreeSet::new();
    let first_steps = steps.iter().filter(|step| visited.insert(step.shard));
    let collapsed = first_steps
        .map(|step| PlanStep { to: final_targets[&step.shard], ..*step })
        .filter(|step| step.from != step.to);
    let collapsed: Vec<PlanStep> = collapsed.collect();

    let mut balance = start.clone();
    for step in &collapsed {
        if step.reason != MoveReason::Drain && !balance.improves(step) {
            return steps;
        }
        balance.apply(step);
    }

    collapsed
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
