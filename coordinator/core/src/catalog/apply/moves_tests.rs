//! Tests for the effect of ephemeral and reference collections on shard moves.
//!
//! An ephemeral collection uses unlogged tables, which a move cannot copy. A reference collection
//! has a full copy in every group.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::{CatalogCommand, testing};
use atoll_proto::api::rebalance::RebalancePolicy;
use atoll_proto::{CollectionId, CollectionSettings};

fn put_ephemeral(name: &str) -> CatalogCommand {
    let settings = CollectionSettings { durability: Durability::Ephemeral, ..CollectionSettings::memory_entries() };
    CatalogCommand::PutCollection { name: name.parse().unwrap(), settings }
}

/// Returns a catalog at version 6 with two groups, the default collection and an ephemeral one.
fn catalog() -> Catalog {
    let mut catalog = testing::two_groups(&["w1", "w2"]);
    catalog.apply(5, put_ephemeral("scratch"));
    catalog.apply(6, CatalogCommand::MarkCollectionConverged { id: CollectionId(5), changed_at: CatalogVersion(5) });
    catalog
}

/// Requests a move of the first shard to the other group.
fn start(catalog: &mut Catalog, index: u64) -> CommandOutcome {
    let (shard, from) = catalog.placements.iter().map(|(shard, placement)| (*shard, placement.group)).next().unwrap();
    let to = *catalog.groups.keys().find(|group| **group != from).unwrap();
    catalog
        .apply(index, CatalogCommand::StartMove { token: format!("token {index}"), shard, to, max_write_pause_ms: 500 })
}

fn set_empties_ephemeral(empties_ephemeral: bool) -> CatalogCommand {
    let policy = RebalancePolicy { empties_ephemeral, ..RebalancePolicy::default() };
    CatalogCommand::SetRebalancePolicy { policy, now_s: 0 }
}

#[test]
fn ephemeral_collection_blocks_moves_unless_policy_empties_it() {
    let mut catalog = catalog();
    let CommandOutcome::Rejected(rejection) = start(&mut catalog, 7) else { panic!("the move was not rejected") };
    let message = rejection.to_string();
    assert!(
        message.contains("collection scratch is ephemeral") && message.contains("--empties-ephemeral true"),
        "{message}"
    );
    assert_eq!(catalog.check_shards_movable(), Some(rejection));

    catalog.apply(8, set_empties_ephemeral(true));
    assert_eq!(catalog.check_shards_movable(), None);
    assert_eq!(start(&mut catalog, 9), CommandOutcome::MoveStarted { id: MoveId(9) });
    catalog.apply(10, set_empties_ephemeral(false));
    let spec = catalog.move_spec(MoveId(9), GroupId(2)).unwrap();
    let copied: Vec<&str> = spec.copied_collections().map(|collection| collection.name.as_str()).collect();
    assert_eq!(
        (copied, spec.collections.len()),
        (vec!["memory_entries"], 2),
        "the policy at the start of the move applies"
    );
}

#[test]
fn policy_change_does_not_let_existing_move_discard_entries() {
    let mut catalog = testing::two_groups(&["w1", "w2"]);
    assert_eq!(start(&mut catalog, 5), CommandOutcome::MoveStarted { id: MoveId(5) });
    catalog.apply(6, set_empties_ephemeral(true));
    assert!(matches!(catalog.apply(7, put_ephemeral("memory_entries")), CommandOutcome::CollectionPut { .. }));
    let spec = catalog.move_spec(MoveId(5), GroupId(2)).unwrap();
    assert_eq!(
        spec.copied_collections().count(),
        1,
        "the move must fail on publishing the unlogged table instead of discarding it"
    );
}

#[test]
fn unconverged_reference_blocks_moves_unless_oldest_group_is_drained() {
    let mut catalog = testing::two_groups(&["w1", "w2"]);
    let put = |name: &str, distribution| {
        let settings = CollectionSettings { distribution, ..CollectionSettings::memory_entries() };
        CatalogCommand::PutCollection { name: name.parse().unwrap(), settings }
    };
    catalog.apply(5, put("copied", Distribution::Reference));
    start(&mut catalog, 6);
    let first = catalog.groups.first_entry().unwrap().into_mut();
    first.state = GroupState::Draining;
    assert!(catalog.move_wait_reason(MoveId(6)).is_some(), "the group still has shards");
    catalog.placements.values_mut().for_each(|placement| placement.group = GroupId(3));
    assert_eq!(catalog.move_wait_reason(MoveId(6)), None);
    let prepare = || {
        let phase_result = PhaseResult::default();
        CatalogCommand::AdvanceMove {
            id: MoveId(6),
            decided_at: CatalogVersion(6),
            to: MovePhase::Preparing,
            phase_result,
        }
    };
    assert_eq!(catalog.clone().apply(8, prepare()), CommandOutcome::Done);
    catalog.apply(8, put("sharded", Distribution::Hash));
    assert_eq!(catalog.apply(9, prepare()), CommandOutcome::Unchanged);
}
