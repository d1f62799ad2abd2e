//! Tests for replacing a primary that serves, but that too few standbys reach.

use super::*;
use crate::failover::testing::{replica, replica_set, report};
use crate::failover::{FailoverStep, GroupObservations, ReplicationChange, next_step, testing};
use atoll_proto::internal::replication::{FailoverTiming, GroupPhase, MemberReport, PostgresState};
use atoll_proto::{CatalogVersion, Generation, WorkerId};

const DISCONNECT_THRESHOLD_MS: u64 = FailoverTiming::DEFAULT.disconnect_threshold_ms();

/// Returns a group at generation 4 whose primary is worker 1.
fn state(workers: u64, write_quorum: u32, in_sync: &[u64]) -> ReplicationState {
    let initial = ReplicationState::initial(
        replica(1),
        (1..=workers).map(WorkerId).collect(),
        2 * write_quorum - 1,
        CatalogVersion(5),
    );
    ReplicationState {
        in_sync: replica_set(in_sync),
        synchronous_set: replica_set(in_sync),
        generation: Generation(4),
        ..initial
    }
}

fn primary(streaming: &[u64]) -> MemberReport {
    MemberReport { streaming: replica_set(streaming), ..report(1, PostgresState::Primary, (4, 99)) }
}

fn follower(worker: u64, lsn: u64) -> MemberReport {
    report(worker, PostgresState::Following { worker: WorkerId(1) }, (4, lsn))
}

/// `outages` holds `(worker, milliseconds disconnected)` pairs.
fn observed(reports: &[MemberReport], outages: &[(u64, u64)]) -> GroupObservations {
    let disconnected_ms = outages.iter().map(|(worker, ms)| (replica(*worker), *ms)).collect();
    GroupObservations { disconnected_ms, ..testing::observed(reports) }
}

#[test]
fn isolated_primary_is_fenced_preferring_most_advanced_standby() {
    let three = state(3, 2, &[1, 2, 3]);
    let reports = [primary(&[2, 3]), follower(2, 90), follower(3, 91)];
    let fence = FailoverStep::Propose(ReplicationChange::Fence { preferred: Some(replica(3)) });
    assert_eq!(
        next_step(&three, &observed(&reports, &[(2, DISCONNECT_THRESHOLD_MS), (3, DISCONNECT_THRESHOLD_MS)])),
        fence
    );
    assert_eq!(
        next_step(&three, &observed(&reports, &[(2, DISCONNECT_THRESHOLD_MS), (3, DISCONNECT_THRESHOLD_MS - 1)])),
        FailoverStep::Wait,
        "standby 3 may reconnect"
    );
    assert_eq!(
        next_step(&three, &observed(&reports, &[(2, DISCONNECT_THRESHOLD_MS)])),
        FailoverStep::Wait,
        "standby 3 still acknowledges"
    );
    assert_eq!(
        next_step(&three, &observed(&[primary(&[]), follower(2, 90), follower(3, 91)], &[])),
        FailoverStep::Wait,
        "the standbys were never connected"
    );
    let without_one = [primary(&[]), follower(2, 90)];
    assert_eq!(
        next_step(&three, &observed(&without_one, &[(2, DISCONNECT_THRESHOLD_MS)])),
        FailoverStep::Wait,
        "standby 3 may have more WAL"
    );
    let two = state(3, 2, &[1, 2]);
    let step = |reports: &[MemberReport]| next_step(&two, &observed(reports, &[(2, DISCONNECT_THRESHOLD_MS)]));
    assert_eq!(step(&without_one), FailoverStep::Wait, "standby 2 could not acknowledge writes either");
    assert_eq!(
        step(&[primary(&[]), follower(2, 90), follower(3, 10)]),
        FailoverStep::Propose(ReplicationChange::Fence { preferred: Some(replica(2)) })
    );
    let stale = MemberReport { age_ms: 2_000, ..primary(&[]) };
    assert_eq!(step(&[stale, follower(2, 90), follower(3, 10)]), FailoverStep::Wait, "the primary's report is stale");
}

#[test]
fn primary_of_five_is_isolated_with_one_standby_left() {
    let five = state(5, 3, &[1, 2, 3, 4, 5]);
    let reports = [primary(&[2, 3, 4, 5]), follower(2, 95), follower(3, 90), follower(4, 91), follower(5, 91)];
    let step = |disconnected: &[u64]| {
        next_step(
            &five,
            &observed(
                &reports,
                &disconnected.iter().map(|worker| (*worker, DISCONNECT_THRESHOLD_MS)).collect::<Vec<_>>(),
            ),
        )
    };
    assert_eq!(step(&[3, 4]), FailoverStep::Wait, "two standbys still acknowledge");
    assert_eq!(
        step(&[3, 4, 5]),
        FailoverStep::Propose(ReplicationChange::Fence { preferred: Some(replica(2)) }),
        "the connected standby has the most WAL"
    );
}

#[test]
fn stopped_primary_is_not_treated_as_isolated() {
    let three = state(3, 2, &[1, 2, 3]);
    let stopped = report(1, PostgresState::Stopped { standby: false }, (4, 99));
    let reports = [stopped, follower(2, 90), follower(3, 91)];
    assert_eq!(choose_replacement(&three, &observed(&reports, &[(2, 9_000), (3, 9_000)])), None);
    let fencing = ReplicationState { phase: GroupPhase::Fencing { preferred: None }, ..three };
    assert_eq!(next_step(&fencing, &observed(&reports, &[(2, 9_000), (3, 9_000)])), FailoverStep::Wait);
}

#[test]
fn stalled_primary_is_replaced_only_if_the_standbys_can_be_fenced() {
    let stalled = |report| MemberReport { disk_stalled: true, ..report };
    let step = |standbys: &[MemberReport]| {
        let mut observed = observed(&[&[stalled(primary(&[2, 3]))], standbys].concat(), &[]);
        observed.evidence.reported = Some(crate::failover::ReportedStatus::Stalled);
        next_step(&state(3, 2, &[1, 2, 3]), &observed)
    };

    let fence = FailoverStep::Propose(ReplicationChange::Fence { preferred: Some(replica(3)) });
    assert_eq!(step(&[follower(2, 90), follower(3, 91)]), fence);
    assert_eq!(step(&[follower(2, 90)]), FailoverStep::Wait, "a fence would only end the reads too");
    assert_eq!(step(&[follower(2, 90), stalled(follower(3, 91))]), FailoverStep::Wait);
}
