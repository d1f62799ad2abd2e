//! Copies of reference collections, and which of them may lack something.
//!
//! Every group has a copy. That of the group which registered first is written first, and read; each other one is *whole* or *behind*. Who writes
//! to a copy has the turn, a lock on the first group's server.
//!
//! - **A writer** writes the first copy, then brings the others to what that has. Those that do not take it are noted as behind before the turn
//!   is given back and the write acknowledged. If that can't be noted the client is told to send it again.
//! - **A group that comes** after a collection was made has an empty copy: it is behind until it was brought up.
//! - **The leader** brings up what is behind: it notes that anew, goes through both page by page, takes over what differs, each time in a turn of its
//!   own, and at last notes that the copy is whole.
//!
//! The catalog keeps which entry noted a copy as behind last, and a copy is whole only if none did since. So whoever writes while a copy is brought
//! up either reaches it or keeps it behind, however late that comes. A leader that dies leaves it behind, and the next one begins anew; what the copy
//! has already is not copied again. A group that dies stays behind until it answers.
//!
//! Some things nobody notes: what a writer left that died between two copies, or whose client went away (it was never acknowledged); a write
//! by a view that did not know the group yet; a statement that reached a copy late, after a newer one. They matter when another copy is read: before
//! the first group is removed, those that are read next are compared with its own, and noted as behind if they differ. Otherwise whole copies are left
//! alone: a first server that was put back to an earlier state must not take from all of them what it has lost.

use super::{Catalog, Outcome, Refusal};
use atoll_proto::collection::CollectionState;
use atoll_proto::{CatalogVersion, CollectionId, Distribution, GroupId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What was last noted of a group's copy of a reference collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// It may lack something; this entry said so last.
    Behind(CatalogVersion),
    /// It was like the first one.
    Whole,
}

impl Catalog {
    /// Copies of reference collections that may lack something.
    pub fn copies_behind(&self) -> Vec<(CollectionId, GroupId)> {
        self.further_copies().into_iter().filter(|(id, group)| self.copy_is_behind(*id, *group)).collect()
    }

    /// Copies of reference collections but for those that are read.
    fn further_copies(&self) -> Vec<(CollectionId, GroupId)> {
        let active = self.collections.iter().filter(|(_, one)| one.state == CollectionState::Active);
        let reference = active.filter(|(_, one)| one.settings.distribution == Distribution::Reference);
        reference.flat_map(|(id, _)| self.groups.keys().skip(1).map(move |group| (*id, *group))).collect()
    }

    /// Whether a group's copy may lack something that the first group's has.
    pub fn copy_is_behind(&self, id: CollectionId, group: GroupId) -> bool {
        if self.groups.keys().next() == Some(&group) {
            return false;
        }
        match self.collections.get(&id).and_then(|collection| collection.copies.get(&group)) {
            Some(CopyState::Behind(_)) => true,
            Some(CopyState::Whole) => false,
            // One that came after the collection was made.
            None => group.0 > id.0,
        }
    }

    /// Copies that are read once a group is gone, and are not read now.
    pub fn read_after(&self, gone: GroupId) -> Vec<(CollectionId, GroupId)> {
        let mut by_age = self.groups.keys();
        let is_read = by_age.next() == Some(&gone);
        let next = by_age.next().filter(|_| is_read);
        self.further_copies().into_iter().filter(|(_, group)| Some(group) == next).collect()
    }

    /// Copies that would be read once a group is gone, and that lack something of which there never will be a note: the leader looks after active
    /// collections alone, and these may wait for that very group. Whoever removes it as lost has to note them first.
    pub fn unnoted_after(&self, gone: GroupId) -> Vec<(CollectionId, GroupId)> {
        let mut by_age = self.groups.keys();
        let is_read = by_age.next() == Some(&gone);
        let Some(&next) = by_age.next().filter(|_| is_read) else { return Vec::new() };
        let reference = self.unsettled().filter(|(_, one)| one.settings.distribution == Distribution::Reference);
        let unnoted = reference.filter(|(id, one)| !one.copies.contains_key(&next) && self.copy_is_behind(*id, next));
        unnoted.map(|(id, _)| (id, next)).collect()
    }

