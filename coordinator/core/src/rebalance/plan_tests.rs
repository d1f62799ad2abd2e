//! Example-based and property tests of the rebalance planner.
//!
//! A group's *obstacle* is the reported reason why it stays unbalanced. A shard is *uncounted* if
//! its size has not been reported yet.

#![allow(clippy::unwrap_used)]

use super::super::{GroupAvailability, PlannerGroup, PlannerShard, ShardSize};
use super::*;
use atoll_proto::api::rebalance::{BalanceBy, GroupBalance, GroupParticipation, StayReason};
use proptest::prelude::*;

/// Builds an input from each group's capacity, availability and shard sizes in bytes. Group IDs
/// start at 1, and shard IDs run from 0 across all groups.
fn make_input(groups: &[(u32, GroupAvailability, &[u64])]) -> PlannerInput {
    let mut input = PlannerInput::default();
    for (number, (capacity, availability, shards)) in groups.iter().enumerate() {
        let id = GroupId(number as u64 + 1);
        let name = format!("g{id}");
        input.groups.insert(id, PlannerGroup { name, capacity: *capacity, availability: *availability });
        for bytes in *shards {
            let size = Some(ShardSize { rows: bytes / 2, bytes: *bytes });
            let shard = ShardId(input.shards.len() as u32);
            input.shards.insert(shard, PlannerShard { group: id, moving_to: None, size, query_load: None });
        }
    }
    input
}

/// Returns a policy that tolerates a deviation of 20 % from the mean load per capacity.
fn policy_by(measure: BalanceBy) -> BalancePolicy {
    BalancePolicy::new(measure, 0.2).unwrap()
}

fn by_bytes() -> BalancePolicy {
    policy_by(BalanceBy::Bytes)
}

/// Returns the input as it is after all of the plan's moves.
fn apply_plan(input: &PlannerInput, plan: &MovePlan) -> PlannerInput {
    let mut after = input.clone();
    for planned in &plan.moves {
        let shard = after.shards.get_mut(&planned.shard).unwrap();
        assert_eq!(shard.group, planned.from, "a move's source must own the shard");
        shard.group = planned.to;
    }
    after
}

/// Returns each move as `(shard, source group, target group)`.
fn moves(plan: &MovePlan) -> Vec<(u32, u64, u64)> {
    plan.moves.iter().map(|planned| (planned.shard.0, planned.from.0, planned.to.0)).collect()
}

fn group_report<'a>(plan: &'a MovePlan, name: &str) -> &'a GroupBalance {
    plan.report.groups.iter().find(|group| group.group == name).unwrap()
}

/// Returns the unmoved shards as `(group, reason, shard count)`.
fn stays(plan: &MovePlan) -> Vec<(&str, StayReason, u32)> {
    plan.report.stays.iter().map(|stay| (stay.group.as_str(), stay.reason, stay.shards)).collect()
}

use GroupAvailability::{Active, Draining, TargetOnly, Unreachable};

#[test]
fn pinned_shard_is_explained_and_not_moved() {
    let mut input = make_input(&[(100, GroupAvailability::Draining, &[10, 10]), (100, GroupAvailability::Active, &[])]);
    input.pinned.insert(ShardId(0), "view report.keys".to_owned());
    let plan = plan(&input, by_bytes());
    assert_eq!((moves(&plan), stays(&plan)), (vec![(1, 1, 2)], vec![("g1", StayReason::Pinned, 1)]));
    assert!(plan.report.stays[0].detail.contains("shard 0 (view report.keys)"), "{:?}", plan.report);
    assert!(group_report(&plan, "g1").obstacle.as_ref().unwrap().contains("Atoll did not create"));
}

#[test]
fn new_group_receives_its_share() {
    let four: &[u64] = &[10, 10, 10, 10];
    let joined = make_input(&[(100, Active, four), (100, Active, four), (100, Active, four), (100, Active, &[])]);
    for measure in [BalanceBy::Bytes, BalanceBy::Rows, BalanceBy::Count] {
        let plan = plan(&joined, policy_by(measure));
        assert_eq!(plan.moves.len(), 3, "{measure:?}");
        assert!(plan.report.groups.iter().all(|group| group.after.shards == 3 && group.obstacle.is_none()));
        assert_eq!((plan.report.imbalance_before, plan.report.imbalance_after), (1.0, 0.0));
        let first = &plan.report.moves[0];
        assert_eq!(first.detail, format!("{} is 33 % above the mean; g4 is 100 % below the mean", first.from));
    }
}

