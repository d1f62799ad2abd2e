//! Detects standbys that lag too far to serve a read with a staleness bound.

use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{MemberStatus, PostgresState};
use std::time::Duration;

/// Returns true if the standby is known to be staler than `max_staleness`. `primary_status` is the
/// last status from the primary's agent, with its age.
///
/// Returns false if the lag is unknown, for example while the group has no primary. Standby reads
/// then continue, and there are few writes that they could miss.
pub fn is_too_stale(
    standby: WorkerId,
    primary_status: Option<(&MemberStatus, Duration)>,
    max_staleness: Duration,
) -> bool {
    let Some((primary, status_age)) = primary_status else { return false };

    // A primary reports every standby that has connected to it. Any other standby may be missing
    // all writes since the promotion.
    let Some(lag) = primary.lags.get(&standby) else { return primary.report.server == PostgresState::Primary };

    // Even a standby that was caught up when sampled may be missing later writes.
    Duration::from_millis(lag.ms.max(primary.report.age_ms)) + status_age > max_staleness
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::Generation;
    use atoll_proto::internal::replication::{Incarnation, MemberReport, ReplayLag, ReplicaId};
    use std::collections::BTreeMap;

    /// Returns a primary's status, sampled 200 ms ago, in which `standby` lags by `ms`.
    fn primary(standby: WorkerId, ms: u64) -> MemberStatus {
        let replica = ReplicaId { worker: WorkerId(1), incarnation: Incarnation(1) };
        let report =
            MemberReport { age_ms: 200, ..MemberReport::new(replica, Generation(1), PostgresState::Primary, None) };
        MemberStatus { report, lags: BTreeMap::from([(standby, ReplayLag { bytes: 0, ms })]) }
    }

    #[test]
    fn staleness_includes_lag_and_status_age() {
        let standby = WorkerId(2);
        let ms = Duration::from_millis;
        let is_too_stale =
            |lag_ms, status_age| is_too_stale(standby, Some((&primary(standby, lag_ms), status_age)), ms(10_000));
        assert!(!is_too_stale(0, ms(900)) && !is_too_stale(9_000, ms(1_000)));
        assert!(is_too_stale(9_000, ms(1_001)), "the status age counts too");
        assert!(is_too_stale(0, ms(9_801)), "writes since the sample may be missing");
        assert!(is_too_stale(u64::MAX, ms(0)));
    }

    #[test]
    fn standby_that_never_connected_is_too_stale() {
        let mut status = primary(WorkerId(2), 0);
        let is_too_stale =
            |status: &MemberStatus| is_too_stale(WorkerId(3), Some((status, Duration::ZERO)), Duration::MAX);
        assert!(is_too_stale(&status));
        status.report.server = PostgresState::Detached;
        assert!(!is_too_stale(&status), "a server that is not the primary has no lag data");
        assert!(!super::is_too_stale(WorkerId(3), None, Duration::ZERO), "the lag is unknown without a status");
    }
}
