//! Builds the user-facing report that explains a plan. It makes no planning decisions.

use super::balance::{BalanceState, PlanStep, group_participation};
use super::cost::estimate_cost;
use super::input::{MIN_QUERY_LOAD, ShardSize};
use super::suggest::suggest;
use super::{BalancePolicy, GroupAvailability, PlannerGroup, PlannerInput};
use atoll_proto::api::rebalance::{
    BalanceBy, GroupBalance, GroupLoad, GroupParticipation, MoveReason, PlannedMove, RebalanceReport, StayReason,
    UnmovedShards,
};
use atoll_proto::{GroupId, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of example shard IDs per group and reason.
const MAX_EXAMPLES: usize = 5;

const ALREADY_MOVING: &str =
    "already moving, or waiting for an earlier move's cleanup (see atoll move list, atoll doctor)";
const UNREACHABLE: &str = "its primary is unresponsive or not set up for moves, or too few of its workers are in sync to \
     acknowledge writes (see atoll doctor)";

const PINNED: &str = "objects that Atoll did not create keep some of its shards from moving";
const NOT_A_SOURCE: &str = "its server is not set up as a move source (see atoll doctor)";

/// Builds the report for `steps` applied to `start`.
pub(super) fn build_report(
    input: &PlannerInput,
    policy: BalancePolicy,
    start: BalanceState,
    steps: &[PlanStep],
) -> RebalanceReport {
    let mut end = start.clone();
    for step in steps {
        end.apply(step);
    }
    end.reset_candidates();

    let builder = ReportBuilder {
        input,
        policy,
        participation: group_participation(input, policy),
        mean: end.mean_utilization(),
        start,
        end,
    };
    let moves = builder.moves(steps);

    RebalanceReport {
        by: policy.by(),
        threshold: policy.threshold(),
        imbalance_before: builder.imbalance(&builder.start),
        imbalance_after: builder.imbalance(&builder.end),
        cost: estimate_cost(moves.iter().map(|planned| (planned.rows, planned.bytes))),
        moves,
        groups: builder.groups(steps),
        stays: builder.stays(steps),
        suggestions: suggest(input, policy, &builder.end, steps),
    }
}

struct ReportBuilder<'a> {
    input: &'a PlannerInput,
    policy: BalancePolicy,
    participation: BTreeMap<GroupId, GroupParticipation>,
    /// The load per unit of capacity over the active groups after the plan. `None` if they have no
    /// load.
    mean: Option<f64>,
    start: BalanceState,
    end: BalanceState,
}