#[test]
fn target_only_group_is_never_a_source() {
    let drained = make_input(&[(100, Draining, &[10, 10]), (100, TargetOnly, &[])]);
    assert_eq!(moves(&plan(&drained, by_bytes())), [(0, 1, 2), (1, 1, 2)]);
    let too_full = make_input(&[(100, TargetOnly, &[10, 10, 10]), (100, Active, &[])]);
    let plan = plan(&too_full, by_bytes());
    assert_eq!(moves(&plan), []);
    assert!(
        group_report(&plan, "g1").obstacle.as_ref().unwrap().contains("not set up as a move source"),
        "{:?}",
        group_report(&plan, "g1")
    );
}

#[test]
fn underloaded_group_reports_the_unusable_source() {
    let target_only = make_input(&[(100, TargetOnly, &[1; 23]), (100, TargetOnly, &[1; 23]), (100, Active, &[1; 14])]);
    let plan = plan(&target_only, by_bytes());
    assert_eq!(moves(&plan), []);
    let obstacle = group_report(&plan, "g3").obstacle.as_ref().unwrap();
    assert!(obstacle.contains("g1 is fuller, but its server is not set up as a move source"), "{obstacle}");
}

#[test]
fn balanced_cluster_needs_no_moves() {
    let balanced = make_input(&[(100, Active, &[10, 11]), (100, Active, &[9, 8])]);
    let plan = plan(&balanced, by_bytes());
    assert_eq!(moves(&plan), []);
    assert_eq!(stays(&plan), [("g1", StayReason::Balanced, 2), ("g2", StayReason::Balanced, 2)]);
    assert_eq!(plan.report.cost.minutes, 0.0);
}

#[test]
fn load_is_proportional_to_capacity() {
    let uneven = make_input(&[(100, Active, &[10; 12]), (300, Active, &[])]);
    let plan = plan(&uneven, by_bytes());
    assert_eq!((group_report(&plan, "g1").after.shards, group_report(&plan, "g2").after.shards), (3, 9));
}

#[test]
fn oversized_shard_stays_and_other_groups_are_balanced() {
    let skewed = make_input(&[
        (100, Active, &[1_000]),
        (100, Active, &[10, 10, 10, 10]),
        (100, Active, &[]),
        (100, Active, &[10]),
    ]);
    let plan = plan(&skewed, by_bytes());
    assert_eq!(stays(&plan)[0], ("g1", StayReason::TooLarge, 1));
    let obstacle = group_report(&plan, "g1").obstacle.clone().unwrap();
    assert!(obstacle.contains("only one shard, and a move cannot divide it (see atoll shard split"), "{obstacle}");
    let counts: Vec<u32> = plan.report.groups.iter().map(|group| group.after.shards).collect();
    assert_eq!(counts, [1, 2, 2, 1], "the other groups are as balanced as possible");
    assert!(group_report(&plan, "g2").obstacle.clone().unwrap().contains("g1 raises the mean"));
}

#[test]
fn too_few_shards_leave_groups_empty() {
    let few = make_input(&[(100, Active, &[10]), (100, Active, &[])]);
    let plan = plan(&few, by_bytes());
    assert_eq!(moves(&plan), [], "the move would only mirror the imbalance");
    assert!(group_report(&plan, "g2").obstacle.is_some());
}

#[test]
fn draining_group_is_emptied_first() {
    let draining = make_input(&[(100, Draining, &[5, 30]), (100, Active, &[10]), (100, Active, &[20, 20])]);
    let plan = plan(&draining, by_bytes());
    assert_eq!(moves(&plan)[..2], [(1, 1, 2), (0, 1, 2)], "largest first, to the least utilized group");
    assert!(plan.report.moves[..2].iter().all(|planned| planned.reason == MoveReason::Drain));
    assert_eq!(
        (group_report(&plan, "g1").after.shards, group_report(&plan, "g1").state),
        (0, GroupParticipation::Draining)
    );
}

