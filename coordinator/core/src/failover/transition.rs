//! The transitions of a group's replication state, which the catalog validates and applies.
//!
//! The catalog sees no member reports. It checks each change against the state, and relies on the
//! proposer for claims about WAL positions.
//!
//! A failover is `Fence`, `Promote`, then `Activate`. The synchronous set is the part of the
//! in-sync set that PostgreSQL counts. A fencing quorum is N - W + 1 of the N in-sync replicas, for
//! write quorum W.

use atoll_proto::internal::replication::{GroupPhase, GroupSize, ReplicaId, ReplicationState, RestoreNonce};
use atoll_proto::{CatalogVersion, Generation, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// [`ReplicationChange::FenceAll`] skips this many generations, which a forgotten history may have used.
const SKIPPED_GENERATIONS: u64 = 1_000_000;

/// A change to a group's replication state. It is proposed with the `changed_at` that it was
/// decided on, and is rejected if the state has changed since (compare-and-swap).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum ReplicationChange {
    /// Starts an attempt to choose a primary, at the next generation. Valid in every phase.
    Fence {
        /// See [`GroupPhase::Fencing`].
        preferred: Option<ReplicaId>,
    },
    /// Starts a failover among all members, at a generation that no forgotten failover has used. See
    /// [`plan_fence_all`](super::plan_fence_all).
    FenceAll {
        /// The new in-sync set: the current one, and a replica of each other member.
        replicas: BTreeSet<ReplicaId>,
    },
    /// Starts a switchover to an in-sync standby.
    HandOver { to: ReplicaId },
    /// Chooses the only candidate of this generation. The proposer guarantees that it has the
    /// highest WAL position in a fencing quorum.
    Promote { candidate: ReplicaId },
    /// Makes the candidate the primary. The proposer guarantees that the candidate has flushed the
    /// generation record to its WAL.
    Activate,
    /// Sets the replicas that PostgreSQL counts, in order to start or cancel a removal from the
    /// in-sync set.
    SetSynchronousSet {
        /// A subset of the in-sync set that includes the primary.
        replicas: BTreeSet<ReplicaId>,
    },
    /// Replaces the in-sync set, and makes the synchronous set equal to it.
    SetInSync {
        in_sync: BTreeSet<ReplicaId>,
        /// The replicas that have flushed all WAL written before the primary applied the current
        /// synchronous set. The proposer guarantees that the primary has applied it.
        caught_up: BTreeSet<ReplicaId>,
    },
    /// Allows one in-sync standby to discard its data for `pg_rewind` or a base backup.
    AllowRepair {
        /// `None` ends the current repair.
        replica: Option<ReplicaId>,
    },
    /// Records the restore nonces of in-sync replicas, which reveal a data directory restored from
    /// an older snapshot. This change does not advance `changed_at`.
    RecordNonces {
        /// A list, because a map would not deserialize: JSON keys are strings, and serde does not
        /// convert them to integers inside an internally tagged enum.
        nonces: Vec<(WorkerId, RestoreNonce)>,
    },
    /// Makes `survivor` the only in-sync replica and the candidate of the next generation.
    /// Acknowledged writes that it lacks are lost, so only an operator proposes this.
    AcceptLoss { survivor: ReplicaId },
    /// Records an operator's request, which replaces any earlier one. Valid in every phase.
    RequestSize { size: GroupSize },
    /// Puts the requested size into effect. The proposer guarantees that a fencing quorum has stored
    /// the request.
    BeginResize,
    /// Sets the number of replicas that PostgreSQL waits for. A higher write quorum falls to it.
    SetSynchronousQuorum {
        /// The write quorum of the group's size, or the current one in order to cancel a raise.
        quorum: u32,
    },
    /// Raises the write quorum to the synchronous quorum.
    RaiseWriteQuorum {
        /// The replicas that have flushed all WAL written before the primary applied the synchronous
        /// quorum. The proposer guarantees that the primary has applied it.
        caught_up: BTreeSet<ReplicaId>,
    },
    /// Removes a leaving worker that is outside the in-sync set.
    RemoveWorker { worker: WorkerId },
}

