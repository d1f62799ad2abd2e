#![allow(clippy::unwrap_used)]

use super::*;
use crate::catalog::{Command, testing};
use atoll_proto::CollectionSettings;
use atoll_proto::admin::GroupState;

const FIRST: GroupId = GroupId(2);
const SECOND: GroupId = GroupId(3);
const LATE: GroupId = GroupId(5);
const NOTES: CollectionId = CollectionId(4);

/// Two groups, a reference collection, and a group that came after it.
fn catalog() -> Catalog {
    let settings = CollectionSettings { distribution: Distribution::Reference, ..CollectionSettings::memory_entries() };
    let mut catalog = Catalog::default();
    let commands = [
        testing::init(4, 2),
        Command::RegisterWorker(testing::worker("w2")),
        Command::RegisterWorker(testing::worker("w3")),
        Command::PutCollection { name: "notes".parse().unwrap(), settings },
        Command::RegisterWorker(testing::worker("w5")),
        Command::SettleCollection { id: NOTES, changed_at: CatalogVersion(4) },
    ];
    for (index, command) in (1..).zip(commands) {
        catalog.apply(index, command);
    }
    catalog
}

fn behind(groups: &[GroupId]) -> Command {
    Command::CopiesBehind { collection: NOTES, groups: groups.iter().copied().collect() }
}

fn whole(group: GroupId, noted_at: u64) -> Command {
    Command::CopyWhole { collection: NOTES, group, noted_at: CatalogVersion(noted_at) }
}

#[test]
fn a_copy_is_whole_only_if_it_was_not_noted_as_behind_since() {
    let mut catalog = catalog();
    assert_eq!(catalog.further_copies(), [(NOTES, SECOND), (NOTES, LATE)]);
    assert!(!catalog.copy_is_behind(NOTES, SECOND) && catalog.least_format() == 1);
    assert_eq!(catalog.apply(7, behind(&[SECOND])), Outcome::Done);
    assert!(catalog.copy_is_behind(NOTES, SECOND) && catalog.least_format() == 12);
    assert_eq!(catalog.apply(8, behind(&[SECOND])), Outcome::Unchanged);
    assert_eq!(catalog.version, CatalogVersion(7), "no new view for each write that is missed");
    assert_eq!(catalog.apply(9, whole(SECOND, 7)), Outcome::Unchanged, "a write was missed meanwhile");
    assert!(catalog.copy_is_behind(NOTES, SECOND));
    assert_eq!(catalog.apply(10, whole(SECOND, 8)), Outcome::Done);
    assert!(!catalog.copy_is_behind(NOTES, SECOND));
    assert_eq!(catalog.apply(11, whole(SECOND, 8)), Outcome::Unchanged, "told twice");
}

#[test]
fn a_group_that_came_later_is_behind_until_its_copy_was_found_whole() {
    let mut catalog = catalog();
    assert_eq!(catalog.copies_behind(), [(NOTES, LATE)]);
    catalog.apply(7, behind(&[LATE]));
    assert_eq!(catalog.apply(8, whole(LATE, 7)), Outcome::Done);
    assert!(catalog.copies_behind().is_empty());
    let read: Catalog = serde_json::from_slice(&serde_json::to_vec(&catalog).unwrap()).unwrap();
    assert_eq!(read, catalog);
}

#[test]
fn the_copy_that_is_read_is_never_behind() {
    let mut catalog = catalog();
    let outcome = catalog.apply(7, behind(&[FIRST, SECOND]));
    assert!(matches!(outcome, Outcome::Refused(Refusal::CopyIsRead { .. })), "{outcome:?}");
    assert!(!catalog.copy_is_behind(NOTES, SECOND), "who asked has to know that nothing was noted");
}

#[test]
fn the_first_group_goes_when_the_next_copy_is_whole() {
    let mut catalog = catalog();
    catalog.placements.values_mut().for_each(|placement| placement.group = LATE);
    catalog.apply(7, Command::SetGroupState { id: FIRST, state: GroupState::Draining });
    catalog.apply(8, behind(&[SECOND, LATE]));
    let remove = |lost| Command::RemoveGroup { id: FIRST, lost };
    let outcome = catalog.apply(9, remove(false));
    assert!(matches!(outcome, Outcome::Refused(Refusal::OnlyWholeCopy { .. })), "{outcome:?}");
    assert_eq!(catalog.clone().apply(9, remove(true)), Outcome::Done, "nothing more can be copied from it");
    catalog.apply(10, whole(SECOND, 8));
    assert_eq!(catalog.apply(11, remove(false)), Outcome::Done);
    assert_eq!(catalog.apply(12, whole(LATE, 8)), Outcome::Unchanged, "it was compared with a copy that is gone");
    assert_eq!(catalog.apply(13, whole(LATE, 11)), Outcome::Done);
}

