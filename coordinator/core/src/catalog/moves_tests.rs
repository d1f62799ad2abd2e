//! What ephemeral and reference collections do to moves of shards.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::{Command, testing};
use atoll_proto::rebalance::RebalancePolicy;
use atoll_proto::{CollectionId, CollectionSettings};

fn put_ephemeral(name: &str) -> Command {
    let settings = CollectionSettings { durability: Durability::Ephemeral, ..CollectionSettings::memory_entries() };
    Command::PutCollection { name: name.parse().unwrap(), settings }
}

/// Two groups, the collection that is always there, and an ephemeral one; at version 6.
fn catalog() -> Catalog {
    let mut catalog = testing::two_groups(&["w1", "w2"]);
    catalog.apply(5, put_ephemeral("scratch"));
    catalog.apply(6, Command::SettleCollection { id: CollectionId(5), changed_at: CatalogVersion(5) });
    catalog
}

/// Asks for a move of the first shard.
fn start(catalog: &mut Catalog, index: u64) -> Outcome {
    let (shard, from) = catalog.placements.iter().map(|(shard, placement)| (*shard, placement.group)).next().unwrap();
    let to = *catalog.groups.keys().find(|group| **group != from).unwrap();
    catalog.apply(index, Command::StartMove { token: format!("token {index}"), shard, to, max_write_pause_ms: 500 })
}

fn allow(empties_ephemeral: bool) -> Command {
    let policy = RebalancePolicy { empties_ephemeral, ..RebalancePolicy::default() };
    Command::SetRebalancePolicy { policy, now_s: 0 }
}

#[test]
fn an_ephemeral_collection_keeps_shards_until_they_may_leave_its_entries_behind() {
    let mut catalog = catalog();
    let Outcome::Refused(refusal) = start(&mut catalog, 7) else { panic!("it has begun") };
    let told = refusal.to_string();
    assert!(told.contains("collection scratch is ephemeral") && told.contains("--empties-ephemeral true"), "{told}");
    assert_eq!(catalog.keeps_shards(), Some(refusal));

    catalog.apply(8, allow(true));
    assert_eq!(catalog.keeps_shards(), None);
    assert_eq!(start(&mut catalog, 9), Outcome::MoveStarted { id: MoveId(9) });
    catalog.apply(10, allow(false));
    let subject = catalog.move_subject(MoveId(9)).unwrap();
    let copied: Vec<&str> = subject.copied().map(|collection| collection.name.as_str()).collect();
    assert_eq!((copied, subject.collections.len()), (vec!["memory_entries"], 2), "as it was allowed at first");
}

#[test]
fn a_move_that_was_not_allowed_to_leaves_nothing_behind() {
    let mut catalog = testing::two_groups(&["w1", "w2"]);
    assert_eq!(start(&mut catalog, 5), Outcome::MoveStarted { id: MoveId(5) });
    catalog.apply(6, allow(true));
    assert!(matches!(catalog.apply(7, put_ephemeral("memory_entries")), Outcome::CollectionPut { .. }));
    let subject = catalog.move_subject(MoveId(5)).unwrap();
    assert_eq!(subject.copied().count(), 1, "PostgreSQL refuses to publish its table, and with that the move fails");
}

#[test]
fn a_reference_collection_that_is_not_settled_holds_moves_up_unless_the_first_group_is_leaving() {
    let mut catalog = testing::two_groups(&["w1", "w2"]);
    let put = |name: &str, distribution| {
        let settings = CollectionSettings { distribution, ..CollectionSettings::memory_entries() };
        Command::PutCollection { name: name.parse().unwrap(), settings }
    };
    catalog.apply(5, put("copied", Distribution::Reference));
    start(&mut catalog, 6);
    let first = catalog.groups.first_entry().unwrap().into_mut();
    first.state = GroupState::Draining;
    assert!(catalog.planned_waits(MoveId(6)).is_some(), "it has shards yet");
    catalog.placements.values_mut().for_each(|placement| placement.group = GroupId(3));
    assert_eq!(catalog.planned_waits(MoveId(6)), None);
    let prepare = |beside_references| {
        let brings = Advance { beside_references, ..Advance::default() };
        Command::AdvanceMove { id: MoveId(6), decided_at: CatalogVersion(6), to: MovePhase::Preparing, brings }
    };
    assert_eq!([false, true].map(|beside| prepare(beside).format()), [4, 13]);
    assert_eq!(catalog.apply(7, prepare(false)), Outcome::Unchanged, "old logs lead where they led");
    assert_eq!(catalog.clone().apply(8, prepare(true)), Outcome::Done);
    catalog.apply(8, put("sharded", Distribution::Hash));
    assert_eq!(catalog.apply(9, prepare(true)), Outcome::Unchanged);
}

#[test]
fn programs_that_know_nothing_of_it_go_on_until_it_is_allowed() {
    assert_eq!([false, true].map(|empties| allow(empties).format()), [4, 12]);
    assert!(!serde_json::to_string(&allow(false)).unwrap().contains("ephemeral"), "they would not read it");
    let mut catalog = catalog();
    catalog.apply(7, allow(false));
    assert_eq!(catalog.least_format(), 4);
    catalog.apply(8, allow(true));
    start(&mut catalog, 9);
    assert_eq!(catalog.least_format(), 12);
    catalog.apply(10, allow(false));
    assert_eq!(catalog.least_format(), 12, "a move does it still");
}