#[test]
fn drain_without_target_is_reported() {
    let no_target = make_input(&[(100, Draining, &[5, 30]), (100, Unreachable, &[1])]);
    let plan = plan(&no_target, by_bytes());
    assert_eq!(moves(&plan), []);
    assert_eq!(stays(&plan), [("g1", StayReason::NoTarget, 2), ("g2", StayReason::Unreachable, 1)]);
    assert!(group_report(&plan, "g1").obstacle.is_some());
}

#[test]
fn uncounted_group_is_excluded_from_balancing() {
    let mut unknown = make_input(&[(100, Active, &[10, 10, 10, 10]), (100, Active, &[0]), (100, Active, &[])]);
    unknown.shards.get_mut(&ShardId(4)).unwrap().size = None;
    let by_bytes = plan(&unknown, by_bytes());
    assert_eq!(group_report(&by_bytes, "g2").state, GroupParticipation::Uncounted);
    assert_eq!((group_report(&by_bytes, "g2").after.shards, group_report(&by_bytes, "g3").after.shards), (1, 2));
    let by_count = plan(&unknown, policy_by(BalanceBy::Count));
    assert_eq!(group_report(&by_count, "g2").state, GroupParticipation::Active);
}

#[test]
fn uncounted_shards_are_still_drained() {
    let mut unknown = make_input(&[
        (100, Draining, &[10, 10, 10, 10]),
        (100, Active, &[10, 10]),
        (100, Active, &[10]),
        (100, Active, &[10, 10, 10]),
    ]);
    // Clear the sizes of two shards of the draining group, and of g3's only shard.
    for shard in [0, 1, 6] {
        unknown.shards.get_mut(&ShardId(shard)).unwrap().size = None;
    }
    let by_bytes = plan(&unknown, by_bytes());
    assert_eq!(
        (group_report(&by_bytes, "g1").state, group_report(&by_bytes, "g1").after.shards),
        (GroupParticipation::Draining, 0)
    );
    assert!(
        by_bytes.report.moves.iter().all(|planned| planned.reason == MoveReason::Drain),
        "{:?}",
        by_bytes.report.moves
    );
    let counts: Vec<u32> = by_bytes.report.groups.iter().map(|group| group.after.shards).collect();
    assert_eq!(counts, [0, 4, 3, 3], "uncounted shards are assumed to have the mean load");
    assert_eq!(group_report(&by_bytes, "g3").state, GroupParticipation::Uncounted);

    // No shard size is known yet.
    unknown.shards.values_mut().for_each(|shard| shard.size = None);
    let no_sizes = plan(&unknown, super::tests::by_bytes());
    assert_eq!(no_sizes.moves.len(), 4, "{:?}", no_sizes.report);
    let counts: Vec<u32> = no_sizes.report.groups.iter().map(|group| group.after.shards).collect();
    assert_eq!(counts, [0, 4, 3, 3]);
}

#[test]
fn drain_ignores_the_threshold() {
    let balanced = make_input(&[(100, Draining, &[10]), (100, Active, &[10]), (100, Active, &[11])]);
    let loose = BalancePolicy::new(BalanceBy::Bytes, 1.0).unwrap();
    assert_eq!(moves(&plan(&balanced, loose)), [(0, 1, 2)]);
}

#[test]
fn moving_shard_counts_toward_its_target() {
    let mut moving = make_input(&[(100, Active, &[10, 10]), (100, Active, &[])]);
    moving.shards.get_mut(&ShardId(0)).unwrap().moving_to = Some(GroupId(2));
    let plan = plan(&moving, by_bytes());
    assert_eq!(moves(&plan), []);
    assert_eq!(stays(&plan), [("g1", StayReason::Balanced, 1), ("g1", StayReason::Moving, 1)]);
}

#[test]
fn shard_moving_to_draining_group_is_reported_as_moving() {
    let mut moving = make_input(&[(100, Draining, &[]), (100, Active, &[10, 10])]);
    moving.shards.get_mut(&ShardId(0)).unwrap().moving_to = Some(GroupId(1));
    let obstacle = group_report(&plan(&moving, by_bytes()), "g1").obstacle.clone().unwrap();
    assert!(obstacle.contains("already moving"), "{obstacle}");
}

