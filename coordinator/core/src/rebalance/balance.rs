//! The planner's working state: tracks each group's utilization as moves are applied, and finds the
//! best shard to move between two groups.
//!
//! A shard's load is its bytes, its rows, its query load or 1, depending on the policy. A group's
//! utilization is its shards' total load divided by its relative capacity. A shard is *counted* if
//! its load is known, and a group is counted if all its shards are.

use super::utilization::Utilization;
use super::{BalancePolicy, GroupAvailability, PlannerGroup, PlannerInput};
use atoll_proto::api::rebalance::{GroupParticipation, MoveReason};
use atoll_proto::{GroupId, Namespace, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// A move is *worthwhile* only if it lowers the higher of its two groups' utilizations by at least
/// 1/4 of the moved load, divided by the capacity of the group that ends up fuller. Shard sizes are
/// estimates, so a smaller gain does not justify the copy.
const MIN_GAIN_DIVISOR: u128 = 4;
/// Two loads are *similar* if they differ by at most 1/10.
const SIMILAR_LOAD_DIVISOR: u64 = 10;

/// A planned move with its load and reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PlanStep {
    pub(super) shard: ShardId,
    pub(super) load: u64,
    /// True if `load` was measured, false if it is the assumed mean.
    pub(super) counted: bool,
    pub(super) from: GroupId,
    pub(super) to: GroupId,
    pub(super) reason: MoveReason,
}

/// The simulated distribution of shards over the reachable groups.
#[derive(Debug, Clone, Default)]
pub(super) struct BalanceState {
    groups: BTreeMap<GroupId, GroupEntry>,
    /// The load assumed for a shard of unknown size: the mean of the counted shards.
    assumed_load: u64,
    /// The groups still being balanced, keyed by capacity and sorted by load. For equal capacities,
    /// load order is also utilization order.
    candidates: BTreeMap<u32, BTreeSet<(u64, GroupId)>>,
    /// The summed load and capacity of `candidates`.
    total_load: u128,
    total_capacity: u128,
    /// The namespace and the current group of each shard of a spread namespace.
    spread_shards: BTreeMap<ShardId, (Namespace, GroupId)>,
}

/// The state of one reachable group.
#[derive(Debug, Clone)]
struct GroupEntry {
    utilization: Utilization,
    draining: bool,
    /// True if the sizes of all its shards are known. Otherwise the group is not balanced, but it
    /// can still be the source or target of a drain.
    counted: bool,
    /// False if the group's server is not set up to be the source of a move.
    can_be_source: bool,
    /// The shards that may move, sorted by load.
    movable: BTreeSet<(u64, ShardId)>,
}

/// Returns each group's participation in the plan. An active group is `Uncounted` if the load of
/// one of its shards is unknown under `policy`. A draining group is emptied regardless.
pub(super) fn group_participation(
    input: &PlannerInput,
    policy: BalancePolicy,
) -> BTreeMap<GroupId, GroupParticipation> {
    let participation = |(id, group): (&GroupId, &PlannerGroup)| {
        let participation = match group.availability {
            GroupAvailability::Active | GroupAvailability::TargetOnly => GroupParticipation::Active,
            GroupAvailability::Draining => GroupParticipation::Draining,
            GroupAvailability::Unreachable => GroupParticipation::Unreachable,
        };
        (*id, participation)
    };
    let mut by_group: BTreeMap<GroupId, GroupParticipation> = input.groups.iter().map(participation).collect();

    for shard in input.shards.values().filter(|shard| shard.load(policy).is_none()) {
        for group in [shard.group, shard.final_group()] {
            if let Some(participation @ GroupParticipation::Active) = by_group.get_mut(&group) {
                *participation = GroupParticipation::Uncounted;
            }
        }
    }

    by_group
}

