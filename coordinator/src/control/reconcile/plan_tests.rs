//! Tests of `plan_reconciliation` on a small catalog.

#![allow(clippy::unwrap_used)]

use super::*;
use atoll_core::catalog::{CatalogCommand, CommandOutcome, testing};
use atoll_proto::CollectionSettings;
use atoll_proto::internal::agent::BlockedCollection;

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
fn applied(versions: &[(u64, u64)]) -> BTreeMap<GroupId, DesiredStateAck> {
    let ack = |version| DesiredStateAck { catalog_version: CatalogVersion(version), blocked: Vec::new() };
    versions.iter().map(|(group, version)| (GroupId(*group), ack(*version))).collect()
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
fn blocked_collection_waits_alone() {
    let mut catalog = catalog();
    let id = put_reference(&mut catalog, 5);
    let mut acks = applied(&[(2, 5), (3, 5), (4, 5)]);
    let blocked = BlockedCollection { id, name: "reference".parse().unwrap(), reason: "a lock".to_owned() };
    acks.get_mut(&GroupId(3)).unwrap().blocked.push(blocked);
    let plan = plan_reconciliation(&catalog, PLACED_AT, &acks);
    assert_eq!(plan.converged, vec![(FIRST_COLLECTION, CatalogVersion(1))]);
    assert_eq!((plan.waiting, plan.to_update), (BTreeMap::from([(id, groups(&[3]))]), groups(&[])));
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
fn archiving_primary_receives_every_version_except_during_its_cutover() {
    use atoll_proto::api::moves::MovePhase::{CatchingUp, Copying, Fencing, Indexing, Preparing, Switching, Verifying};
    let mut catalog = testing::two_groups(&["a", "b", "c"]);
    catalog.workers.values_mut().skip(1).for_each(|worker| worker.archives = true);
    let (shard, id) = (atoll_proto::ShardId(0), atoll_proto::MoveId(6));
    let start = CatalogCommand::StartMove { token: "t".to_owned(), shard, to: GroupId(3), max_write_pause_ms: 500 };
    testing::apply_next(&mut catalog, start);
    let to_update =
        |catalog: &Catalog| plan_reconciliation(catalog, PLACED_AT, &applied(&[(2, 5), (3, 5), (4, 6)])).to_update;
    assert_eq!(to_update(&catalog), groups(&[3]));
    testing::advance_job(&mut catalog, id, &[Preparing, Copying, Indexing, CatchingUp, Verifying, CatchingUp, Fencing]);
    assert_eq!(to_update(&catalog), groups(&[4]));
    testing::advance_job(&mut catalog, id, &[Switching]);
    assert_eq!(to_update(&catalog), groups(&[3, 4]));
}

#[test]
fn regressed_agent_is_updated_again() {
    let mut catalog = catalog();
    catalog.apply(5, CatalogCommand::MarkCollectionConverged { id: FIRST_COLLECTION, changed_at: CatalogVersion(1) });
    let plan = plan_reconciliation(&catalog, PLACED_AT, &applied(&[(2, 3)]));
    assert_eq!(plan, ReconcilePlan { to_update: groups(&[3]), ..ReconcilePlan::default() });
}
