//! Tracks which copies of reference collections are stale.
//!
//! Every group has a copy of each reference collection. The oldest group's copy is *authoritative*:
//! it is written first and serves reads. Every other copy is *in sync* or *stale*. All writes to a
//! copy hold the writer lock, which serializes them and is taken on the oldest group's server.
//!
//! - **A writer** updates the authoritative copy, then propagates the result. It marks the copies
//!   that it could not update as stale before it acknowledges the write. If
//!   marking fails, the client must retry.
//! - **A group that joins** after the collection was created starts with an empty, stale copy.
//! - **One coordinator** repairs a stale copy. It renews the stale mark, compares the copy with the
//!   authoritative one page by page, taking the lock for each batch of differences that it copies,
//!   and finally marks the copy in sync.
//!
//! A stale mark records its version, and a repair succeeds only if the mark was not renewed in the
//! meantime. A concurrent write therefore either reaches the copy or keeps it stale. If the coordinator
//! fails, another one restarts the repair but does not transfer matching rows again. The copy of
//! an unreachable group stays stale until the group recovers.
//!
//! Three kinds of divergence are not marked:
//!
//! - An unacknowledged write whose coordinator crashed or whose client disconnected partway.
//! - A write routed with a catalog that did not contain the group yet.
//! - A delayed statement that reached a copy after a newer one.
//!
//! These matter only when another copy becomes authoritative. Before the oldest group is removed,
//! the next group's copies are therefore compared with its own and marked stale if they differ.
//! In-sync copies are never repaired otherwise: if the oldest group's server were restored from a
//! backup, a repair would spread its data loss to every copy.

use crate::catalog::{Catalog, CommandOutcome, CommandRejection, ReferenceCopyState};
use atoll_proto::api::collection::CollectionState;
use atoll_proto::{CatalogVersion, CollectionId, Distribution, GroupId};
use std::collections::BTreeSet;

impl Catalog {
    /// Returns the stale copies of all active reference collections. None can be repaired while a
    /// restore is pending.
    pub fn stale_copies(&self) -> Vec<(CollectionId, GroupId)> {
        if self.is_restoring() {
            return Vec::new();
        }
        self.secondary_copies().into_iter().filter(|(id, group)| self.is_copy_stale(*id, *group)).collect()
    }

    /// Returns the non-authoritative copies of all active reference collections.
    pub fn secondary_copies(&self) -> Vec<(CollectionId, GroupId)> {
        let active = self.collections.iter().filter(|(_, collection)| collection.state == CollectionState::Active);
        let reference = active.filter(|(_, collection)| collection.settings.distribution == Distribution::Reference);
        reference.flat_map(|(id, _)| self.groups.keys().skip(1).map(move |group| (*id, *group))).collect()
    }

    /// Returns whether a group's copy may differ from the authoritative one.
    pub fn is_copy_stale(&self, id: CollectionId, group: GroupId) -> bool {
        if self.groups.keys().next() == Some(&group) {
            return false;
        }

        match self.collections.get(&id).and_then(|collection| collection.copies.get(&group)) {
            Some(ReferenceCopyState::Stale(_)) => true,
            Some(ReferenceCopyState::InSync) => false,
            // IDs sort by age. A group that joined after the collection was created starts out
            // stale.
            None => group.0 > id.0,
        }
    }

    /// Returns the copies that would become authoritative if the group were removed.
    pub fn copies_promoted_by_removal(&self, removed: GroupId) -> Vec<(CollectionId, GroupId)> {
        let mut by_age = self.groups.keys();
        let is_oldest = by_age.next() == Some(&removed);
        let next = by_age.next().filter(|_| is_oldest);

        self.secondary_copies().into_iter().filter(|(_, group)| Some(group) == next).collect()
    }

    /// Returns the stale but unmarked copies of unconverged collections (whose last change has not
    /// reached every server) that would become authoritative if the group were removed.
    ///
    /// The leader marks only copies of active collections, and these collections may be waiting for
    /// that same group to converge. The caller must mark them before it removes the group as lost.
    pub fn unmarked_stale_successors(&self, removed: GroupId) -> Vec<(CollectionId, GroupId)> {
        let mut by_age = self.groups.keys();
        let is_oldest = by_age.next() == Some(&removed);
        let Some(&next) = by_age.next().filter(|_| is_oldest) else { return Vec::new() };

        self.unconverged_collections()
            .filter(|(_, collection)| collection.settings.distribution == Distribution::Reference)
            .filter(|(id, collection)| !collection.copies.contains_key(&next) && self.is_copy_stale(*id, next))
            .map(|(id, _)| (id, next))
            .collect()
    }

