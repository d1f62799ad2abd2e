//! Decides the steps that change a group's number of workers and its write quorum.
//!
//! The write quorum W is a fact about past writes, and the synchronous quorum is the number of
//! replicas that PostgreSQL waits for. W never exceeds a synchronous quorum that may be in effect. It
//! therefore falls before PostgreSQL changes, and rises afterwards. `docs/explanation/replica-count.md`
//! has the safety argument.

use super::manual::MAX_SWITCHOVER_LAG_BYTES;
use super::observations::{GroupObservations, count_fenceable, following_replicas};
use super::transition::ReplicationChange;
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{GroupSize, MemberReport, ReplicaId, ReplicationState};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A leaving primary hands over once the state has not changed for this long. This spaces out the write
/// pauses if a switchover fails. The failover timing scales it.
const HAND_OVER_DELAY_MS: u64 = 2_000;

/// Returns a size of `replicas` that removes `named`, and as many other standbys as necessary.
///
/// Among those, the members that were already leaving are chosen first, then those that are down, those
/// that are not in sync, and the newest.
pub fn plan_size(
    state: &ReplicationState,
    replicas: u32,
    named: BTreeSet<WorkerId>,
    is_up: impl Fn(WorkerId) -> bool,
) -> GroupSize {
    let mut others: Vec<WorkerId> = state.workers.difference(&named).copied().collect();
    others.sort_by_key(|worker| {
        let is_leaving = state.latest_size().leaving.contains(worker);
        (*worker != state.primary.worker, is_leaving, !is_up(*worker), !is_in_sync(state, *worker), *worker)
    });

    let surplus = others.into_iter().skip(replicas as usize);
    GroupSize { replicas, leaving: named.into_iter().chain(surplus).collect() }
}

/// Returns the next step towards the group's size, or `None` if there is none or it is not safe yet.
/// `primary` is the report of the serving primary. The rules of the in-sync set add and remove standbys.
pub(super) fn next_resize_change(
    state: &ReplicationState,
    observed: &GroupObservations,
    primary: &MemberReport,
) -> Option<ReplicationChange> {
    if state.synchronous_quorum > state.write_quorum {
        return finish_raise(state, primary);
    }
    if state.requested_size.is_some() {
        return is_stored_by_fencing_quorum(state, observed).then_some(ReplicationChange::BeginResize);
    }
    if state.size.leaving.contains(&state.primary.worker) {
        return hand_over(state, observed, primary);
    }

    let quorum = state.size.write_quorum();
    if quorum < state.write_quorum {
        return Some(ReplicationChange::SetSynchronousQuorum { quorum });
    }
    if let Some(worker) = state.size.leaving.iter().find(|worker| !is_in_sync(state, **worker)) {
        return Some(ReplicationChange::RemoveWorker { worker: *worker });
    }

    // Waiting for all replicas keeps a group of 3 from ever depending on a single standby.
    let is_complete = state.size.leaving.is_empty() && count_connected(state, primary) >= state.size.replicas;
    (quorum > state.write_quorum && is_complete).then_some(ReplicationChange::SetSynchronousQuorum { quorum })
}

/// Raises the write quorum once enough replicas hold all earlier writes. Abandons the attempt if it
/// blocks commits.
fn finish_raise(state: &ReplicationState, primary: &MemberReport) -> Option<ReplicationChange> {
    if count_connected(state, primary) < state.synchronous_quorum {
        return Some(ReplicationChange::SetSynchronousQuorum { quorum: state.write_quorum });
    }

    // The report's `caught_up` proves something only if PostgreSQL has applied exactly this state.
    if primary.synchronous_set_version != Some(state.changed_at) {
        return None;
    }

    let mut caught_up = &primary.caught_up & &state.in_sync;
    caught_up.insert(state.primary);
    (caught_up.len() >= state.synchronous_quorum as usize).then_some(ReplicationChange::RaiseWriteQuorum { caught_up })
}

/// Returns true if every write quorum includes a replica that has stored the current state. A catalog
/// that forgets the request is then recognized as outdated.
fn is_stored_by_fencing_quorum(state: &ReplicationState, observed: &GroupObservations) -> bool {
    let reports = state.in_sync.iter().filter_map(|replica| observed.report_of(*replica));
    reports.filter(|received| received.report.state_version >= state.changed_at).count() >= state.fencing_quorum()
}

/// Starts a switchover to the most advanced standby that stays, if it can finish promptly.
fn hand_over(
    state: &ReplicationState,
    observed: &GroupObservations,
    primary: &MemberReport,
) -> Option<ReplicationChange> {
    let can_fence = count_fenceable(state, observed, None) >= state.fencing_quorum();
    if !can_fence || !observed.phase_exceeds(HAND_OVER_DELAY_MS) {
        return None;
    }

    let following = following_replicas(state, observed);
    let is_eligible = |replica: &ReplicaId| {
        following.contains(replica)
            && primary.streaming.contains(replica)
            && !state.size.leaving.contains(&replica.worker)
    };
    let position = |replica: ReplicaId| Some((observed.report_of(replica)?.report.position?, Reverse(replica)));
    let (position, Reverse(to)) = state.in_sync_standbys().filter(is_eligible).filter_map(position).max()?;

    let lag_bytes = primary.position?.lsn.0.saturating_sub(position.lsn.0);
    (lag_bytes <= MAX_SWITCHOVER_LAG_BYTES).then_some(ReplicationChange::HandOver { to })
}

/// Counts the primary and its streaming synchronous standbys.
fn count_connected(state: &ReplicationState, primary: &MemberReport) -> u32 {
    1 + state.synchronous_set.intersection(&primary.streaming).count() as u32
}

fn is_in_sync(state: &ReplicationState, worker: WorkerId) -> bool {
    state.in_sync.iter().any(|replica| replica.worker == worker)
}

#[cfg(test)]
#[path = "resize_tests.rs"]
mod tests;