    /// Why the first group has to stay: the next one's copy of a reference collection, which would be read then, lacks something that can still
    /// be had.
    pub(super) fn needs_first(&self, is_lost: bool) -> Option<Refusal> {
        let mut by_age = self.groups.iter();
        let ((_, first), (next, next_group)) = (by_age.next()?, by_age.next()?);
        let reference = self.collections.iter().filter(|(_, one)| one.settings.distribution == Distribution::Reference);
        for (id, lacking) in reference.filter(|(id, _)| self.copy_is_behind(**id, *next)) {
            let name = lacking.name.clone();
            let (group, next_name) = (first.name.to_string(), next_group.name.to_string());
            // Where nothing was noted it is decided as it was before there were notes: old logs lead where they led.
            if !is_lost || !lacking.copies.contains_key(next) {
                return Some(Refusal::OnlyWholeCopy { group, name, next: next_name });
            }
            if let Some((_, whole)) = by_age.clone().find(|(other, _)| !self.copy_is_behind(*id, **other)) {
                return Some(Refusal::WholeCopyLater { group, name, next: next_name, whole: whole.name.to_string() });
            }
        }
        None
    }

    /// Why a later group has to stay: but for the copy that is read, its own is the only whole one of a reference collection, and nobody here knows
    /// whether the first group's server is lost. [`Catalog::apply`] lets it go all the same, as it did when the log was written: whoever proposes
    /// has to ask before.
    pub fn needs_later(&self, gone: GroupId) -> Option<Refusal> {
        let (behind, whole): (Vec<_>, Vec<_>) =
            self.further_copies().into_iter().partition(|(id, group)| self.copy_is_behind(*id, *group));
        let keeps_last = |(id, _): &(CollectionId, GroupId)| {
            whole.iter().filter(|(other, _)| other == id).map(|(_, group)| *group).eq([gone])
        };
        let (id, lacking) = behind.into_iter().find(keeps_last)?;
        let name = self.collections.get(&id)?.name.clone();
        let [group, read, lacking] = [gone, *self.groups.keys().next()?, lacking].map(|id| self.group_name(id));
        Some(Refusal::LastWholeCopy { group, name, read, lacking })
    }

    /// Noted again, only the entry that did so changes: the version stays, for no coordinator needs a new view for that.
    pub(super) fn note_behind(&mut self, number: u64, id: CollectionId, groups: &BTreeSet<GroupId>) -> Outcome {
        // The writer does not know yet that the copy which it wrote first went with its group.
        if let Some((_, first)) = self.groups.iter().next().filter(|(first, _)| groups.contains(*first)) {
            return Outcome::Refused(Refusal::CopyIsRead { group: first.name.to_string() });
        }
        let there: Vec<GroupId> = groups.iter().copied().filter(|group| self.groups.contains_key(group)).collect();
        let were_behind = there.iter().all(|group| self.copy_is_behind(id, *group));
        let Some(collection) = self.collections.get_mut(&id) else { return Outcome::Unchanged };
        let behind = CopyState::Behind(CatalogVersion(number));
        collection.copies.extend(there.into_iter().map(|group| (group, behind)));
        if were_behind { Outcome::Unchanged } else { Outcome::Done }
    }

    pub(super) fn note_whole(&mut self, id: CollectionId, group: GroupId, noted_at: CatalogVersion) -> Outcome {
        let noted = self.collections.get_mut(&id).and_then(|collection| collection.copies.get_mut(&group));
        let Some(noted) = noted.filter(|noted| **noted == CopyState::Behind(noted_at)) else {
            return Outcome::Unchanged;
        };
        *noted = CopyState::Whole;
        Outcome::Done
    }

    /// Forgets the copies of a group that is gone. What is just being compared with them is to be compared anew.
    pub(super) fn forget_copies(&mut self, number: u64, of: GroupId) {
        for collection in self.collections.values_mut() {
            collection.copies.remove(&of);
            for noted in collection.copies.values_mut().filter(|noted| **noted != CopyState::Whole) {
                *noted = CopyState::Behind(CatalogVersion(number));
            }
        }
    }
}

#[cfg(test)]
#[path = "copies_tests.rs"]
mod tests;