#[test]
fn empty_cluster_is_balanced() {
    assert_eq!(plan(&PlannerInput::default(), by_bytes()).moves, []);
    let empty = make_input(&[(100, Active, &[0, 0, 0]), (100, Active, &[]), (100, Unreachable, &[10])]);
    let plan = plan(&empty, by_bytes());
    assert_eq!((moves(&plan), plan.report.imbalance_after), (vec![], 0.0));
    assert_eq!(plan.report.stays[0].detail, "no active group has any load");
}

#[test]
fn shards_without_load_are_balanced_by_count() {
    for measure in [BalanceBy::Bytes, BalanceBy::Rows] {
        let draining = make_input(&[(100, Draining, &[0; 6]), (100, Active, &[0]), (100, Active, &[0])]);
        let drained = plan(&draining, policy_by(measure));
        let counts: Vec<u32> = drained.report.groups.iter().map(|group| group.after.shards).collect();
        assert_eq!((counts, drained.report.by), (vec![0, 4, 4], BalanceBy::Count), "{measure:?}");
        let joined = make_input(&[(100, Active, &[0, 0, 0]), (100, Active, &[])]);
        assert_eq!(moves(&plan(&joined, policy_by(measure))), [(2, 1, 2)], "{measure:?}");
    }
}

#[test]
fn empty_shard_is_not_moved() {
    let plan = plan(&make_input(&[(100, Active, &[100, 0]), (100, Active, &[])]), by_bytes());
    assert_eq!(moves(&plan), []);
    assert_eq!(stays(&plan), [("g1", StayReason::TooLarge, 1), ("g1", StayReason::NoLoad, 1)]);
}

/// Generates clusters with varied capacities and availabilities, and with shard sizes from 0 to
/// larger than all other shards together.
fn any_input() -> impl Strategy<Value = PlannerInput> {
    let availability = prop_oneof![8 => Just(Active), 1 => Just(Draining), 1 => Just(Unreachable)];
    let capacity = prop_oneof![4 => Just(100_u32), 1 => 1_u32..400];
    let bytes = prop_oneof![1 => Just(0_u64), 12 => 1_u64..1_000, 2 => 1_u64..20_000];
    let groups = prop::collection::vec((capacity, availability), 1..12);
    let shard = (
        any::<prop::sample::Index>(),
        prop::option::weighted(0.98, bytes),
        prop::option::weighted(0.03, any::<prop::sample::Index>()),
    );
    (groups, prop::collection::vec(shard, 0..60)).prop_map(|(groups, shards)| {
        let groups: Vec<_> =
            groups.iter().map(|(capacity, availability)| (*capacity, *availability, &[][..])).collect();
        let mut generated = make_input(&groups);
        let group = |index: prop::sample::Index| GroupId(index.index(groups.len()) as u64 + 1);
        for (number, (owner, bytes, moving_to)) in shards.into_iter().enumerate() {
            let size = bytes.map(|bytes| ShardSize { rows: bytes / 2, bytes });
            let shard = PlannerShard { group: group(owner), moving_to: moving_to.map(group), size, query_load: None };
            generated.shards.insert(ShardId(number as u32), shard);
        }
        generated
    })
}

fn any_policy() -> impl Strategy<Value = BalancePolicy> {
    let measure = prop_oneof![3 => Just(BalanceBy::Bytes), 1 => Just(BalanceBy::Rows), 1 => Just(BalanceBy::Count)];
    (measure, prop_oneof![2 => Just(0.2), 1 => 0.01_f64..1.0])
        .prop_map(|(measure, threshold)| BalancePolicy::new(measure, threshold).unwrap())
}