/// Returns the state after `change`, which is the catalog entry `version`.
///
/// Returns `None` if `decided_at` is not the state's `changed_at`, or if the change is not valid in
/// this state.
pub fn apply_change(
    state: &ReplicationState,
    decided_at: CatalogVersion,
    change: ReplicationChange,
    version: CatalogVersion,
) -> Option<ReplicationState> {
    if decided_at != state.changed_at {
        return None;
    }

    let mut next = ReplicationState { changed_at: version, ..state.clone() };
    match (state.phase, change) {
        (_, ReplicationChange::Fence { preferred }) => start_generation(&mut next, GroupPhase::Fencing { preferred }),
        (_, ReplicationChange::FenceAll { replicas }) if extends_in_sync_set_to_all(state, &replicas) => {
            next.in_sync = replicas;
            next.generation = Generation(state.generation.0 + SKIPPED_GENERATIONS);
            start_generation(&mut next, GroupPhase::Fencing { preferred: None });
        }
        (GroupPhase::Steady, ReplicationChange::HandOver { to })
            if to != state.primary && state.in_sync.contains(&to) =>
        {
            next.phase = GroupPhase::HandingOver { to };
        }
        (GroupPhase::Fencing { .. }, ReplicationChange::Promote { candidate })
            if state.in_sync.contains(&candidate) =>
        {
            next.phase = GroupPhase::Promoting { candidate };
        }
        (GroupPhase::Promoting { candidate }, ReplicationChange::Activate) => {
            next.primary = candidate;
            next.phase = GroupPhase::Steady;
            // The candidate may have been chosen before it started a permitted repair. A primary
            // must not keep that permission.
            next.repairing = state.repairing.filter(|replica| *replica != candidate);
        }
        (GroupPhase::Steady, ReplicationChange::SetSynchronousSet { replicas })
            if replicas.is_subset(&state.in_sync)
                && replicas.contains(&state.primary)
                && replicas != state.synchronous_set =>
        {
            next.synchronous_set = replicas;
            next.synchronous_quorum = state.write_quorum;
        }
        (GroupPhase::Steady, ReplicationChange::SetInSync { in_sync, caught_up })
            if is_valid_in_sync_set(state, &in_sync, &caught_up) =>
        {
            next.synchronous_set = in_sync.clone();
            next.synchronous_quorum = state.write_quorum;
            next.in_sync = in_sync;
            next.repairing = state.repairing.filter(|replica| next.in_sync.contains(replica));
        }
        (GroupPhase::Steady, ReplicationChange::AllowRepair { replica: Some(replica) })
            if state.repairing.is_none() && state.in_sync.contains(&replica) && replica != state.primary =>
        {
            next.repairing = Some(replica);
        }
        (GroupPhase::Steady, ReplicationChange::AllowRepair { replica: None }) if state.repairing.is_some() => {
            next.repairing = None;
        }
        (GroupPhase::Steady, ReplicationChange::RecordNonces { nonces }) => {
            // A delayed report may carry an older nonce, which must not replace a newer one.
            let is_new = |(worker, nonce): &(WorkerId, RestoreNonce)| {
                let replica = ReplicaId { worker: *worker, incarnation: nonce.incarnation };
                state.in_sync.contains(&replica) && state.is_newer_nonce(replica, *nonce)
            };
            next.restore_nonces.extend(nonces.into_iter().filter(is_new));

            // Nonces do not change a member's role, so they do not make a new state version.
            next.changed_at = state.changed_at;
            if next.restore_nonces == state.restore_nonces {
                return None;
            }
        }
        (_, ReplicationChange::AcceptLoss { survivor }) if state.workers.contains(&survivor.worker) => {
            next.in_sync = BTreeSet::from([survivor]);
            next.repairing = None;
            // Without a recorded nonce, the survivor is accepted even if it was restored from a
            // snapshot.
            next.restore_nonces.remove(&survivor.worker);
            start_generation(&mut next, GroupPhase::Promoting { candidate: survivor });
        }
        (_, ReplicationChange::RequestSize { size }) if size.fits(&state.workers) => {
            next.requested_size = Some(size).filter(|size| *size != state.size);
        }
        (GroupPhase::Steady, ReplicationChange::BeginResize) => next.size = next.requested_size.take()?,
        (GroupPhase::Steady, ReplicationChange::SetSynchronousQuorum { quorum })
            if is_valid_synchronous_quorum(state, quorum) =>
        {
            next.synchronous_quorum = quorum;
            next.write_quorum = state.write_quorum.min(quorum);
        }
        (GroupPhase::Steady, ReplicationChange::RaiseWriteQuorum { caught_up })
            if state.in_sync.intersection(&caught_up).count() >= state.synchronous_quorum as usize =>
        {
            next.write_quorum = state.synchronous_quorum;
        }
        (GroupPhase::Steady, ReplicationChange::RemoveWorker { worker }) if may_remove(state, worker) => {
            next.workers.remove(&worker);
            next.size.leaving.remove(&worker);
            next.restore_nonces.remove(&worker);
        }
        (
            GroupPhase::Steady
            | GroupPhase::HandingOver { .. }
            | GroupPhase::Fencing { .. }
            | GroupPhase::Promoting { .. },
            ReplicationChange::FenceAll { .. }
            | ReplicationChange::HandOver { .. }
            | ReplicationChange::Promote { .. }
            | ReplicationChange::Activate
            | ReplicationChange::SetSynchronousSet { .. }
            | ReplicationChange::SetInSync { .. }
            | ReplicationChange::AllowRepair { .. }
            | ReplicationChange::RecordNonces { .. }
            | ReplicationChange::AcceptLoss { .. }
            | ReplicationChange::RequestSize { .. }
            | ReplicationChange::BeginResize
            | ReplicationChange::SetSynchronousQuorum { .. }
            | ReplicationChange::RaiseWriteQuorum { .. }
            | ReplicationChange::RemoveWorker { .. },
        ) => return None,
    }

    debug_assert!(next.generation >= state.generation, "the generation never decreases");
    debug_assert!(
        next.primary == state.primary || state.phase == GroupPhase::Promoting { candidate: next.primary },
        "only the candidate becomes the primary"
    );
    debug_assert!(next.synchronous_quorum >= next.write_quorum, "PostgreSQL waits for at least a write quorum");
    debug_assert!(!adds_second_candidate(state, &next), "each generation has at most one candidate");
    debug_assert!(!has_consistent_sets(state) || has_consistent_sets(&next), "the replica sets stay consistent");
    Some(next)
}