#[test]
fn a_copy_that_lacks_something_is_not_read_while_a_later_one_is_whole() {
    let mut catalog = catalog();
    catalog.placements.values_mut().for_each(|placement| placement.group = LATE);
    catalog.apply(7, behind(&[LATE]));
    catalog.apply(8, whole(LATE, 7));
    catalog.apply(9, behind(&[SECOND]));
    catalog.apply(10, Command::SetGroupState { id: FIRST, state: GroupState::Draining });
    let remove = |id| Command::RemoveGroup { id, lost: true };
    let outcome = catalog.apply(11, remove(FIRST));
    let Outcome::Refused(Refusal::WholeCopyLater { next, whole, .. }) = outcome else { panic!("{outcome:?}") };
    assert_eq!((next.as_str(), whole.as_str()), ("w3", "w5"));
    catalog.apply(12, Command::SetGroupState { id: SECOND, state: GroupState::Draining });
    assert_eq!(catalog.apply(13, remove(SECOND)), Outcome::Done);
    assert_eq!(catalog.apply(14, remove(FIRST)), Outcome::Done);
}

#[test]
fn the_last_whole_copy_does_not_go_before_a_first_group_that_is_lost() {
    let mut catalog = catalog();
    catalog.placements.values_mut().for_each(|placement| placement.group = LATE);
    catalog.apply(7, behind(&[LATE]));
    catalog.apply(8, Command::SetGroupState { id: FIRST, state: GroupState::Draining });
    catalog.apply(9, Command::SetGroupState { id: SECOND, state: GroupState::Draining });
    let remove = |id, lost| Command::RemoveGroup { id, lost };
    let refusal = catalog.needs_later(SECOND);
    let Some(Refusal::LastWholeCopy { group, read, lacking, .. }) = refusal else { panic!("{refusal:?}") };
    assert_eq!((group.as_str(), read.as_str(), lacking.as_str()), ("w3", "w2", "w5"));
    assert_eq!([FIRST, LATE].map(|id| catalog.needs_later(id)), [None, None]);

    // Old logs lead where they led: nothing else keeps it.
    let mut unasked = catalog.clone();
    assert_eq!(unasked.apply(10, remove(SECOND, false)), Outcome::Done);
    assert_eq!(unasked.apply(11, remove(FIRST, true)), Outcome::Done);

    let mut brought_up = catalog.clone();
    brought_up.apply(10, whole(LATE, 7));
    assert_eq!(brought_up.needs_later(SECOND), None);

    assert_eq!(catalog.apply(10, remove(FIRST, true)), Outcome::Done, "the whole copy is read then");
    assert!(matches!(catalog.what_keeps(SECOND, false), Some(Refusal::OnlyWholeCopy { .. })));
}

#[test]
fn a_collection_that_waits_for_a_lost_group_does_not_keep_it() {
    let mut catalog = catalog();
    catalog.placements.values_mut().for_each(|placement| placement.group = LATE);
    catalog.groups.remove(&SECOND);
    catalog.apply(7, Command::SetGroupState { id: FIRST, state: GroupState::Draining });
    assert_eq!(catalog.unnoted_after(FIRST), [], "the leader notes it");
    catalog.apply(8, Command::DropCollection { id: NOTES });
    assert!(matches!(catalog.what_keeps(FIRST, true), Some(Refusal::OnlyWholeCopy { .. })));
    assert_eq!((catalog.unnoted_after(FIRST), catalog.unnoted_after(LATE)), (vec![(NOTES, LATE)], vec![]));
    catalog.apply(9, behind(&[LATE]));
    assert_eq!(catalog.unnoted_after(FIRST), []);
    assert_eq!(catalog.apply(10, Command::RemoveGroup { id: FIRST, lost: true }), Outcome::Done);
}

#[test]
fn copies_are_read_next_when_the_first_group_goes() {
    let catalog = catalog();
    assert_eq!(catalog.read_after(FIRST), [(NOTES, SECOND)]);
    assert!(catalog.read_after(SECOND).is_empty());
}