impl BalanceState {
    /// Creates the initial state, in which moves in progress count as completed.
    pub(super) fn new(input: &PlannerInput, policy: BalancePolicy) -> Self {
        let mut balance = Self { assumed_load: mean_shard_load(input, policy), ..Self::default() };

        for (id, participation) in group_participation(input, policy) {
            if participation == GroupParticipation::Unreachable {
                continue;
            }

            let group = &input.groups[&id];
            let entry = GroupEntry {
                utilization: Utilization { load: 0, capacity: group.capacity.max(1) },
                draining: participation == GroupParticipation::Draining,
                counted: participation != GroupParticipation::Uncounted,
                can_be_source: group.availability != GroupAvailability::TargetOnly,
                movable: BTreeSet::new(),
            };
            balance.groups.insert(id, entry);
        }

        for (id, shard) in &input.shards {
            let Some(entry) = balance.groups.get_mut(&shard.final_group()) else { continue };
            let load = shard.load(policy).unwrap_or(balance.assumed_load);
            entry.utilization = entry.utilization.with(load);

            if let Some(tenant) = input.tenants.get(id).filter(|tenant| tenant.dedicated_shards > 1) {
                balance.spread_shards.insert(*id, (tenant.namespace.clone(), shard.final_group()));
            }
            if shard.moving_to.is_none() && entry.can_be_source && !input.pinned.contains_key(id) {
                entry.movable.insert((load, *id));
            }
        }

        balance.reset_candidates();
        balance
    }

    /// Makes every active group with known shard sizes a candidate, undoing any exclusions.
    pub(super) fn reset_candidates(&mut self) {
        self.select_candidates(|entry| !entry.draining && entry.counted);
    }

    /// Makes every non-draining group a candidate, because a drain must not wait for shard sizes.
    pub(super) fn select_drain_targets(&mut self) {
        self.select_candidates(|entry| !entry.draining);
    }

    fn select_candidates(&mut self, is_candidate: impl Fn(&GroupEntry) -> bool) {
        self.candidates.clear();
        self.total_load = 0;
        self.total_capacity = 0;

        for (id, GroupEntry { utilization, .. }) in self.groups.iter().filter(|(_, entry)| is_candidate(entry)) {
            self.candidates.entry(utilization.capacity).or_default().insert((utilization.load, *id));
            self.total_load += u128::from(utilization.load);
            self.total_capacity += u128::from(utilization.capacity);
        }
    }

    /// Removes a group from the candidates, and its load and capacity from the mean.
    pub(super) fn exclude(&mut self, group: GroupId) {
        let utilization = self.groups[&group].utilization;
        let was_candidate = self.remove_candidate(group, utilization);
        debug_assert!(was_candidate, "the totals include only candidates");

        self.total_load -= u128::from(utilization.load);
        self.total_capacity -= u128::from(utilization.capacity);
    }

    /// Returns the load, ID and group of each movable shard on a draining group, largest first.
    pub(super) fn shards_to_drain(&self) -> Vec<(u64, ShardId, GroupId)> {
        let draining = self.groups.iter().filter(|(_, entry)| entry.draining);
        let shards =
            draining.flat_map(|(group, entry)| entry.movable.iter().map(|(load, shard)| (*load, *shard, *group)));
        let mut shards: Vec<(u64, ShardId, GroupId)> = shards.collect();

        shards.sort_by(|a, b| b.0.cmp(&a.0).then(a.1.cmp(&b.1)));
        shards
    }

    /// Returns the candidate with the lowest utilization after receiving `load`, if any.
    pub(super) fn least_full_after(&self, load: u64) -> Option<GroupId> {
        let emptiest = self.candidates.values().filter_map(|groups| groups.first());
        emptiest.map(|(_, group)| *group).min_by_key(|group| (self.groups[group].utilization.with(load), *group))
    }

    /// Returns the candidate with the highest utilization.
    pub(super) fn fullest(&self) -> Option<GroupId> {
        let fullest = self.candidates.values().filter_map(|groups| groups.last());
        fullest.map(|(_, group)| *group).max_by_key(|group| (self.groups[group].utilization, *group))
    }

    /// Returns the candidate with the lowest utilization.
    pub(super) fn emptiest(&self) -> Option<GroupId> {
        self.least_full_after(0)
    }

    /// Returns true if the group's utilization is above the mean by more than the threshold.
    pub(super) fn is_too_full(&self, group: GroupId, policy: BalancePolicy) -> bool {
        let Utilization { load, capacity } = self.groups[&group].utilization;
        // load / capacity > mean * (1 + threshold), without division.
        u128::from(load) * self.total_capacity * 1000
            > self.total_load * u128::from(capacity) * (1000 + policy.threshold_permille())
    }

    /// Returns true if the group's utilization is below the mean by more than the threshold.
    pub(super) fn is_too_empty(&self, group: GroupId, policy: BalancePolicy) -> bool {
        let Utilization { load, capacity } = self.groups[&group].utilization;
        u128::from(load) * self.total_capacity * 1000
            < self.total_load * u128::from(capacity) * (1000 - policy.threshold_permille())
    }

