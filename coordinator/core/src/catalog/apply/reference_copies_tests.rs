//! Tests for tracking stale copies of reference collections. Every group has a copy, and the oldest
//! group's is authoritative.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::catalog::{CatalogCommand, testing};
use atoll_proto::CollectionSettings;
use atoll_proto::api::admin::GroupState;

const FIRST: GroupId = GroupId(2);
const SECOND: GroupId = GroupId(3);
const LATE: GroupId = GroupId(5);
const NOTES: CollectionId = CollectionId(4);

/// Returns a catalog with two groups, a reference collection and a third group that joined later.
fn catalog() -> Catalog {
    let settings = CollectionSettings { distribution: Distribution::Reference, ..CollectionSettings::memory_entries() };
    let mut catalog = Catalog::default();
    let commands = [
        testing::init(4, 2),
        CatalogCommand::RegisterWorker(testing::worker("w2")),
        CatalogCommand::RegisterWorker(testing::worker("w3")),
        CatalogCommand::PutCollection { name: "notes".parse().unwrap(), settings },
        CatalogCommand::RegisterWorker(testing::worker("w5")),
        CatalogCommand::MarkCollectionConverged { id: NOTES, changed_at: CatalogVersion(4) },
    ];
    for (index, command) in (1..).zip(commands) {
        catalog.apply(index, command);
    }
    catalog
}

fn mark_stale(groups: &[GroupId]) -> CatalogCommand {
    CatalogCommand::MarkCopiesStale { collection: NOTES, groups: groups.iter().copied().collect() }
}

/// Returns the command that ends a repair. `marked_at` is the version of the stale mark that the
/// repair started from.
fn mark_in_sync(group: GroupId, marked_at: u64) -> CatalogCommand {
    CatalogCommand::MarkCopyInSync { collection: NOTES, group, marked_at: CatalogVersion(marked_at) }
}

#[test]
fn repair_is_ignored_if_copy_was_marked_stale_again() {
    let mut catalog = catalog();
    assert_eq!(catalog.secondary_copies(), [(NOTES, SECOND), (NOTES, LATE)]);
    assert!(!catalog.is_copy_stale(NOTES, SECOND));
    assert_eq!(catalog.apply(7, mark_stale(&[SECOND])), CommandOutcome::Done);
    assert!(catalog.is_copy_stale(NOTES, SECOND));
    assert_eq!(catalog.apply(8, mark_stale(&[SECOND])), CommandOutcome::Unchanged);
    assert_eq!(catalog.version, CatalogVersion(7), "renewing a stale mark must not advance the version");
    assert_eq!(
        catalog.apply(9, mark_in_sync(SECOND, 7)),
        CommandOutcome::Unchanged,
        "the copy missed a write during the repair"
    );
    assert!(catalog.is_copy_stale(NOTES, SECOND));
    assert_eq!(catalog.apply(10, mark_in_sync(SECOND, 8)), CommandOutcome::Done);
    assert!(!catalog.is_copy_stale(NOTES, SECOND));
    assert_eq!(catalog.apply(11, mark_in_sync(SECOND, 8)), CommandOutcome::Unchanged, "retry");
}

#[test]
fn copy_of_late_group_is_stale_until_repaired() {
    let mut catalog = catalog();
    assert_eq!(catalog.stale_copies(), [(NOTES, LATE)]);
    catalog.apply(7, mark_stale(&[LATE]));
    assert_eq!(catalog.apply(8, mark_in_sync(LATE, 7)), CommandOutcome::Done);
    assert!(catalog.stale_copies().is_empty());
    let parsed: Catalog = serde_json::from_slice(&serde_json::to_vec(&catalog).unwrap()).unwrap();
    assert_eq!(parsed, catalog);
}

#[test]
fn authoritative_copy_cannot_be_marked_stale() {
    let mut catalog = catalog();
    let outcome = catalog.apply(7, mark_stale(&[FIRST, SECOND]));
    assert!(matches!(outcome, CommandOutcome::Rejected(CommandRejection::CopyIsAuthoritative { .. })), "{outcome:?}");
    assert!(!catalog.is_copy_stale(NOTES, SECOND), "a rejected command must not mark any copy");
}

#[test]
fn oldest_group_is_removable_once_next_copy_is_in_sync() {
    let mut catalog = catalog();
    catalog.placements.values_mut().for_each(|placement| placement.group = LATE);
    catalog.apply(7, CatalogCommand::SetGroupState { id: FIRST, state: GroupState::Draining });
    catalog.apply(8, mark_stale(&[SECOND, LATE]));
    let remove = |lost| CatalogCommand::RemoveGroup { id: FIRST, lost };
    let outcome = catalog.apply(9, remove(false));
    assert!(matches!(outcome, CommandOutcome::Rejected(CommandRejection::NextCopyStale { .. })), "{outcome:?}");
    assert_eq!(catalog.clone().apply(9, remove(true)), CommandOutcome::Done, "a lost group cannot be copied from");
    catalog.apply(10, mark_in_sync(SECOND, 8));
    assert_eq!(catalog.apply(11, remove(false)), CommandOutcome::Done);
    assert_eq!(
        catalog.apply(12, mark_in_sync(LATE, 8)),
        CommandOutcome::Unchanged,
        "the repair compared against the removed group's copy"
    );
    assert_eq!(catalog.apply(13, mark_in_sync(LATE, 11)), CommandOutcome::Done);
}

