//! Decides whether a group member is ready, so that a rolling update may stop the next member.

use super::member::GroupMember;
use atoll_proto::internal::replication::{GroupPhase, MemberReport, PostgresState, ReplicationState};

/// A report of this age shows a server that hangs, or a repair in progress.
const MAX_REPORT_AGE_MS: u64 = 10_000;

impl GroupMember {
    /// Returns `None` if this member is the serving primary, or an in-sync standby that streams from it.
    pub fn unready_reason(&self) -> Option<&'static str> {
        // The persisted state may still list a member that left the in-sync set while it was down.
        if !self.has_leader_contact() {
            return Some("the worker has had no contact with the catalog's leader since it started");
        }

        let state = self.replication.borrow().clone();
        match state.zip(self.latest_report().ok()) {
            Some((state, report)) => unready_reason(&state, &report),
            None => Some("the server's state is not known yet"),
        }
    }
}

fn unready_reason(state: &ReplicationState, report: &MemberReport) -> Option<&'static str> {
    if state.phase != GroupPhase::Steady || report.generation != state.generation {
        return Some("the group is changing its primary");
    }
    if report.age_ms > MAX_REPORT_AGE_MS || report.needs_repair || report.restored || report.disk_stalled {
        return Some("the server is unresponsive or needs a repair");
    }

    if report.replica == state.primary {
        return (report.server != PostgresState::Primary).then_some("the primary is not running");
    }

    if report.server != (PostgresState::Following { worker: state.primary.worker }) || report.disconnected {
        return Some("the standby is not streaming from the primary");
    }
    (!state.synchronous_set.contains(&report.replica)).then_some("the standby is not in sync yet")
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::internal::replication::{Incarnation, ReplicaId};
    use atoll_proto::{CatalogVersion, WorkerId};

    const PRIMARY: ReplicaId = ReplicaId { worker: WorkerId(1), incarnation: Incarnation(1) };
    const STANDBY: ReplicaId = ReplicaId { worker: WorkerId(2), incarnation: Incarnation(1) };

    #[test]
    fn standby_is_ready_only_while_it_streams_in_the_synchronous_set() {
        let mut state = ReplicationState::initial(PRIMARY, [WorkerId(1), WorkerId(2)].into(), 2, CatalogVersion(1));
        let following = PostgresState::Following { worker: PRIMARY.worker };
        let report = MemberReport::new(STANDBY, state.generation, following, None);
        assert_eq!(unready_reason(&state, &report), Some("the standby is not in sync yet"));

        state.in_sync.insert(STANDBY);
        state.synchronous_set.insert(STANDBY);
        assert_eq!(unready_reason(&state, &report), None);

        let disconnected = MemberReport { disconnected: true, ..report.clone() };
        let hanging = MemberReport { age_ms: 60_000, ..report.clone() };
        let recopied = MemberReport { replica: ReplicaId { incarnation: Incarnation(2), ..STANDBY }, ..report };
        for report in [disconnected, hanging, recopied] {
            assert!(unready_reason(&state, &report).is_some(), "{report:?}");
        }
    }
}