/// Reconciles a group's states from two catalogs that have diverged. Returns `ours` if they agree.
///
/// Otherwise the result starts a failover among the in-sync replicas of both, at a generation that
/// neither has used. Every acknowledged write is on a write quorum of that union, so the failover
/// finds it, whichever catalog the members have obeyed.
pub fn merge_diverged(ours: &ReplicationState, theirs: &ReplicationState) -> ReplicationState {
    let roles = |state: &ReplicationState| (state.generation, state.phase, state.primary, state.write_quorum);
    if roles(ours) == roles(theirs) && ours.in_sync == theirs.in_sync {
        return ours.clone();
    }

    // The union is sorted, so each worker's latest incarnation replaces its earlier ones.
    let known = ours.in_sync.union(&theirs.in_sync).filter(|replica| ours.workers.contains(&replica.worker));
    let by_worker: BTreeMap<WorkerId, ReplicaId> = known.map(|replica| (replica.worker, *replica)).collect();

    // Their writes may have been acknowledged by workers that our catalog does not know.
    let unknown = theirs.in_sync.iter().filter(|replica| !ours.workers.contains(&replica.worker)).count() as u32;
    let write_quorum = theirs.write_quorum.saturating_sub(unknown).clamp(1, ours.write_quorum);

    let mut merged = ReplicationState {
        write_quorum,
        generation: ours.generation.max(theirs.generation),
        in_sync: by_worker.into_values().collect(),
        repairing: None,
        ..ours.clone()
    };
    start_generation(&mut merged, GroupPhase::Fencing { preferred: None });
    merged
}

