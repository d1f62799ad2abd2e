//! Tests of `plan_reconciliation` on a small catalog.

#![allow(clippy::unwrap_used)]

use super::*;
use atoll_core::catalog::{CatalogCommand, CommandOutcome, testing};
use atoll_proto::CollectionSettings;

/// Version 1 initializes the cluster and creates the first collection. Versions 2 and 3 register
/// the workers that get the shards, and version 4 registers a worker without shards.
fn catalog() -> Catalog {
    let mut catalog = Catalog::default();
    catalog.apply(1, testing::init(4, 2));
    for index in 2..=4 {
        catalog.apply(index, CatalogCommand::RegisterWorker(testing::worker(&format!("w{index}"))));
    }
    catalog
}

/// Builds the applied versions from `(group ID, catalog version)` pairs.
fn applied(versions: &[(u64, u64)]) -> BTreeMap<GroupId, CatalogVersion> {
    versions.iter().map(|(group, version)| (GroupId(*group), CatalogVersion(*version))).collect()
}

fn groups(ids: &[u64]) -> BTreeSet<GroupId> {
    ids.iter().copied().map(GroupId).collect()
}

fn put_reference(catalog: &mut Catalog, index: u64) -> CollectionId {
    let settings = CollectionSettings { distribution: Distribution::Reference, ..CollectionSettings::memory_entries() };
    let put = CatalogCommand::PutCollection { name: "reference".parse().unwrap(), settings };
    let CommandOutcome::CollectionPut { id, .. } = catalog.apply(index, put) else {
        panic!("the collection was not created")
    };
    id
}

const FIRST_COLLECTION: CollectionId = CollectionId(1);
const PLACED_AT: CatalogVersion = CatalogVersion(3);

#[test]
fn nothing_converges_before_shards_are_placed() {
    let mut catalog = catalog();
    catalog.placements.clear();
    let plan = plan_reconciliation(&catalog, CatalogVersion(0), &applied(&[(2, 9), (3, 9), (4, 9)]));
    assert_eq!(plan, ReconcilePlan::default());
}

#[test]
fn hash_collection_updates_only_shard_owners() {
    let plan = plan_reconciliation(&catalog(), PLACED_AT, &BTreeMap::new());
    assert_eq!(plan.to_update, groups(&[2, 3]));
    assert_eq!(plan.waiting, BTreeMap::from([(FIRST_COLLECTION, groups(&[2, 3]))]));
    assert!(plan.converged.is_empty());
}

#[test]
fn version_applied_before_the_placement_does_not_count() {
    let plan = plan_reconciliation(&catalog(), PLACED_AT, &applied(&[(2, 2), (3, 3)]));
    assert_eq!(plan.to_update, groups(&[2]));
    assert!(plan.converged.is_empty());
}

#[test]
fn collection_converges_once_when_all_owners_have_applied_it() {
    let mut catalog = catalog();
    let all = applied(&[(2, 3), (3, 4)]);
    let plan = plan_reconciliation(&catalog, PLACED_AT, &all);
    assert_eq!(plan.converged, vec![(FIRST_COLLECTION, CatalogVersion(1))]);
    assert!(plan.to_update.is_empty() && plan.waiting.is_empty());
    catalog.apply(5, CatalogCommand::MarkCollectionConverged { id: FIRST_COLLECTION, changed_at: CatalogVersion(1) });
    assert_eq!(plan_reconciliation(&catalog, PLACED_AT, &all), ReconcilePlan::default());
}

#[test]
fn reference_collection_waits_for_every_group() {
    let mut catalog = catalog();
    let id = put_reference(&mut catalog, 5);
    let plan = plan_reconciliation(&catalog, PLACED_AT, &applied(&[(2, 5), (3, 5)]));
    assert_eq!(plan.waiting, BTreeMap::from([(id, groups(&[4]))]));
    let plan = plan_reconciliation(&catalog, PLACED_AT, &applied(&[(2, 5), (3, 5), (4, 5)]));
    assert!(plan.converged.contains(&(id, CatalogVersion(5))));
}

#[test]
fn drop_converges_like_any_other_change() {
    let mut catalog = catalog();
    catalog.apply(5, CatalogCommand::MarkCollectionConverged { id: FIRST_COLLECTION, changed_at: CatalogVersion(1) });
    catalog.apply(6, CatalogCommand::DropCollection { id: FIRST_COLLECTION });
    let plan = plan_reconciliation(&catalog, PLACED_AT, &applied(&[(2, 6), (3, 5)]));
    assert_eq!((plan.to_update, plan.converged), (groups(&[3]), Vec::new()));
    let plan = plan_reconciliation(&catalog, PLACED_AT, &applied(&[(2, 6), (3, 6)]));
    assert_eq!(plan.converged, vec![(FIRST_COLLECTION, CatalogVersion(6))]);
}

#[test]
fn nothing_converges_while_a_server_is_ahead_of_the_catalog() {
    let plan = plan_reconciliation(&catalog(), PLACED_AT, &applied(&[(2, 3), (3, 90)]));
    assert_eq!(plan, ReconcilePlan { newer_version: Some(CatalogVersion(90)), ..ReconcilePlan::default() });
}

#[test]
fn regressed_agent_is_updated_again() {
    let mut catalog = catalog();
    catalog.apply(5, CatalogCommand::MarkCollectionConverged { id: FIRST_COLLECTION, changed_at: CatalogVersion(1) });
    let plan = plan_reconciliation(&catalog, PLACED_AT, &applied(&[(2, 3)]));
    assert_eq!(plan, ReconcilePlan { to_update: groups(&[3]), ..ReconcilePlan::default() });
}
