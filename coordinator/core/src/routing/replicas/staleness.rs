//! Bounds the staleness of a group's members, for reads with `eventual` consistency.

use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{MemberStatus, PostgresState};
use std::collections::BTreeMap;
use std::time::Duration;

/// Returns, for each member, the time since it last had all of its group's writes, as of a status
/// from the primary's agent.
///
/// The result omits a member that the status proves nothing about, such as a standby that has not
/// connected to this primary. The caller must let that member's previous bound grow with time, because
/// an unreachable primary may still accept writes.
pub fn staleness_bounds(primary: &MemberStatus) -> BTreeMap<WorkerId, Duration> {
    if primary.report.server != PostgresState::Primary {
        return BTreeMap::new();
    }

    // The primary's own bound applies once it has become a standby.
    let report_age = Duration::from_millis(primary.report.age_ms);
    let mut bounds = BTreeMap::from([(primary.report.replica.worker, report_age)]);

    // Even a standby that was caught up when sampled may be missing later writes.
    for (standby, lag) in &primary.lags {
        if let Some(staleness_ms) = lag.staleness_ms {
            bounds.insert(*standby, report_age.max(Duration::from_millis(staleness_ms)));
        }
    }

    bounds
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::Generation;
    use atoll_proto::internal::replication::{Incarnation, MemberReport, ReplayLag, ReplicaId};

    /// Returns a primary's status, sampled 200 ms ago, in which `standby` lags by `ms`.
    fn primary(standby: WorkerId, ms: u64) -> MemberStatus {
        let replica = ReplicaId { worker: WorkerId(1), incarnation: Incarnation(1) };
        let report =
            MemberReport { age_ms: 200, ..MemberReport::new(replica, Generation(1), PostgresState::Primary, None) };
        MemberStatus {
            report,
            lags: BTreeMap::from([(standby, ReplayLag { bytes: 0, ms: 0, staleness_ms: Some(ms) })]),
        }
    }

    #[test]
    fn bound_is_the_larger_of_the_lag_and_the_report_age() {
        let standby = WorkerId(2);
        let bound_ms = |lag_ms| staleness_bounds(&primary(standby, lag_ms))[&standby].as_millis();

        assert_eq!(bound_ms(9_000), 9_000);
        assert_eq!(bound_ms(0), 200, "writes since the sample may be missing");
    }

    #[test]
    fn only_a_primary_and_its_known_standbys_have_bounds() {
        let mut status = primary(WorkerId(2), 0);
        status.lags.insert(WorkerId(3), ReplayLag { bytes: 1, ms: 0, staleness_ms: None });
        assert_eq!(Vec::from_iter(staleness_bounds(&status).into_keys()), [WorkerId(1), WorkerId(2)]);

        status.report.server = PostgresState::Detached;
        assert!(staleness_bounds(&status).is_empty());
    }
}