#[test]
fn stale_copy_is_not_promoted_while_later_copy_is_in_sync() {
    let mut catalog = catalog();
    catalog.placements.values_mut().for_each(|placement| placement.group = LATE);
    catalog.apply(7, mark_stale(&[LATE]));
    catalog.apply(8, mark_in_sync(LATE, 7));
    catalog.apply(9, mark_stale(&[SECOND]));
    catalog.apply(10, CatalogCommand::SetGroupState { id: FIRST, state: GroupState::Draining });
    let remove = |id| CatalogCommand::RemoveGroup { id, lost: true };
    let outcome = catalog.apply(11, remove(FIRST));
    let CommandOutcome::Rejected(CommandRejection::LaterCopyInSync { next, in_sync, .. }) = outcome else {
        panic!("{outcome:?}")
    };
    assert_eq!((next.as_str(), in_sync.as_str()), ("w3", "w5"));
    catalog.apply(12, CatalogCommand::SetGroupState { id: SECOND, state: GroupState::Draining });
    assert_eq!(catalog.apply(13, remove(SECOND)), CommandOutcome::Done);
    assert_eq!(catalog.apply(14, remove(FIRST)), CommandOutcome::Done);
}

#[test]
fn last_in_sync_copy_is_not_removable_before_lost_oldest_group() {
    let mut catalog = catalog();
    catalog.placements.values_mut().for_each(|placement| placement.group = LATE);
    catalog.apply(7, mark_stale(&[LATE]));
    catalog.apply(8, CatalogCommand::SetGroupState { id: FIRST, state: GroupState::Draining });
    catalog.apply(9, CatalogCommand::SetGroupState { id: SECOND, state: GroupState::Draining });
    let remove = |id, lost| CatalogCommand::RemoveGroup { id, lost };
    let rejection = catalog.check_last_in_sync_copy(SECOND);
    let Some(CommandRejection::LastInSyncCopy { group, authoritative, stale, .. }) = rejection else {
        panic!("{rejection:?}")
    };
    assert_eq!((group.as_str(), authoritative.as_str(), stale.as_str()), ("w3", "w2", "w5"));
    assert_eq!([FIRST, LATE].map(|id| catalog.check_last_in_sync_copy(id)), [None, None]);

    // `apply` does not enforce this check, so that existing Raft logs replay to the same state.
    let mut unchecked = catalog.clone();
    assert_eq!(unchecked.apply(10, remove(SECOND, false)), CommandOutcome::Done);
    assert_eq!(unchecked.apply(11, remove(FIRST, true)), CommandOutcome::Done);

    let mut repaired = catalog.clone();
    repaired.apply(10, mark_in_sync(LATE, 7));
    assert_eq!(repaired.check_last_in_sync_copy(SECOND), None);

    assert_eq!(catalog.apply(10, remove(FIRST, true)), CommandOutcome::Done, "the in-sync copy becomes authoritative");
    assert!(matches!(catalog.check_group_removal(SECOND, false), Some(CommandRejection::NextCopyStale { .. })));
}

#[test]
fn unconverged_collection_does_not_block_lost_group_once_marked() {
    let mut catalog = catalog();
    catalog.placements.values_mut().for_each(|placement| placement.group = LATE);
    catalog.groups.remove(&SECOND);
    catalog.apply(7, CatalogCommand::SetGroupState { id: FIRST, state: GroupState::Draining });
    assert_eq!(catalog.unmarked_stale_successors(FIRST), [], "the leader marks copies of active collections");
    catalog.apply(8, CatalogCommand::DropCollection { id: NOTES });
    assert!(matches!(catalog.check_group_removal(FIRST, true), Some(CommandRejection::NextCopyStale { .. })));
    assert_eq!(
        (catalog.unmarked_stale_successors(FIRST), catalog.unmarked_stale_successors(LATE)),
        (vec![(NOTES, LATE)], vec![])
    );
    catalog.apply(9, mark_stale(&[LATE]));
    assert_eq!(catalog.unmarked_stale_successors(FIRST), []);
    assert_eq!(catalog.apply(10, CatalogCommand::RemoveGroup { id: FIRST, lost: true }), CommandOutcome::Done);
}

#[test]
fn only_removing_oldest_group_promotes_copies() {
    let catalog = catalog();
    assert_eq!(catalog.copies_promoted_by_removal(FIRST), [(NOTES, SECOND)]);
    assert!(catalog.copies_promoted_by_removal(SECOND).is_empty());
}
