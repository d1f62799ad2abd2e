//! Fixtures for the failover tests.
//!
//! A *member* is a group's primary or one of its standbys. A group's *generation* increases with
//! each change of primary, like a Raft term.

use super::{GroupObservations, PrimaryEvidence, ReceivedReport, ReportedStatus};
use atoll_proto::internal::replication::{
    FailoverTiming, Incarnation, MemberReport, PostgresState, ReplicaId, WalPosition,
};
use atoll_proto::{Generation, Lsn, WorkerId};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the replica with the worker's first incarnation, that is, its first data directory.
pub(super) fn replica(worker: u64) -> ReplicaId {
    ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) }
}

/// Returns the first incarnations of these workers.
pub(super) fn replica_set(workers: &[u64]) -> BTreeSet<ReplicaId> {
    workers.iter().copied().map(replica).collect()
}

/// Returns the report of a member that has persisted the replication state of generation 4.
/// `generation_and_lsn` is the end of its WAL, which may still be in an older generation.
pub(super) fn report(worker: u64, server: PostgresState, generation_and_lsn: (u64, u64)) -> MemberReport {
    let position = WalPosition { generation: Generation(generation_and_lsn.0), lsn: Lsn(generation_and_lsn.1) };
    MemberReport::new(replica(worker), Generation(4), server, Some(position))
}

/// Returns the leader's observations of a group with a healthy primary and 2 connected standbys.
/// The reports and the current phase are 100 ms old, and no restore-detection nonces are due.
pub(super) fn observed(reports: &[MemberReport]) -> GroupObservations {
    let received =
        reports.iter().map(|report| (report.replica.worker, ReceivedReport { report: report.clone(), age_ms: 100 }));
    let evidence = PrimaryEvidence {
        reported: Some(ReportedStatus::Serving),
        unobserved_ms: 100,
        probe_failing_ms: 0,
        probe_refused_ms: 0,
        disconnected_standbys: 0,
        reporting_standbys: 2,
    };

    GroupObservations {
        reports: received.collect(),
        phase_ms: 100,
        evidence,
        absent_ms: BTreeMap::new(),
        disconnected_ms: BTreeMap::new(),
        nonces_due: false,
        timing: FailoverTiming::DEFAULT,
    }
}
