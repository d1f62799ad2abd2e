//! A coordinator that was here before comes back. Before its Raft takes part again it asks the others: one that was removed could make a
//! leader with others that were, and a disk that was put back to an earlier state has forgotten votes, and entries that are counted on
//! it. And where the others are lost for good, this one can be told to go on alone.

use super::contacts::Alive;
use super::log_store::LogStore;
use super::state_machine::{AppliedView, StateMachine};
use super::types::{Entry, LogId, RaftMember, StorageError, TypeConfig, Vote};
use atoll_core::catalog::{Command, CommandEnvelope, Coordinator};
use atoll_proto::{CatalogVersion, CoordinatorId};
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, Membership, RaftLogReader, RaftSnapshotBuilder, StorageHelper};
use std::collections::BTreeMap;
use std::iter;

/// Coordinators that are lost may have gone on after anybody else last heard of them, for so many versions, and terms, at most.
pub const UNHEARD_MAX: u64 = 1_000_000;

/// What a disk knows before Raft starts.
pub(super) struct OnDisk {
    /// The coordinators that are members, with their internal base URLs; none before it has heard of any.
    pub(super) members: Vec<(CoordinatorId, String)>,
    /// The last entry, in the log or in the snapshot.
    pub(super) last: LogId,
}

impl OnDisk {
    pub(super) async fn read(log: &mut LogStore, machine: &mut StateMachine) -> Result<Self, StorageError> {
        let last = log.get_log_state().await?.last_log_id.max(machine.last_applied());
        let membership = StorageHelper::<TypeConfig, _, _>::new(log, machine).get_membership().await?;
        let members = membership.effective().nodes().map(|(id, member)| (CoordinatorId(*id), member.internal.clone()));
        Ok(Self { members: members.collect(), last: last.unwrap_or_default() })
    }

    /// Whether coordinator `id`, whose disk this is, must not take part again: the leader has removed it, or was told of more than the
    /// disk holds. Unknown, so no, where no leader answers; and a new one has not been told of anything yet.
    pub(super) fn is_outdated(&self, id: CoordinatorId, others: &[Alive]) -> bool {
        // One of an earlier term than the disk's is cut off, and may not know who has joined since.
        let is_leader = |other: &&Alive| !other.confirmed.is_empty() && other.term >= self.last.leader_id.term;
        let mut leaders = others.iter().filter(is_leader);
        leaders.any(|leader| leader.confirmed.get(&id).is_none_or(|confirmed| *confirmed > self.last.index))
    }

    /// If coordinator `id`, whose disk this is, led others, it has to be elected anew. Raft would let it lead on in its old term, and from a disk
    /// that was put back it would give new entries the ids of those that the others have.
    pub(super) async fn resign(&self, log: &mut LogStore, id: CoordinatorId) -> Result<(), StorageError> {
        let has_others = self.members.iter().any(|(member, _)| *member != id);
        if let Some(vote) = log.read_vote().await?
            && has_others
            && vote == Vote::new_committed(vote.leader_id.term, id.0)
        {
            log.save_vote(&Vote::new(vote.leader_id.term, id.0)).await?;
        }
        Ok(())
    }
}

/// Makes this coordinator the only one, of a catalog that has all that its disk holds. Gives whether it did: not if that catalog says that
/// it was removed. Cancelled or killed, nothing has changed, or all; or only the term, which does no harm.
pub(super) async fn go_on_alone(
    log: &mut LogStore,
    machine: &mut StateMachine,
    applied: &AppliedView,
    id: CoordinatorId,
    here: RaftMember,
) -> Result<bool, StorageError> {
    // Also what was never confirmed: those who could say which entries were are lost, and what was acknowledged is among these.
    let unapplied = machine.last_applied().map_or(0, |last| last.index + 1);
    let entries = log.try_get_log_entries(unapplied..).await?;
    machine.apply(entries).await?;
    let catalog = applied.view.borrow().catalog.clone();
    let is_member = catalog.coordinators.contains_key(&id);
    let Some(last) = machine.last_applied().filter(|_| is_member) else { return Ok(false) };

    let lost: Vec<CoordinatorId> = catalog.coordinators.keys().copied().filter(|other| *other != id).collect();
    tracing::warn!(%id, last_entry = last.index, ?lost, "goes on alone: the other coordinators are removed");
    // The lost ones may have gone on. Their versions have shaped servers, and their ids are given: neither may come again. And if one
    // of them comes back all the same, its log must not pass for the newer one.
    let pass = Command::PassVersions { past: CatalogVersion(catalog.number_of(last.index) + UNHEARD_MAX) };
    let term = log.read_vote().await?.unwrap_or_default().leader_id.term + UNHEARD_MAX;
    let vote = Vote::new(term, id.0);
    log.save_vote(&vote).await?;

    // A backup may go on at another address, and the old one must be free for a newcomer.
    machine.note_address(id, Coordinator { http: here.http.clone(), internal: here.internal.clone() });
    let removals = lost.into_iter().map(|id| Command::RemoveCoordinator { id });
    let commands = iter::once(pass).chain(removals).map(CommandEnvelope::new);
    let mut payloads: Vec<_> = commands.map(EntryPayload::<TypeConfig>::Normal).collect();
    payloads.push(EntryPayload::Membership(Membership::from(BTreeMap::from([(id.0, here)]))));
    let entries = payloads.into_iter().zip(last.index + 1..);
    let entries = entries.map(|(payload, index)| Entry { log_id: LogId::new(vote.leader_id, index), payload });
    machine.apply(entries.collect::<Vec<Entry>>()).await?;
    // These entries are in the snapshot alone. Raft purges a log that ends before its snapshot does.
    machine.get_snapshot_builder().await.build_snapshot().await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::CommittedLeaderId;

    fn leader(term: u64, confirmed: &[(u64, u64)]) -> Alive {
        let confirmed = confirmed.iter().map(|(id, last)| (CoordinatorId(*id), *last)).collect();
        Alive { term, confirmed, ..Alive::bare("c", CoordinatorId(1)) }
    }

    #[test]
    fn who_is_outdated_is_said_by_a_leader_that_knows_no_less() {
        let disk = OnDisk { members: Vec::new(), last: LogId::new(CommittedLeaderId::new(3, 1), 10) };
        let is_outdated = |other: Alive| disk.is_outdated(CoordinatorId(2), &[other]);
        assert!(is_outdated(leader(3, &[(1, 12)])), "it was removed");
        assert!(is_outdated(leader(3, &[(1, 12), (2, 11)])), "it was put back");
        assert!(!is_outdated(leader(3, &[(1, 12), (2, 10)])));
        assert!(!is_outdated(leader(4, &[(1, 12), (2, 0)])), "it joins");
        assert!(!is_outdated(leader(2, &[(1, 12)])), "the leader was cut off before it joined");
        assert!(!is_outdated(leader(4, &[])), "who follows can't tell");
    }
}
