//! Benchmarks rebalance planning and catalog operations for a cluster of 1,000 groups and 100,000
//! shards.

#![allow(missing_docs, reason = "criterion's macros generate undocumented public items")]

use atoll_core::catalog::{Catalog, CatalogCommand, testing};
use atoll_core::rebalance::{
    BalancePolicy, GroupAvailability, PlannerGroup, PlannerInput, PlannerShard, ShardSize, plan,
};
use atoll_core::routing::RoutingTable;
use atoll_proto::api::rebalance::BalanceBy;
use atoll_proto::{GroupId, ShardId};
use criterion::{Criterion, criterion_group, criterion_main};
use std::hint::black_box;
use std::sync::Arc;

const GROUPS: u64 = 1_000;
const SHARDS: u32 = 100_000;

/// Returns a deterministic pseudo-random size. One shard in 1,000 is scaled up by a factor of 50.
fn shard_size(shard: u32) -> ShardSize {
    let bytes = u64::from(shard).wrapping_mul(2_654_435_761) % 1_000_000_007;
    let bytes = if shard % 1_000 == 7 { bytes * 50 } else { bytes };
    ShardSize { rows: bytes / 2_000, bytes }
}

/// Places the shards round-robin on the first `owners` groups. The remaining groups are empty, as
/// if they had just joined. The first `draining` groups are draining.
fn planner_input(owners: u64, draining: u64) -> PlannerInput {
    let group = |id| {
        let availability = if id <= draining { GroupAvailability::Draining } else { GroupAvailability::Active };
        (GroupId(id), PlannerGroup { name: format!("g{id}"), capacity: 100 + (id % 4) as u32 * 50, availability })
    };
    let shard = |id| {
        let owner = GroupId(1 + u64::from(id) % owners);
        (ShardId(id), PlannerShard { group: owner, moving_to: None, size: Some(shard_size(id)), query_load: None })
    };
    let groups = (1..=GROUPS).map(group).collect();
    let shards = (0..SHARDS).map(shard).collect();
    PlannerInput { groups, shards, ..PlannerInput::default() }
}

fn plan_moves(c: &mut Criterion) {
    let mut group = c.benchmark_group("plan 1,000 groups x 100,000 shards");
    group.sample_size(10);
    let policy = BalancePolicy::new(BalanceBy::Bytes, 0.2).expect("the threshold is in range");
    for (name, owners, draining) in [
        ("round-robin placement", GROUPS, 0),
        ("10% of groups joined", GROUPS * 9 / 10, 0),
        ("10% of groups draining", GROUPS, GROUPS / 10),
        ("all shards on one group", 1, 0),
    ] {
        let input = planner_input(owners, draining);
        let planned = plan(&input, policy);
        let moves = planned.moves.len();
        let stay_reasons = planned.report.stays.len();
        let before = planned.report.imbalance_before;
        let after = planned.report.imbalance_after;
        println!("{name}: {moves} moves, {stay_reasons} reasons to stay, imbalance {before:.2} to {after:.2}");
        group.bench_function(name, |b| b.iter(|| black_box(plan(&input, policy))));
    }
    group.finish();
}

/// Builds a catalog by registering workers until the initial placement happens.
fn catalog() -> Catalog {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(SHARDS, GROUPS as u32));
    for index in 2..GROUPS + 2 {
        catalog.apply(index, CatalogCommand::RegisterWorker(testing::worker(&format!("w{index}"))));
    }
    catalog
}

fn catalog_operations(c: &mut Criterion) {
    let mut group = c.benchmark_group("catalog of 1,000 groups x 100,000 shards");
    group.sample_size(10);
    let catalog = Arc::new(catalog());
    let bytes = serde_json::to_vec(&*catalog).expect("the catalog has only string keys");
    println!("snapshot: {} bytes", bytes.len());
    group.bench_function("serialize", |b| b.iter(|| black_box(serde_json::to_vec(&*catalog))));
    group.bench_function("clone", |b| b.iter(|| black_box(Catalog::clone(&catalog))));
    let previous = RoutingTable::new(catalog.clone(), None);
    group
        .bench_function("routing table", |b| b.iter(|| black_box(RoutingTable::new(catalog.clone(), Some(&previous)))));
    group.bench_function("desired state of a group", |b| b.iter(|| black_box(catalog.desired_state(GroupId(2)))));
    group.finish();
}

criterion_group!(benches, plan_moves, catalog_operations);
criterion_main!(benches);