    /// Returns the worthwhile move out of `from` that leaves its target least utilized, if any.
    /// Only the emptiest group of each capacity needs to be considered.
    pub(super) fn best_move_from(&self, from: GroupId) -> Option<PlanStep> {
        let targets = self.candidates.values().filter_map(|groups| groups.iter().find(|(_, group)| *group != from));
        let steps = targets.filter_map(|(_, to)| self.best_move_between(from, *to, MoveReason::TooFull));
        steps.min_by_key(|step| (self.groups[&step.to].utilization.with(step.load), step.to))
    }

    /// Returns a move into `to` from the fullest group that has a worthwhile one, if any.
    pub(super) fn best_move_to(&self, to: GroupId) -> Option<PlanStep> {
        let best_in_class = |groups: &BTreeSet<(u64, GroupId)>| {
            let others = groups.iter().rev().filter(|(_, group)| *group != to);
            let fuller = others.take_while(|(_, group)| self.groups[group].utilization > self.groups[&to].utilization);
            fuller.filter_map(|(_, from)| self.best_move_between(*from, to, MoveReason::TooEmpty)).next()
        };

        let steps = self.candidates.values().filter_map(best_in_class);
        steps.max_by_key(|step| (self.groups[&step.from].utilization, step.from))
    }

    /// Returns true if both groups' utilizations after the move lie strictly between their
    /// utilizations before it.
    pub(super) fn improves(&self, step: &PlanStep) -> bool {
        let from = self.groups[&step.from].utilization;
        let to = self.groups[&step.to].utilization;
        to.with(step.load) < from && from.without(step.load) > to
    }

    /// Returns `step`, unless it joins two shards of one namespace and a similar move does not. That
    /// move takes a shard of similar load, or goes to a group of similar utilization.
    pub(super) fn keep_siblings_apart(&self, step: PlanStep) -> PlanStep {
        if !self.joins_siblings(&step) {
            return step;
        }

        let source = &self.groups[&step.from];
        let margin = step.load / SIMILAR_LOAD_DIVISOR;
        let similar_loads = (step.load - margin, ShardId(0))..=(step.load.saturating_add(margin), ShardId(u32::MAX));

        // A drain moves all shards anyway, and a group that is too empty must stay the target.
        let other_shards = source.movable.range(similar_loads).filter(|_| step.reason != MoveReason::Drain);
        let other_shards = other_shards.map(|&(load, shard)| PlanStep { load, shard, ..step });

        let target_after = |step: &PlanStep| self.groups[&step.to].utilization.with(step.load);
        let limit = target_after(&step).with(target_after(&step).load / SIMILAR_LOAD_DIVISOR);
        let other_targets = self.candidates.values().flatten().map(|&(_, to)| PlanStep { to, ..step });
        let other_targets =
            other_targets.filter(|other| step.reason != MoveReason::TooEmpty && target_after(other) <= limit);

        let is_useful = |other: &PlanStep| {
            let fuller = source.utilization.without(other.load).max(target_after(other));
            step.reason == MoveReason::Drain
                || (self.improves(other) && is_worthwhile(source.utilization, fuller, other.load))
        };

        let mut alternatives = other_shards.chain(other_targets);
        alternatives.find(|other| !self.joins_siblings(other) && is_useful(other)).unwrap_or(step)
    }

    /// Returns true if the target already has a shard of the moved shard's spread namespace.
    fn joins_siblings(&self, step: &PlanStep) -> bool {
        let Some((namespace, _)) = self.spread_shards.get(&step.shard) else { return false };
        self.spread_shards.values().any(|(other, group)| other == namespace && *group == step.to)
    }

    /// Applies a move to the simulated state.
    pub(super) fn apply(&mut self, step: &PlanStep) {
        let PlanStep { shard, load, counted, from, to, reason: _ } = *step;
        debug_assert_ne!(from, to, "a move changes the shard's group");
        debug_assert!(self.groups[&from].movable.contains(&(load, shard)), "only a movable shard leaves its group");
        debug_assert!(!self.groups[&to].draining, "a draining group receives no shard");

        if let Some((_, group)) = self.spread_shards.get_mut(&shard) {
            *group = to;
        }

        self.update_group(from, |source| {
            source.movable.remove(&(load, shard));
            source.utilization = source.utilization.without(load);
        });

        self.update_group(to, |target| {
            if target.can_be_source {
                target.movable.insert((load, shard));
            }
            target.utilization = target.utilization.with(load);
            target.counted &= counted;
        });
    }

