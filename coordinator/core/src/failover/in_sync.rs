//! Decides when standbys join and leave the in-sync set.
//!
//! PostgreSQL must never count a standby that is outside the catalog's in-sync set. A standby
//! therefore joins the in-sync set before `synchronous_standby_names`, and leaves in the opposite
//! order. It may have supplied the acknowledgement for a write, so it leaves the in-sync set only
//! after `write_quorum` replicas of the new set have flushed all WAL written before PostgreSQL
//! stopped counting it.
//!
//! The synchronous set is the part of the in-sync set that PostgreSQL counts. In a failover, a
//! replica is fenced once it has stopped streaming and its WAL position is final.

use super::transition::ReplicationChange;
use atoll_proto::internal::replication::{FailoverTiming, MemberReport, ReplicaId, ReplicationState};
use std::collections::{BTreeMap, BTreeSet};

/// An in-sync standby that has not been streaming for this long is removed from the set.
const ABSENCE_TIMEOUT_MS: u64 = 1_500;

/// Returns the next change to the in-sync set or the synchronous set. Returns `None` if both are
/// correct, or if no change is safe yet.
///
/// `primary_report` must come from the primary of the current generation. `absent_ms` gives the
/// time for which each in-sync standby has not been streaming.
///
/// Only the replicas in `following`, which themselves report that they follow the primary, may
/// join. The primary's report is not enough: it may list a replica whose worker has since been
/// replaced, and that replica could never be fenced.
///
/// The standbys in `unwanted` stay out of the set, unless it would then be too small to acknowledge a
/// write.
pub(super) fn next_in_sync_change(
    state: &ReplicationState,
    primary_report: &MemberReport,
    absent_ms: &BTreeMap<ReplicaId, u64>,
    following: &BTreeSet<ReplicaId>,
    unwanted: &BTreeSet<ReplicaId>,
    timing: FailoverTiming,
) -> Option<ReplicationChange> {
    let is_absent = |replica: &ReplicaId| {
        let timed_out = absent_ms.get(replica).is_some_and(|ms| *ms >= timing.scale_ms(ABSENCE_TIMEOUT_MS));
        *replica != state.primary && timed_out && !primary_report.streaming.contains(replica)
    };

    // The report's `caught_up` proves something only if PostgreSQL has applied the synchronous set
    // of exactly this state version.
    let caught_up = if primary_report.synchronous_set_version == Some(state.changed_at) {
        with_replica(&primary_report.caught_up, state.primary)
    } else {
        BTreeSet::new()
    };

    let is_write_quorum = |replicas: &BTreeSet<ReplicaId>| replicas.len() >= state.write_quorum as usize;
    let present: BTreeSet<ReplicaId> = state.in_sync.iter().copied().filter(|replica| !is_absent(replica)).collect();
    let wanted = &present - unwanted;
    let staying = if is_write_quorum(&wanted) { wanted } else { present };

    let may_join = |replica: &&ReplicaId| {
        // A removed worker keeps streaming until its operator stops it.
        let is_member = state.workers.contains(&replica.worker);
        is_member && following.contains(*replica) && !(unwanted.contains(*replica) && is_write_quorum(&staying))
    };
    let mut desired = staying.clone();
    for replica in caught_up.iter().filter(may_join) {
        if desired.iter().all(|other| other.worker != replica.worker) {
            desired.insert(*replica);
        }
    }

    if desired == state.in_sync {
        // Nothing has to join or leave. Cancel any removal that is in progress.
        let synchronous_set = state.in_sync.clone();
        return (state.synchronous_set != synchronous_set)
            .then_some(ReplicationChange::SetSynchronousSet { replicas: synchronous_set });
    }

    // A smaller set could acknowledge nothing, so an absent replica stays until there is a
    // replacement.
    if !is_write_quorum(&desired) {
        return None;
    }

    // Step 1 of a removal: PostgreSQL stops counting the replicas that leave.
    if !state.synchronous_set.is_subset(&staying) {
        let replicas = state.synchronous_set.intersection(&staying).copied().collect();
        return Some(ReplicationChange::SetSynchronousSet { replicas });
    }

    // Step 2 of a removal, or the only step of a join: change the in-sync set.
    debug_assert!(state.synchronous_set.is_subset(&desired), "no replica leaves while PostgreSQL counts it");
    let quorum_caught_up = desired.intersection(&caught_up).count() >= state.write_quorum as usize;
    quorum_caught_up.then_some(ReplicationChange::SetInSync { in_sync: desired, caught_up })
}

fn with_replica(replicas: &BTreeSet<ReplicaId>, extra: ReplicaId) -> BTreeSet<ReplicaId> {
    replicas.iter().copied().chain([extra]).collect()
}