/// Enters `phase` at the next generation. This cancels any removal in progress, so the next primary
/// counts the whole in-sync set. It also cancels a raise of the write quorum.
fn start_generation(state: &mut ReplicationState, phase: GroupPhase) {
    state.generation = Generation(state.generation.0 + 1);
    state.phase = phase;
    state.synchronous_set = state.in_sync.clone();
    state.synchronous_quorum = state.write_quorum;
}

/// Returns true if `quorum` is a change that cancels a raise, or that reaches the group's size without
/// blocking commits.
fn is_valid_synchronous_quorum(state: &ReplicationState, quorum: u32) -> bool {
    let is_reachable = quorum < state.write_quorum || state.synchronous_set.len() >= quorum as usize;
    let reaches_size = quorum == state.size.write_quorum() && is_reachable;

    quorum != state.synchronous_quorum && (quorum == state.write_quorum || reaches_size)
}

/// Returns true if the worker is leaving, no newer request may keep it, and no write depends on it.
fn may_remove(state: &ReplicationState, worker: WorkerId) -> bool {
    let is_in_sync = state.in_sync.iter().any(|replica| replica.worker == worker);
    state.size.leaving.contains(&worker) && state.requested_size.is_none() && !is_in_sync
}

/// Returns true if `replicas` has one replica of each member, and contains an in-sync set that is a write
/// quorum. Every acknowledged `quorum` write is then on a write quorum of `replicas` too.
fn extends_in_sync_set_to_all(state: &ReplicationState, replicas: &BTreeSet<ReplicaId>) -> bool {
    let has_each_member = replicas.iter().map(|replica| &replica.worker).eq(&state.workers);
    has_each_member && state.in_sync.is_subset(replicas) && state.in_sync.len() >= state.write_quorum as usize
}

/// Returns true if `in_sync` is a valid new in-sync set: every acknowledged `quorum` write, past or
/// future, is on at least `write_quorum` of its replicas.
fn is_valid_in_sync_set(
    state: &ReplicationState,
    in_sync: &BTreeSet<ReplicaId>,
    caught_up: &BTreeSet<ReplicaId>,
) -> bool {
    let workers: BTreeSet<WorkerId> = in_sync.iter().map(|replica| replica.worker).collect();
    let is_well_formed =
        workers.len() == in_sync.len() && workers.is_subset(&state.workers) && *in_sync != state.in_sync;

    // Future writes: PostgreSQL counts only replicas of the new set.
    let covers_synchronous_set = state.synchronous_set.is_subset(in_sync) && in_sync.contains(&state.primary);

    // Past writes: either the new set contains an old set that was a write quorum, or a write
    // quorum of the new set has caught up.
    let only_grows = state.in_sync.is_subset(in_sync) && state.in_sync.len() >= state.write_quorum as usize;
    let quorum_caught_up = in_sync.intersection(caught_up).count() >= state.write_quorum as usize;

    is_well_formed && covers_synchronous_set && (only_grows || quorum_caught_up)
}

/// Returns true if `next` has a new candidate in a generation that had already left `Fencing`.
fn adds_second_candidate(state: &ReplicationState, next: &ReplicationState) -> bool {
    let had_chosen = next.generation == state.generation && !matches!(state.phase, GroupPhase::Fencing { .. });
    had_chosen && next.phase != state.phase && matches!(next.phase, GroupPhase::Promoting { .. })
}

/// Returns true if PostgreSQL counts only in-sync replicas, and counts every replica that is or may
/// become the primary of this generation.
fn has_consistent_sets(state: &ReplicationState) -> bool {
    let counts_primary = match state.phase {
        GroupPhase::Steady | GroupPhase::HandingOver { .. } => state.synchronous_set.contains(&state.primary),
        GroupPhase::Fencing { .. } => state.synchronous_set == state.in_sync,
        GroupPhase::Promoting { candidate } => state.synchronous_set.contains(&candidate),
    };

    counts_primary && state.synchronous_set.is_subset(&state.in_sync)
}

#[cfg(test)]
#[path = "transition_tests.rs"]
mod tests;
