//! Enforces the replication state and the lease on a server that cannot be observed, because it
//! hangs, rejects connections or is in recovery.
//!
//! The *lease* lets a primary run only while the catalog's leader or its standbys are in contact.

use atoll_proto::Lsn;
use atoll_proto::internal::replication::{
    LocalState, MemberAction, PostgresState, ReplicaId, ReplicationState, WalCompatibility, WalPosition, next_action,
};

/// Returns true if an unobservable server that may be a primary must be stopped. Assumes the best
/// case, a primary at the current generation, and checks whether even that one would have to stop.
/// `restored` means that the data was restored from an older snapshot.
pub(super) fn must_stop(state: &ReplicationState, replica_id: ReplicaId, restored: bool, lease_expired: bool) -> bool {
    let best_case = LocalState {
        replica: replica_id,
        server: PostgresState::Primary,
        position: Some(WalPosition { generation: state.generation, lsn: Lsn(0) }),
        synchronous_set: Some(state.synchronous_set.clone()),
        synchronous_quorum: state.synchronous_quorum,
        wal_compatibility: WalCompatibility::Compatible,
        restored,
        damaged: false,
        lease_expired,
        has_leader_contact: true,
    };
    next_action(state, &best_case) == MemberAction::Stop
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::internal::replication::{GroupPhase, Incarnation};
    use atoll_proto::{CatalogVersion, WorkerId};

    const ME: ReplicaId = ReplicaId { worker: WorkerId(1), incarnation: Incarnation(1) };
    const OTHER: ReplicaId = ReplicaId { worker: WorkerId(2), incarnation: Incarnation(1) };

    fn with_primary(primary: ReplicaId) -> ReplicationState {
        ReplicationState::initial(primary, [ME.worker, OTHER.worker].into(), 2, CatalogVersion(5))
    }

    #[test]
    fn assigned_primary_keeps_running_while_lease_holds() {
        assert!(!must_stop(&with_primary(ME), ME, false, false));
        assert!(must_stop(&with_primary(ME), ME, false, true));
        assert!(must_stop(&with_primary(ME), ME, true, false), "the data was restored");
    }

    #[test]
    fn server_that_may_not_be_primary_is_stopped() {
        let in_phase = |phase| ReplicationState { phase, ..with_primary(ME) };
        assert!(must_stop(&with_primary(OTHER), ME, false, false));
        assert!(must_stop(&in_phase(GroupPhase::Fencing { preferred: None }), ME, false, false));
        assert!(must_stop(&in_phase(GroupPhase::HandingOver { to: OTHER }), ME, false, false));
        assert!(must_stop(&in_phase(GroupPhase::Promoting { candidate: OTHER }), ME, false, false));
        assert!(
            !must_stop(&in_phase(GroupPhase::Promoting { candidate: ME }), ME, false, false),
            "the candidate is being promoted"
        );
    }
}