    /// Changes a group's entry, and keeps `candidates` and the total load consistent with the change.
    fn update_group(&mut self, group: GroupId, change: impl FnOnce(&mut GroupEntry)) {
        let entry = self.groups.get_mut(&group).expect("planned moves involve only reachable groups");
        let before = entry.utilization;
        change(entry);
        let after = entry.utilization;

        if self.remove_candidate(group, before) {
            self.candidates.entry(after.capacity).or_default().insert((after.load, group));
            self.total_load = self.total_load + u128::from(after.load) - u128::from(before.load);
        }
    }

    /// Returns the group's utilization, or `None` if it is unreachable or has uncounted shards.
    pub(super) fn utilization(&self, group: GroupId) -> Option<Utilization> {
        self.groups.get(&group).filter(|entry| entry.counted).map(|entry| entry.utilization)
    }

    /// Returns the load per unit of capacity over all candidates, or `None` if they have no load.
    pub(super) fn mean_utilization(&self) -> Option<f64> {
        (self.total_load > 0).then(|| self.total_load as f64 / self.total_capacity as f64)
    }

    /// Removes a group from `candidates` without updating the totals. Returns true if it was
    /// present.
    fn remove_candidate(&mut self, group: GroupId, utilization: Utilization) -> bool {
        let Some(groups) = self.candidates.get_mut(&utilization.capacity) else { return false };
        let removed = groups.remove(&(utilization.load, group));
        if groups.is_empty() {
            self.candidates.remove(&utilization.capacity);
        }
        removed
    }

    /// Returns the worthwhile move that minimizes the higher of the two utilizations, if any.
    fn best_move_between(&self, from: GroupId, to: GroupId, reason: MoveReason) -> Option<PlanStep> {
        let source = &self.groups[&from];
        let target = self.groups[&to].utilization;
        let equalizing = equalizing_load(source.utilization, target)?;

        // The best shard is one of the two whose loads are nearest to the equalizing load.
        let below = source.movable.range(..=(equalizing, ShardId(u32::MAX))).next_back();
        let above = source.movable.range((equalizing.saturating_add(1), ShardId(0))..).next();

        let steps = [below, above].into_iter().flatten().map(|(load, shard)| {
            let fuller = source.utilization.without(*load).max(target.with(*load));
            (fuller, PlanStep { shard: *shard, load: *load, counted: true, from, to, reason })
        });

        let worthwhile =
            steps.filter(|(fuller, step)| self.improves(step) && is_worthwhile(source.utilization, *fuller, step.load));
        worthwhile.min_by_key(|(fuller, step)| (*fuller, step.load)).map(|(_, step)| step)
    }
}

/// Returns the mean load of the counted shards, at least 1. If none is counted, every shard has a
/// load of 1, so shards are distributed by count.
fn mean_shard_load(input: &PlannerInput, policy: BalancePolicy) -> u64 {
    let mut sum = 0_u128;
    let mut count = 0_u128;
    for load in input.shards.values().filter_map(|shard| shard.load(policy)) {
        sum += u128::from(load);
        count += 1;
    }

    u64::try_from(sum / count.max(1)).unwrap_or(u64::MAX).max(1)
}

/// Returns the load, rounded down, that must move from `from` to `to` to equalize their
/// utilizations. Returns `None` unless `from` has the higher utilization.
fn equalizing_load(from: Utilization, to: Utilization) -> Option<u64> {
    let from_scaled = u128::from(from.load) * u128::from(to.capacity);
    let to_scaled = u128::from(to.load) * u128::from(from.capacity);
    let total_capacity = u128::from(from.capacity) + u128::from(to.capacity);

    let equalizing = from_scaled.checked_sub(to_scaled).filter(|difference| *difference > 0)? / total_capacity;
    Some(u64::try_from(equalizing).unwrap_or(u64::MAX))
}

/// Returns true if moving `load` lowers a pair's peak utilization enough, from `before` to `after`.
fn is_worthwhile(before: Utilization, after: Utilization, load: u64) -> bool {
    // Tests the following without division:
    // utilization(before) - utilization(after) >= load / after.capacity / MIN_GAIN_DIVISOR
    let before_scaled = u128::from(before.load) * u128::from(after.capacity);
    let after_scaled = u128::from(after.load) * u128::from(before.capacity);
    let moved = u128::from(load) * u128::from(before.capacity);
    load > 0 && before_scaled > after_scaled && (before_scaled - after_scaled) * MIN_GAIN_DIVISOR >= moved
}