/// Computes load per capacity in floating point, independently of the planner's own state.
fn utilization(input: &PlannerInput, group: GroupId, policy: BalancePolicy) -> f64 {
    let held = input.shards.values().filter(|shard| shard.final_group() == group);
    held.filter_map(|shard| shard.load(policy)).sum::<u64>() as f64 / f64::from(input.groups[&group].capacity)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn each_move_improves_the_balance(input in any_input(), policy in any_policy()) {
        let plan = plan(&input, policy);
        // The planner falls back to shard counts if no shard has any load.
        let policy = policy_by(plan.report.by);
        let mut current = input.clone();
        for (planned, reported) in plan.moves.iter().zip(&plan.report.moves) {
            let (from_before, to_before) =
                (utilization(&current, planned.from, policy), utilization(&current, planned.to, policy));
            current.shards.get_mut(&planned.shard).unwrap().group = planned.to;
            if reported.reason == MoveReason::Drain {
                continue;
            }
            for group in [planned.from, planned.to] {
                let actual = utilization(&current, group, policy);
                prop_assert!(to_before < actual && actual < from_before, "{reported:?}");
            }
            prop_assert!(
                reported.to_before < reported.from_after && reported.to_after < reported.from_before, "{reported:?}"
            );
        }
        let report = &plan.report;
        let drains = report.moves.iter().any(|planned| planned.reason == MoveReason::Drain);
        prop_assert!(drains || report.imbalance_after <= report.imbalance_before + 1e-9, "{report:?}");
    }

    #[test]
    fn replanning_after_a_completed_plan_yields_no_moves(input in any_input(), policy in any_policy()) {
        let first = plan(&input, policy);
        let second = plan(&apply_plan(&input, &first), policy);
        prop_assert_eq!(second.moves, vec![]);
        prop_assert_eq!(plan(&input, policy), first, "planning is deterministic");
    }

    #[test]
    fn groups_end_within_the_threshold_or_report_an_obstacle(input in any_input(), policy in any_policy()) {
        let plan = plan(&input, policy);
        for group in &plan.report.groups {
            let Some(actual) = group.after.utilization.filter(|_| group.state == GroupParticipation::Active) else {
                continue
            };
            let is_within = (actual - 1.0).abs() <= policy.threshold() + 1e-9;
            prop_assert!(is_within || group.obstacle.is_some(), "{group:?}");
        }
        let unmoved = plan.report.stays.iter().map(|stay| stay.shards as usize).sum::<usize>();
        let moved: BTreeSet<ShardId> = plan.moves.iter().map(|planned| planned.shard).collect();
        prop_assert_eq!(unmoved + moved.len(), input.shards.len(), "every shard either moves or has a reason to stay");
    }

    #[test]
    fn targets_are_active_and_sources_are_reachable(input in any_input(), policy in any_policy()) {
        let plan = plan(&input, policy);
        for planned in &plan.moves {
            prop_assert_eq!(input.groups[&planned.to].availability, Active);
            prop_assert_ne!(input.groups[&planned.from].availability, Unreachable);
            prop_assert!(input.shards[&planned.shard].moving_to.is_none());
            prop_assert_ne!(planned.from, planned.to);
        }
        let end = apply_plan(&input, &plan);
        let can_be_target = |group: &GroupBalance|
            matches!(group.state, GroupParticipation::Active | GroupParticipation::Uncounted);
        let has_target = plan.report.groups.iter().any(can_be_target);
        for group in plan.report.groups.iter().filter(|group| has_target && group.state == GroupParticipation::Draining) {
            let moving = end.shards.values().filter(|shard| shard.moving_to.is_some());
            let incoming = moving.filter(|shard| input.groups[&shard.final_group()].name == group.group).count();
            prop_assert_eq!(group.after.shards as usize, incoming, "a draining group ends empty");
        }
    }

}

proptest! {
    // Each case plans hundreds of moves.
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// With many small shards, the threshold is always reachable.
    #[test]
    fn small_shards_are_balanced_by_capacity(
        capacities in prop::collection::vec(50_u32..200, 2..8),
        sizes in prop::collection::vec(90_u64..110, 400..500),
    ) {
        let mut generated =
            make_input(&capacities.iter().map(|capacity| (*capacity, Active, &[][..])).collect::<Vec<_>>());
        for (number, bytes) in sizes.into_iter().enumerate() {
            let size = Some(ShardSize { rows: 1, bytes });
            generated.shards.insert(ShardId(number as u32), PlannerShard { group: GroupId(1), moving_to: None, size, query_load: None });
        }
        let plan = plan(&generated, by_bytes());
        prop_assert!(plan.report.imbalance_after <= 0.2 + 1e-9, "{:#?}", plan.report.groups);
        let moved: BTreeSet<ShardId> = plan.moves.iter().map(|planned| planned.shard).collect();
        prop_assert_eq!(moved.len(), plan.moves.len(), "no shard moves twice");
    }
}