impl ReportBuilder<'_> {
    fn name(&self, group: GroupId) -> &str {
        self.input.groups.get(&group).map_or("?", |planner_group| &planner_group.name)
    }

    fn can_be_source(&self, group: GroupId) -> bool {
        self.input
            .groups
            .get(&group)
            .is_some_and(|planner_group| planner_group.availability != GroupAvailability::TargetOnly)
    }

    fn has_pinned_shard(&self, group: GroupId) -> bool {
        self.input.pinned.keys().any(|id| self.input.shards.get(id).is_some_and(|shard| shard.final_group() == group))
    }

    fn size(&self, shard: ShardId) -> ShardSize {
        self.input.shards.get(&shard).and_then(|planner_shard| planner_shard.size).unwrap_or_default()
    }

    /// Returns the group's utilization relative to the mean, where 1 is the mean.
    fn relative_utilization(&self, balance: &BalanceState, group: GroupId) -> Option<f64> {
        let utilization = balance.utilization(group)?;
        Some(utilization.load as f64 / f64::from(utilization.capacity) / self.mean?)
    }

    /// Returns true if the plan is by query load, and the active groups have none.
    fn is_idle(&self) -> bool {
        self.policy.by() == BalanceBy::Load && self.mean.is_none()
    }

    fn active_groups(&self) -> impl Iterator<Item = GroupId> {
        self.participation.iter().filter(|(_, state)| **state == GroupParticipation::Active).map(|(group, _)| *group)
    }

    /// Returns true if any group can receive drained shards.
    fn has_drain_target(&self) -> bool {
        self.participation
            .values()
            .any(|state| matches!(state, GroupParticipation::Active | GroupParticipation::Uncounted))
    }

    /// Returns the largest deviation of an active group from the mean, as a fraction of the mean.
    fn imbalance(&self, balance: &BalanceState) -> f64 {
        self.active_groups()
            .filter_map(|group| self.relative_utilization(balance, group))
            .map(|relative| (relative - 1.0).abs())
            .fold(0.0, f64::max)
    }

    fn moves(&self, steps: &[PlanStep]) -> Vec<PlannedMove> {
        let mut balance = self.start.clone();
        let mut moves = Vec::with_capacity(steps.len());

        for step in steps {
            let relative =
                |balance: &BalanceState, group| self.relative_utilization(balance, group).unwrap_or_default();
            let from_before = relative(&balance, step.from);
            let to_before = relative(&balance, step.to);

            balance.apply(step);
            let from_after = relative(&balance, step.from);
            let to_after = relative(&balance, step.to);

            let from = self.name(step.from).to_owned();
            let to = self.name(step.to).to_owned();
            let from_level = describe_utilization(from_before);
            let to_level = describe_utilization(to_before);
            let detail = match step.reason {
                MoveReason::Drain => format!("{from} is draining; {to} has the most free capacity"),
                MoveReason::TooFull => format!("{from} is {from_level}; {to} is {to_level}"),
                MoveReason::TooEmpty => format!("{to} is {to_level}; {from} is {from_level}"),
            };

            let ShardSize { rows, bytes } = self.size(step.shard);
            moves.push(PlannedMove {
                shard: step.shard,
                from,
                to,
                rows,
                bytes,
                reason: step.reason,
                detail,
                from_before,
                from_after,
                to_before,
                to_after,
            });
        }

        moves
    }

    fn groups(&self, steps: &[PlanStep]) -> Vec<GroupBalance> {
        let mut loads: BTreeMap<GroupId, (GroupLoad, GroupLoad)> = BTreeMap::new();
        for (id, shard) in &self.input.shards {
            let (before, after) = loads.entry(shard.final_group()).or_default();
            add_shard(before, self.size(*id));
            add_shard(after, self.size(*id));
        }

        for step in steps {
            let size = self.size(step.shard);
            remove_shard(&mut loads.entry(step.from).or_default().1, size);
            add_shard(&mut loads.entry(step.to).or_default().1, size);
        }

        let group = |(id, planner_group): (&GroupId, &PlannerGroup)| {
            let (before, after) = loads.get(id).copied().unwrap_or_default();
            GroupBalance {
                group: planner_group.name.clone(),
                state: self.participation[id],
                capacity: planner_group.capacity.max(1),
                before: GroupLoad { utilization: self.relative_utilization(&self.start, *id), ..before },
                after: GroupLoad { utilization: self.relative_utilization(&self.end, *id), ..after },
                obstacle: self.obstacle(*id, after.shards),
            }
        };

        let mut groups: Vec<GroupBalance> = self.input.groups.iter().map(group).collect();
        groups.sort_by(|a, b| a.group.cmp(&b.group));
        groups
    }

    /// Explains why a group remains unbalanced or undrained after the plan, if it does.
    fn obstacle(&self, group: GroupId, shards_after: u32) -> Option<String> {
        let level = describe_utilization(self.relative_utilization(&self.end, group).unwrap_or_default());

        match self.participation[&group] {
            GroupParticipation::Active if self.end.utilization(group).is_none() => {
                Some("it receives shards of unknown size: plan again after they have moved".to_owned())
            }
            GroupParticipation::Active if self.end.is_too_full(group, self.policy) => {
                Some(format!("it remains {level}: {}", self.why_too_full(group, shards_after)))
            }
            GroupParticipation::Active if self.end.is_too_empty(group, self.policy) => {
                Some(format!("it remains {level}: {}", self.why_too_empty(group)))
            }
            GroupParticipation::Active => None,
            GroupParticipation::Draining if shards_after == 0 => None,
            GroupParticipation::Draining if self.has_pinned_shard(group) => {
                Some(format!("it cannot be drained: {PINNED}"))
            }
            // Every movable shard has a planned move, so the remaining shards cannot move yet.
            GroupParticipation::Draining if self.has_drain_target() => {
                Some(format!("its remaining or incoming shards are {ALREADY_MOVING}"))
            }
            GroupParticipation::Draining => Some("no active group can receive its shards".to_owned()),
            GroupParticipation::Unreachable => Some(format!("{UNREACHABLE}: no shard can move to or from it")),
            GroupParticipation::Uncounted => {
                Some("its shards have not been measured yet: plan again in a minute, or balance by count".to_owned())
            }
        }
    }

    fn why_too_full(&self, group: GroupId, shards_after: u32) -> &'static str {
        if !self.can_be_source(group) {
            NOT_A_SOURCE
        } else if self.has_pinned_shard(group) {
            PINNED
        } else if shards_after == 1 {
            "it has only one shard, and a move cannot divide it (see atoll shard split, atoll namespace isolate)"
        } else {
            "any of its shards would overload the target about as much"
        }
    }

    fn why_too_empty(&self, group: GroupId) -> String {
        let is_overloaded =
            |other: &GroupId| self.end.utilization(*other).is_some() && self.end.is_too_full(*other, self.policy);
        if let Some(other) = self.active_groups().find(is_overloaded) {
            return format!("{} raises the mean and cannot shed any shard", self.name(other));
        }

        let own_utilization = self.relative_utilization(&self.end, group);
        let is_fuller = |other: &GroupId| self.relative_utilization(&self.end, *other) > own_utilization;
        if let Some(other) = self.active_groups().filter(is_fuller).find(|other| !self.can_be_source(*other)) {
            return format!("{} is fuller, but {NOT_A_SOURCE}", self.name(other));
        }

        "any incoming shard would make it fuller than the source".to_owned()
    }

    /// Lists the shards that the plan does not move, by group and reason.
    fn stays(&self, steps: &[PlanStep]) -> Vec<UnmovedShards> {
        let moved: BTreeSet<ShardId> = steps.iter().map(|step| step.shard).collect();
        let mut reasons: BTreeMap<GroupId, StayReason> = BTreeMap::new();
        let mut stays: BTreeMap<(&str, StayReason), (GroupId, u32, Vec<ShardId>)> = BTreeMap::new();

        for (id, shard) in self.input.shards.iter().filter(|(id, _)| !moved.contains(id)) {
            let group_reason = *reasons.entry(shard.group).or_insert_with(|| self.stay_reason(shard.group));
            let has_no_load = group_reason == StayReason::TooLarge && shard.load(self.policy) == Some(0);
            let reason = if shard.moving_to.is_some() {
                StayReason::Moving
            } else if self.input.pinned.contains_key(id) {
                StayReason::Pinned
            } else if has_no_load {
                StayReason::NoLoad
            } else {
                group_reason
            };

            let (_, count, examples) =
                stays.entry((self.name(shard.group), reason)).or_insert((shard.group, 0, Vec::new()));
            *count += 1;
            if examples.len() < MAX_EXAMPLES {
                examples.push(*id);
            }
        }

        let mut unmoved = Vec::new();
        for ((name, reason), (group, shards, examples)) in stays {
            let detail = self.stay_detail(group, reason, &examples);
            unmoved.push(UnmovedShards { group: name.to_owned(), reason, shards, detail, examples });
        }
        unmoved
    }

    fn stay_reason(&self, group: GroupId) -> StayReason {
        match self.participation.get(&group) {
            Some(GroupParticipation::Active) if self.end.utilization(group).is_none() => StayReason::Uncounted,
            Some(GroupParticipation::Active) if self.end.is_too_full(group, self.policy) => StayReason::TooLarge,
            Some(GroupParticipation::Active) if self.end.is_too_empty(group, self.policy) => StayReason::TooEmpty,
            Some(GroupParticipation::Active) if self.is_idle() => StayReason::NoLoad,
            Some(GroupParticipation::Active) => StayReason::Balanced,
            Some(GroupParticipation::Draining) => StayReason::NoTarget,
            Some(GroupParticipation::Uncounted) => StayReason::Uncounted,
            Some(GroupParticipation::Unreachable) | None => StayReason::Unreachable,
        }
    }

    fn stay_detail(&self, group: GroupId, reason: StayReason, examples: &[ShardId]) -> String {
        let name = self.name(group);
        let level = self.relative_utilization(&self.end, group).map(describe_utilization).unwrap_or_default();

        match reason {
            StayReason::Balanced if level.is_empty() => "no active group has any load".to_owned(),
            StayReason::Balanced => format!("{name} is within the threshold: {level}"),
            StayReason::TooEmpty => format!("{name} is {level} and needs more shards, not fewer"),
            StayReason::TooLarge if !self.can_be_source(group) => format!("{name} is {level}, but {NOT_A_SOURCE}"),
            StayReason::TooLarge => format!("{name} is {level}, but any of these shards would overload the target"),
            StayReason::NoLoad if self.is_idle() => {
                format!("the active groups are idle: no shard reads or writes {MIN_QUERY_LOAD} rows per second")
            }
            StayReason::NoLoad => "these shards have no load, so moving them would not help".to_owned(),
            StayReason::Moving => format!("these shards are {ALREADY_MOVING}"),
            StayReason::Unreachable => format!("no shard can move from {name}: {UNREACHABLE}"),
            StayReason::Uncounted => format!("the shards of {name} have not been measured yet"),
            StayReason::NoTarget => format!("{name} is draining, but no active group can receive its shards"),
            StayReason::Pinned => {
                let describe = |id: &ShardId| Some(format!("shard {id} ({})", self.input.pinned.get(id)?));
                let shards: Vec<String> = examples.iter().filter_map(describe).collect();
                format!("objects that Atoll did not create prevent moving {} (see atoll doctor)", shards.join(", "))
            }
        }
    }
}

fn add_shard(load: &mut GroupLoad, size: ShardSize) {
    load.shards += 1;
    load.rows += size.rows;
    load.bytes += size.bytes;
}

fn remove_shard(load: &mut GroupLoad, size: ShardSize) {
    load.shards -= 1;
    load.rows -= size.rows;
    load.bytes -= size.bytes;
}

/// Formats a relative utilization, for example 1.2 as "20 % above the mean".
fn describe_utilization(relative: f64) -> String {
    let percent = ((relative - 1.0) * 100.0).round();
    if percent > 0.0 {
        format!("{percent} % above the mean")
    } else if percent < 0.0 {
        format!("{} % below the mean", -percent)
    } else {
        "at the mean".to_owned()
    }
}
