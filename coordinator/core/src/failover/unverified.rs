//! Decides how a group continues if too few of its in-sync replicas can confirm the catalog.
//!
//! A restored catalog may have forgotten a failover to a missing in-sync replica. If a write quorum of
//! the members knows of no such failover, that primary has acknowledged no `quorum` write. The group can
//! then fail over at a generation that outranks the forgotten one.

use super::observations::{ReceivedReport, can_complete_fence};
use super::transition::ReplicationChange;
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{FailoverTiming, Incarnation, PostgresState, ReplicaId, ReplicationState};
use std::collections::BTreeMap;

/// Stands for the data directory of a missing member that is not in sync. No real one has this number.
const UNKNOWN_INCARNATION: Incarnation = Incarnation(0);

/// Returns the change that starts a failover among all members, or `None` unless a write quorum of them
/// can take part. `confirmed` has the reports of the members whose copy the catalog contains.
///
/// All members count, because the forgotten history may have added any of them to the in-sync set. A
/// group that is resizing cannot continue, because that history may have changed its members or its quorum.
pub fn plan_fence_all(
    state: &ReplicationState,
    confirmed: &[ReceivedReport],
    timing: FailoverTiming,
) -> Option<ReplicationChange> {
    if state.is_resizing() {
        return None;
    }

    // Only a primary is stopped while it waits for a leader. A stopped standby may be unable to start.
    let is_intact = |received: &&ReceivedReport| {
        let is_stopped_standby = received.report.server == PostgresState::Stopped { standby: true };
        can_complete_fence(received, timing) && !is_stopped_standby && !received.report.unpromotable
    };
    let intact: Vec<ReplicaId> = confirmed.iter().filter(is_intact).map(|received| received.report.replica).collect();

    // Later sources replace earlier ones. A replaced in-sync replica thus stays, and counts as missing.
    let unknown = state.workers.iter().map(|worker| ReplicaId { worker: *worker, incarnation: UNKNOWN_INCARNATION });
    let sources = unknown.chain(intact.iter().copied()).chain(state.in_sync.iter().copied());
    let by_worker: BTreeMap<WorkerId, ReplicaId> = sources.map(|replica| (replica.worker, replica)).collect();

    let available = by_worker.values().filter(|replica| intact.contains(replica)).count();
    if available.min(state.in_sync.len()) < state.write_quorum as usize {
        return None;
    }

    Some(ReplicationChange::FenceAll { replicas: by_worker.into_values().collect() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::failover::apply_change;
    use crate::failover::testing::{replica, replica_set, report};
    use atoll_proto::internal::replication::MemberReport;
    use atoll_proto::{CatalogVersion, Generation};

    fn group(size: u64, in_sync: &[u64]) -> ReplicationState {
        let workers = (1..=size).map(WorkerId).collect();
        let initial = ReplicationState::initial(replica(1), workers, size as u32, CatalogVersion(1));
        ReplicationState { in_sync: replica_set(in_sync), ..initial }
    }

    fn detached(worker: u64) -> MemberReport {
        report(worker, PostgresState::Detached, (1, 10))
    }

    fn plan(state: &ReplicationState, reports: &[MemberReport]) -> Option<ReplicationChange> {
        let received = reports.iter().map(|report| ReceivedReport { report: report.clone(), age_ms: 0 });
        plan_fence_all(state, &received.collect::<Vec<_>>(), FailoverTiming::DEFAULT)
    }

    #[test]
    fn fence_needs_every_responding_member_of_a_write_quorum_and_skips_generations() {
        let state = group(5, &[1, 2, 3]);
        let change = plan(&state, &[detached(1), detached(2), detached(4)]).unwrap();

        let fenced = apply_change(&state, state.changed_at, change, CatalogVersion(2)).unwrap();
        assert_eq!(fenced.fencing_quorum(), 3);
        assert!(fenced.generation > Generation(1_000_000));
    }

    #[test]
    fn member_that_cannot_be_fenced_or_has_lost_its_writes_does_not_count() {
        let state = group(3, &[1, 2]);
        assert!(plan(&state, &[detached(1), detached(3)]).is_some());

        let replaced = ReplicaId { incarnation: Incarnation(2), ..replica(2) };
        for other in [
            MemberReport { restored: true, ..detached(3) },
            MemberReport { disk_stalled: true, ..detached(3) },
            MemberReport { age_ms: 60_000, ..detached(3) },
            MemberReport { server: PostgresState::Stopped { standby: true }, ..detached(3) },
            MemberReport { replica: replaced, ..detached(2) },
        ] {
            assert_eq!(plan(&state, &[detached(1), other.clone()]), None, "{other:?}");
        }
    }

    #[test]
    fn accepted_loss_is_not_undone() {
        assert_eq!(plan(&group(3, &[1]), &[detached(2), detached(3)]), None);
    }
}
