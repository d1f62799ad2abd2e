//! Detects an isolated primary: it serves and its agent reports to the leader, but too few standbys
//! reach it to acknowledge a write. The standbys may still reach each other, so one takes over.
//!
//! Unacknowledged commits make the isolated primary's WAL the longest, so a plain failover would
//! choose it again. The fence therefore names a preferred candidate, which lets the standbys decide
//! alone if they form a fencing quorum (see `step.rs`). This discards only unacknowledged writes
//! and the `local` writes made during the isolation.
//!
//! A standby counts as disconnected only if it was connected at this generation and has reported
//! ever since (`GroupObservations::disconnected_ms`). One that returns from an outage may just need
//! to catch up or take a base backup, while the primary has accepted `local` writes. The same rule
//! keeps a new primary that no standby ever reached, because another failover would not help.
//!
//! A fence starts a new generation, in which the replicas stop streaming so that their WAL
//! positions are final. A fencing quorum is N - W + 1 of the N in-sync replicas, for write quorum
//! W. `local` writes are acknowledged without waiting for a standby.

use super::observations::{GroupObservations, following_replicas, is_fresh, serving_primary_report};
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{ReplicaId, ReplicationState};
use std::cmp::Reverse;

/// Returns the preferred candidate to replace the primary, if the primary is isolated.
///
/// Returns `None` if the primary can still acknowledge writes, or if the disconnected standbys do
/// not form a fencing quorum without it.
pub(super) fn choose_replacement(state: &ReplicationState, observed: &GroupObservations) -> Option<ReplicaId> {
    let report = serving_primary_report(state, observed)?;
    let is_fresh =
        |worker: &WorkerId| observed.reports.get(worker).is_some_and(|received| is_fresh(received, observed.timing));

    // With fewer than `write_quorum` other workers, a new primary could not acknowledge writes
    // either.
    let other_workers =
        state.workers.iter().filter(|worker| **worker != state.primary.worker && is_fresh(worker)).count();
    if !is_fresh(&state.primary.worker) || other_workers < state.write_quorum as usize {
        return None;
    }

    let threshold_ms = observed.timing.disconnect_threshold_ms();
    let is_disconnected =
        |replica: &ReplicaId| observed.disconnected_ms.get(replica).is_some_and(|ms| *ms >= threshold_ms);
    let acknowledging = state
        .in_sync_standbys()
        .filter(|replica| report.streaming.contains(replica) && !is_disconnected(replica))
        .count();
    let disconnected = state.in_sync_standbys().filter(is_disconnected).count();
    if acknowledging + 1 >= state.write_quorum as usize || disconnected < state.fencing_quorum() {
        return None;
    }

    most_advanced_follower(state, observed)
}

/// Returns the in-sync standby with the highest WAL position among those that report following the
/// primary. The lowest ID wins a tie.
pub(super) fn most_advanced_follower(state: &ReplicationState, observed: &GroupObservations) -> Option<ReplicaId> {
    let followers = following_replicas(state, observed);
    let position =
        |replica: ReplicaId| Some((observed.reports.get(&replica.worker)?.report.position?, Reverse(replica)));

    let eligible = state.in_sync_standbys().filter(|replica| followers.contains(replica));
    eligible.filter_map(position).max().map(|(_, Reverse(replica))| replica)
}

#[cfg(test)]
#[path = "isolated_primary_tests.rs"]
mod tests;
