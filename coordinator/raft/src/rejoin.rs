//! Safety checks before a restarted coordinator rejoins Raft, and disaster recovery.
//!
//! Two kinds of node must not rejoin. One that was removed could elect a leader together with other
//! removed nodes. One whose data directory was restored from a backup has lost votes and entries
//! that it acknowledged. If the other coordinators are permanently lost, [`force_new_cluster`]
//! makes this one the only member.

use super::peer_health::PeerHealth;
use super::storage::log_store::LogStore;
use super::storage::state_machine::{AppliedWatch, CatalogStateMachine};
use super::types::{Entry, LeaderId, LogId, RaftMember, TypeConfig, Vote};
use atoll_core::catalog::{CatalogCommand, CommandEnvelope, Coordinator, RECOVERY_VERSION_GAP};
use atoll_proto::{CatalogVersion, CoordinatorId};
use openraft::storage::{RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, Membership, RaftLogReader, RaftSnapshotBuilder, StorageHelper};
use std::collections::BTreeMap;
use std::io;

/// The Raft state found in the data directory, before Raft starts.
pub(super) struct PersistedState {
    /// The members and their internal base URLs. Empty if no membership has been stored yet.
    pub(super) members: Vec<(CoordinatorId, String)>,
    /// The last entry in either the log or the snapshot. Its term and index are 0 if there is none.
    pub(super) last_log_id: LogId,
}

impl PersistedState {
    pub(super) async fn read(log: &mut LogStore, machine: &mut CatalogStateMachine) -> io::Result<Self> {
        let last = log.get_log_state().await?.last_log_id.max(machine.last_applied());
        let membership =
            StorageHelper::<TypeConfig, _, _>::new(log, machine).get_membership().await.map_err(io::Error::other)?;
        let members = membership.effective().nodes().map(|(id, member)| (CoordinatorId(*id), member.internal.clone()));
        Ok(Self {
            members: members.collect(),
            last_log_id: last.unwrap_or(LogId::new(LeaderId { term: 0, node_id: 0 }, 0)),
        })
    }

    /// Returns true if this coordinator (`id`) must not rejoin, because the leader no longer lists
    /// it or has a match index for it beyond the end of its log.
    ///
    /// The check is best effort. It passes if no leader is among `peers`, and a newly elected
    /// leader has no match index yet.
    pub(super) fn is_outdated(&self, id: CoordinatorId, peers: &[PeerHealth]) -> bool {
        // A leader with an older term than the local log is partitioned, and may be unaware of
        // members that joined since.
        let is_leader = |peer: &&PeerHealth| !peer.matched.is_empty() && peer.term >= self.last_log_id.leader_id.term;
        let mut leaders = peers.iter().filter(is_leader);
        leaders.any(|leader| leader.matched.get(&id).is_none_or(|matched| *matched > self.last_log_id.index))
    }

    /// Makes this coordinator (`id`) start as a follower if it was the leader and has peers.
    ///
    /// openraft would start an election at once, and its higher vote could depose the leader that
    /// the peers have elected meanwhile.
    pub(super) async fn step_down(&self, log: &mut LogStore, id: CoordinatorId) -> io::Result<()> {
        let has_peers = self.members.iter().any(|(member, _)| *member != id);
        if let Some(vote) = log.vote()
            && has_peers
            && vote == Vote::new_committed(vote.leader_id.term, id.0)
        {
            log.save_vote(&Vote::new(vote.leader_id.term, id.0)).await?;
        }
        Ok(())
    }
}

/// Makes this coordinator the only member, with a catalog that includes every entry on its disk.
/// Returns false if that catalog does not list this coordinator.
///
/// Safe against cancellation and crashes: on disk, the change is atomic, except that the term may
/// have been raised, which is harmless.
pub(super) async fn force_new_cluster(
    log: &mut LogStore,
    machine: &mut CatalogStateMachine,
    applied: &AppliedWatch,
    id: CoordinatorId,
    local_member: RaftMember,
) -> io::Result<bool> {
    // Apply entries that are not known to be committed too. Some may have been acknowledged, and
    // the coordinators that could identify them are lost.
    let first_unapplied = machine.last_applied().map_or(0, |last| last.index + 1);
    let entries = log.get_log_reader().await.try_get_log_entries(first_unapplied..).await?;
    machine.apply_entries(entries);

    let catalog = applied.routing.borrow().catalog.clone();
    let is_member = catalog.coordinators.contains_key(&id);
    let Some(last) = machine.last_applied().filter(|_| is_member) else { return Ok(false) };

    let lost: Vec<CoordinatorId> = catalog.coordinators.keys().copied().filter(|other| *other != id).collect();
    tracing::warn!(%id, last_entry = last.index, ?lost, "forcing a new cluster: removing all other coordinators");

    // The lost coordinators may have issued later catalog versions. Workers may have applied those
    // versions, and a new object (such as a worker or a collection) takes the version as its ID, so
    // skip ahead to avoid reusing them. Skip terms too, so that if a lost coordinator does return,
    // its log does not appear newer.
    let past = CatalogVersion(catalog.version_at(last.index) + RECOVERY_VERSION_GAP);
    let term = log.vote().map_or(0, |vote| vote.leader_id.term) + RECOVERY_VERSION_GAP;
    let vote = Vote::new(term, id.0);

    log.save_vote(&vote).await?;

    // A backup may be restored at a different address, and the old address must be free for a new
    // coordinator.
    let coordinator = Coordinator { http: local_member.http.clone(), internal: local_member.internal.clone() };
    machine.set_coordinator_address(id, coordinator);

    let normal = |command: CatalogCommand| EntryPayload::Normal(CommandEnvelope::new(command));
    let mut payloads = vec![normal(CatalogCommand::SkipVersions { past })];
    for id in lost {
        payloads.push(normal(CatalogCommand::RemoveCoordinator { id }));
    }
    let membership = Membership::from(BTreeMap::from([(id.0, local_member)]));
    payloads.push(EntryPayload::Membership(membership));

    let mut entries = Vec::new();
    for (payload, index) in payloads.into_iter().zip(last.index + 1..) {
        entries.push(Entry { log_id: LogId::new(vote.leader_id, index), payload });
    }
    machine.apply_entries(entries);

    // These entries exist only in the snapshot. Raft purges a log that ends before its snapshot.
    machine.get_snapshot_builder().await.build_snapshot().await?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(term: u64, matched: &[(u64, u64)]) -> PeerHealth {
        let matched = matched.iter().map(|(id, last)| (CoordinatorId(*id), *last)).collect();
        PeerHealth { term, matched, ..PeerHealth::new("c", CoordinatorId(1)) }
    }

    #[test]
    fn only_a_current_leader_can_declare_a_node_outdated() {
        let persisted =
            PersistedState { members: Vec::new(), last_log_id: LogId::new(LeaderId { term: 3, node_id: 1 }, 10) };
        let is_outdated = |peer: PeerHealth| persisted.is_outdated(CoordinatorId(2), &[peer]);
        assert!(is_outdated(leader(3, &[(1, 12)])), "the node was removed");
        assert!(is_outdated(leader(3, &[(1, 12), (2, 11)])), "the node was restored from a backup");
        assert!(!is_outdated(leader(3, &[(1, 12), (2, 10)])));
        assert!(!is_outdated(leader(4, &[(1, 12), (2, 0)])), "the node is joining");
        assert!(!is_outdated(leader(2, &[(1, 12)])), "the leader was partitioned before the node joined");
        assert!(!is_outdated(leader(4, &[])), "a follower has no match indexes");
    }
}
