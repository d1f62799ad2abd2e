//! Tests for the effect of ephemeral and reference collections on shard moves.
//!
//! An ephemeral collection uses unlogged tables. A reference collection has a full copy in every
//! group.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::{CatalogCommand, testing};
use atoll_proto::{CollectionId, CollectionSettings, Distribution, Durability};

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

#[test]
fn move_includes_ephemeral_collection() {
    let mut catalog = catalog();
    assert_eq!(start(&mut catalog, 7), CommandOutcome::MoveStarted { id: MoveId(7) });

    let spec = catalog.move_spec(MoveId(7), GroupId(2)).unwrap();
    let copied: Vec<&str> = spec.collections.iter().map(|collection| collection.name.as_str()).collect();
    assert_eq!(copied, ["memory_entries", "scratch"]);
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