    /// Rejects removing the oldest group if that would make a stale copy authoritative while a
    /// complete one is still available.
    pub(super) fn check_oldest_group_removal(&self, is_lost: bool) -> Option<CommandRejection> {
        let mut by_age = self.groups.iter();
        let (_, oldest) = by_age.next()?;
        let (next, next_group) = by_age.next()?;

        for (id, collection) in &self.collections {
            if collection.settings.distribution != Distribution::Reference || !self.is_copy_stale(*id, *next) {
                continue;
            }

            let name = collection.name.clone();
            let group = oldest.name.to_string();
            let next_name = next_group.name.to_string();

            // An unmarked stale copy blocks even the removal of a lost group, so that Raft logs
            // from before stale marks existed replay to the same state.
            if !is_lost || !collection.copies.contains_key(next) {
                return Some(CommandRejection::NextCopyStale { group, name, next: next_name });
            }

            if let Some((_, in_sync)) = by_age.clone().find(|(other, _)| !self.is_copy_stale(*id, **other)) {
                return Some(CommandRejection::LaterCopyInSync {
                    group,
                    name,
                    next: next_name,
                    in_sync: in_sync.name.to_string(),
                });
            }
        }

        None
    }

    /// Rejects removing a group that has the only in-sync copy of a reference collection while
    /// other copies are stale. The catalog cannot rule out that the authoritative copy's server is
    /// lost.
    ///
    /// The proposer must check this. [`Catalog::apply`] does not, so that existing Raft logs replay
    /// to the same state.
    pub fn check_last_in_sync_copy(&self, removed: GroupId) -> Option<CommandRejection> {
        let (stale, in_sync): (Vec<_>, Vec<_>) =
            self.secondary_copies().into_iter().partition(|(id, group)| self.is_copy_stale(*id, *group));

        let holds_last_in_sync = |(id, _): &(CollectionId, GroupId)| {
            in_sync.iter().filter(|(other, _)| other == id).map(|(_, group)| *group).eq([removed])
        };
        let (id, stale_group) = stale.into_iter().find(holds_last_in_sync)?;

        let name = self.collections.get(&id)?.name.clone();
        let group = self.group_name(removed);
        let authoritative = self.group_name(*self.groups.keys().next()?);
        let stale = self.group_name(stale_group);
        Some(CommandRejection::LastInSyncCopy { group, name, authoritative, stale })
    }

    /// Marks copies as stale. If all were already stale, this renews their marks but returns
    /// `Unchanged`, so that coordinators need not rebuild their routing tables.
    pub(super) fn mark_copies_stale(
        &mut self,
        version: u64,
        id: CollectionId,
        groups: &BTreeSet<GroupId>,
    ) -> CommandOutcome {
        // The writer has not yet seen the removal of the group whose copy it treated as
        // authoritative.
        if let Some((_, oldest)) = self.groups.iter().next().filter(|(oldest, _)| groups.contains(*oldest)) {
            return CommandOutcome::Rejected(CommandRejection::CopyIsAuthoritative { group: oldest.name.to_string() });
        }

        let existing: Vec<GroupId> = groups.iter().copied().filter(|group| self.groups.contains_key(group)).collect();
        let already_stale = existing.iter().all(|group| self.is_copy_stale(id, *group));
        let Some(collection) = self.collections.get_mut(&id) else { return CommandOutcome::Unchanged };

        let stale = ReferenceCopyState::Stale(CatalogVersion(version));
        collection.copies.extend(existing.into_iter().map(|group| (group, stale)));

        if already_stale { CommandOutcome::Unchanged } else { CommandOutcome::Done }
    }

    pub(super) fn mark_copy_in_sync(
        &mut self,
        id: CollectionId,
        group: GroupId,
        marked_at: CatalogVersion,
    ) -> CommandOutcome {
        let state = self.collections.get_mut(&id).and_then(|collection| collection.copies.get_mut(&group));
        let Some(state) = state.filter(|state| **state == ReferenceCopyState::Stale(marked_at)) else {
            return CommandOutcome::Unchanged;
        };

        *state = ReferenceCopyState::InSync;
        CommandOutcome::Done
    }

    /// Deletes a removed group's copy states. Also renews all stale marks, which restarts any
    /// repair that was comparing against the removed group's copy.
    pub(super) fn remove_group_copies(&mut self, version: u64, group: GroupId) {
        for collection in self.collections.values_mut() {
            collection.copies.remove(&group);
            for state in collection.copies.values_mut().filter(|state| **state != ReferenceCopyState::InSync) {
                *state = ReferenceCopyState::Stale(CatalogVersion(version));
            }
        }
    }
}

#[cfg(test)]
#[path = "reference_copies_tests.rs"]
mod tests;
