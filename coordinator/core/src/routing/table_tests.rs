//! Tests of routing across changes of the shard layout.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::ReshardRequest;
use crate::catalog::testing::{JOB_PHASES, advance_job, reshard, start_reshard, two_groups};
use std::collections::BTreeSet;

fn table(catalog: &Catalog, previous: Option<&RoutingTable>) -> RoutingTable {
    RoutingTable::new(Arc::new(catalog.clone()), previous)
}

fn large() -> Namespace {
    Namespace::parse("large").unwrap()
}

fn spread(shards: u32) -> ReshardRequest {
    ReshardRequest::Spread { namespace: large(), shards }
}

#[test]
fn unplaced_cluster_has_no_routes() {
    let routing = table(&Catalog::default(), None);
    assert!(routing.route(&large(), "key").is_none() && routing.namespace_routes(&large()).is_empty());
    let placed = table(&two_groups(&["w1", "w2"]), Some(&routing));
    assert!(placed.route(&large(), "key").is_some());
}

#[test]
fn layout_changes_at_the_switch() {
    let mut catalog = two_groups(&["w1", "w2"]);
    let before = table(&catalog, None);
    let id = start_reshard(&mut catalog, ReshardRequest::Split { shard: ShardId(1), to: None });
    advance_job(&mut catalog, id, &JOB_PHASES[..7]);
    let fencing = table(&catalog, Some(&before));
    assert!(Arc::ptr_eq(before.shard_map(), fencing.shard_map()) && fencing.is_moving(ShardId(1)));
    assert!(fencing.shard(ShardId(4)).is_none());

    advance_job(&mut catalog, id, &[JOB_PHASES[7]]);
    let after = table(&catalog, Some(&fencing));
    assert_eq!(after.layout_version, catalog.version);
    let range_versions: Vec<u64> = after.shards().iter().map(|route| route.range_version.0).collect();
    assert_eq!(range_versions, [0, catalog.version.0, 0, 0, catalog.version.0]);
    assert_eq!(&*after.shard(ShardId(1)).unwrap().schema, "s0001_g3");
    let changes: BTreeSet<[u32; 2]> = (0..500)
        .map(|number| Namespace::parse(&format!("tenant-{number}")).unwrap())
        .map(|namespace| [&before, &after].map(|routing| routing.route(&namespace, "key").unwrap().shard.0))
        .collect();
    assert_eq!(changes, BTreeSet::from([[0, 0], [1, 1], [1, 4], [2, 2], [3, 3]]));
}

#[test]
fn spread_namespace_routes_by_key_until_it_is_merged() {
    let mut catalog = two_groups(&["w1", "w2"]);
    let before = table(&catalog, None);
    let home = before.route(&large(), "key").unwrap().shard;
    let shards_of = |routing: &RoutingTable| {
        let by_key: BTreeSet<ShardId> =
            (0..100).map(|key| routing.route(&large(), &key.to_string()).unwrap().shard).collect();
        let listed: Vec<ShardId> = routing.namespace_routes(&large()).iter().map(|route| route.shard).collect();
        assert!(by_key.iter().eq(&listed), "{by_key:?} {listed:?}");
        listed
    };
    reshard(&mut catalog, spread(3));
    let spread_out = table(&catalog, Some(&before));
    assert_eq!(shards_of(&spread_out), [4, 5, 6].map(ShardId));

    reshard(&mut catalog, spread(2));
    let respread = table(&catalog, Some(&spread_out));
    assert_eq!(shards_of(&respread), [7, 8].map(ShardId));
    assert!(respread.shard(ShardId(5)).is_none() && respread.shard(ShardId(8)).is_some());

    reshard(&mut catalog, spread(1));
    let merged = table(&catalog, Some(&respread));
    assert_eq!(shards_of(&merged), [home]);
    let range_version = |routing: &RoutingTable| routing.shard(home).unwrap().range_version;
    assert!(range_version(&before) < range_version(&respread) && range_version(&respread) < range_version(&merged));
}

#[test]
fn desired_state_carries_a_copy_whose_header_agents_can_read() {
    let catalog = crate::catalog::testing::two_groups(&["a", "b"]);

    let sent = table(&catalog, None).desired_state(WorkerId(2)).unwrap().catalog.unwrap();

    assert_eq!(serde_json::from_str::<Catalog>(&sent.json).unwrap(), catalog);
    assert_eq!(sent.header().unwrap().version, catalog.version);
}
