//! Tests of resharding suggestions, of plans by query load, and of spread namespaces in plans.

#![allow(clippy::unwrap_used)]

use super::super::{MovePlan, PlannerGroup, plan};
use super::*;
use atoll_proto::api::rebalance::StayReason;

const GIB: u64 = 1 << 30;

/// Builds an input from each group's shard sizes in GiB. Group IDs start at 1, and shard IDs at 0.
fn make_input(groups: &[&[u64]]) -> PlannerInput {
    let mut input = PlannerInput { max_shard_bytes: Some(50 * GIB), ..PlannerInput::default() };
    for (group, sizes) in (1..).map(GroupId).zip(groups) {
        let availability = GroupAvailability::Active;
        input.groups.insert(group, PlannerGroup { name: format!("g{group}"), capacity: 100, availability });
        for gib in *sizes {
            let shard = PlannerShard { group, moving_to: None, size: Some(size(*gib)), query_load: Some(0) };
            input.shards.insert(ShardId(input.shards.len() as u32), shard);
        }
    }
    input
}

fn size(gib: u64) -> ShardSize {
    ShardSize { rows: gib, bytes: gib * GIB }
}

fn tenant(gib: u64, dedicated_shards: usize) -> ShardTenant {
    ShardTenant { namespace: "acme".parse().unwrap(), size: size(gib), dedicated_shards }
}

fn plan_by(input: &PlannerInput, by: BalanceBy) -> MovePlan {
    plan(input, BalancePolicy::new(by, 0.2).unwrap())
}

fn commands(input: &PlannerInput) -> Vec<String> {
    plan_by(input, BalanceBy::Bytes).report.suggestions.into_iter().map(|found| found.command).collect()
}

fn moves(input: &PlannerInput, by: BalanceBy) -> Vec<(u32, u64)> {
    plan_by(input, by).moves.iter().map(|planned| (planned.shard.0, planned.to.0)).collect()
}

#[test]
fn remedy_for_an_oversized_shard_depends_on_its_largest_namespace() {
    let suggestion = |tenant: Option<ShardTenant>| suggest_for_size(ShardId(7), size(60), tenant.as_ref(), 50 * GIB);
    for (tenant, command) in [
        (None, "atoll shard split 7"),
        (Some(tenant(29, 0)), "atoll shard split 7"),
        (Some(tenant(30, 0)), "atoll namespace isolate acme"),
        (Some(tenant(51, 0)), "atoll namespace spread acme --shards 3"),
        (Some(tenant(60, 1)), "atoll namespace spread acme --shards 3"),
        (Some(tenant(60, 4)), "atoll shard split 7"),
    ] {
        assert_eq!(suggestion(tenant).unwrap().command, command);
    }
    assert_eq!(
        suggestion(Some(tenant(30, 0))).unwrap().reason,
        "shard 7 has 60.0 GiB, over the limit of 50.0 GiB; namespace acme accounts for 30.0 GiB of that"
    );
    assert_eq!(suggest_for_size(ShardId(7), size(50), None, 50 * GIB), None);
}

#[test]
fn imbalance_that_moves_cannot_fix_yields_a_suggestion() {
    let mut input = make_input(&[&[30], &[5], &[5]]);
    assert_eq!(commands(&input), ["atoll shard split 0"]);
    input.tenants.insert(ShardId(0), tenant(19, 0));
    assert_eq!(commands(&input), ["atoll namespace spread acme --shards 3"]);
    let more_groups_than_shards = make_input(&[&[5], &[5], &[5], &[5], &[5], &[5], &[5], &[]]);
    assert_eq!(commands(&more_groups_than_shards), ["atoll shard split 6"]);
}

#[test]
fn fixable_tiny_or_changing_clusters_get_no_suggestion() {
    assert!(commands(&make_input(&[&[30, 30], &[]])).is_empty());
    let mut tiny = make_input(&[&[1], &[]]);
    tiny.shards.get_mut(&ShardId(0)).unwrap().size = Some(ShardSize { rows: 1, bytes: GIB - 1 });
    assert!(commands(&tiny).is_empty());
    let mut resharding = make_input(&[&[60], &[]]);
    resharding.shards.get_mut(&ShardId(0)).unwrap().moving_to = Some(GroupId(1));
    assert!(commands(&resharding).is_empty());
}

#[test]
fn namespace_is_quoted_for_the_shell() {
    assert_eq!(isolate_command(&"a'; rm $x".parse().unwrap()), r"atoll namespace isolate 'a'\''; rm $x'");
    assert_eq!(spread_command(&"-a".parse().unwrap(), 99), "atoll namespace spread --shards 32 -- -a");
}

#[test]
fn plan_by_load_separates_hot_shards_and_ignores_idle_ones() {
    let mut input = make_input(&[&[1, 1, 1, 1], &[1]]);
    for (shard, load) in input.shards.values_mut().zip([5_000, 4_000, 49, 0, 0]) {
        shard.query_load = Some(load);
    }
    assert_eq!(moves(&input, BalanceBy::Load), [(1, 2)]);
}

#[test]
fn plan_by_load_of_an_idle_cluster_only_drains() {
    let mut input = make_input(&[&[1, 1, 1, 1], &[], &[]]);
    let report = plan_by(&input, BalanceBy::Load).report;
    assert_eq!((report.by, report.moves.len(), report.stays[0].reason), (BalanceBy::Load, 0, StayReason::NoLoad));
    assert!(report.stays[0].detail.contains("idle"), "{report:?}");
    input.groups.get_mut(&GroupId(1)).unwrap().availability = GroupAvailability::Draining;
    assert_eq!(moves(&input, BalanceBy::Load), [(0, 2), (1, 3), (2, 2), (3, 3)]);
}

#[test]
fn shards_of_a_spread_namespace_stay_on_different_groups() {
    let spread = |mut input: PlannerInput, shards: [u32; 2]| {
        input.tenants.extend(shards.map(|shard| (ShardId(shard), tenant(10, 2))));
        input
    };
    let uneven = make_input(&[&[10, 10, 10], &[10]]);
    assert_eq!(moves(&uneven, BalanceBy::Bytes), [(2, 2)]);
    assert_eq!(moves(&spread(uneven, [2, 3]), BalanceBy::Bytes), [(0, 2)]);
    let mut drained = make_input(&[&[10], &[10], &[10]]);
    drained.groups.get_mut(&GroupId(1)).unwrap().availability = GroupAvailability::Draining;
    assert_eq!(moves(&drained, BalanceBy::Bytes), [(0, 2)]);
    assert_eq!(moves(&spread(drained, [0, 1]), BalanceBy::Bytes), [(0, 3)]);
}
