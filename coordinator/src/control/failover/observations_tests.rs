//! Tests of the observations that `GroupObserver` derives from a timeline of reports and probes.
//!
//! A probe checks whether the primary's PostgreSQL responds, and a relay is another coordinator
//! that forwards updates. An incarnation numbers a worker's data directories, a generation numbers
//! a group's primaries, and restore nonces detect a restored data directory.

#![allow(clippy::unwrap_used)]
use super::*;
use atoll_core::failover::{SuspicionReason, detect_failure};
use atoll_proto::Lsn;
use atoll_proto::internal::replication::{Incarnation, RestoreNonce, WalPosition};
use std::collections::BTreeSet;

fn replica(worker: u64) -> ReplicaId {
    ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) }
}

/// Returns a state with three in-sync members, in which worker 1 is the primary of generation 1.
fn initial_state() -> ReplicationState {
    let all: BTreeSet<ReplicaId> = (1..4).map(replica).collect();
    let initial = ReplicationState::initial(replica(1), (1..4).map(WorkerId).collect(), 2, CatalogVersion(5));
    ReplicationState { in_sync: all.clone(), synchronous_set: all, ..initial }
}

/// Returns a report from `worker`. `streaming` lists the standbys that stream from it.
fn member_report(worker: u64, server: PostgresState, streaming: &[u64]) -> MemberReport {
    let position = WalPosition { generation: Generation(1), lsn: Lsn(9) };
    MemberReport {
        synchronous_set_version: Some(CatalogVersion(5)),
        streaming: streaming.iter().map(|worker| replica(*worker)).collect(),
        ..MemberReport::new(replica(worker), Generation(1), server, Some(position))
    }
}

fn standby_report(worker: u64) -> MemberReport {
    member_report(worker, PostgresState::Following { worker: WorkerId(1) }, &[])
}

/// Drives a `GroupObserver` with a simulated clock. All times are milliseconds since `started_at`.
struct TestLeader {
    started_at: Instant,
    observer: GroupObserver,
    state: ReplicationState,
}

impl TestLeader {
    fn new() -> Self {
        let started_at = Instant::now();
        Self {
            started_at,
            observer: GroupObserver::new(started_at, Duration::from_secs(60), FailoverTiming::DEFAULT),
            state: initial_state(),
        }
    }

    fn at(&self, ms: u64) -> Instant {
        self.started_at + Duration::from_millis(ms)
    }

    fn receive(&mut self, ms: u64, report: MemberReport) {
        self.observer.record_report(report.replica.worker, report, self.at(ms));
    }

    fn observe(&mut self, ms: u64) -> GroupObservations {
        let now = self.at(ms);
        self.observer.observe(&self.state, now);
        self.observer.observations(&self.state, now)
    }

    /// Observes every 100 ms between `from` and `to`, as the driver does, and returns the last
    /// result.
    fn observe_until(&mut self, from: u64, to: u64) -> GroupObservations {
        for ms in (from..to).step_by(100) {
            self.observe(ms);
        }
        self.observe(to)
    }
}

#[test]
fn reports_age_from_their_request_and_late_ones_are_ignored() {
    let mut leader = TestLeader::new();
    leader.receive(300, member_report(1, PostgresState::Primary, &[2, 3]));
    leader.receive(100, member_report(1, PostgresState::Stopped { standby: false }, &[]));
    let observed = leader.observe(500);
    let received = &observed.reports[&WorkerId(1)];
    assert_eq!((received.report.server, received.age_ms), (PostgresState::Primary, 200));
    assert_eq!((observed.evidence.reported, observed.evidence.unobserved_ms), (Some(ReportedStatus::Serving), 200));
}

#[test]
fn phase_time_starts_when_a_version_is_first_observed() {
    let mut leader = TestLeader::new();
    assert!(leader.observer.observe(&leader.state, leader.at(100)));
    assert!(!leader.observer.observe(&leader.state, leader.at(300)));
    assert_eq!(leader.observe(400).phase_ms, 300);
    leader.state.changed_at = CatalogVersion(6);
    assert!(leader.observer.observe(&leader.state, leader.at(500)));
    assert_eq!(leader.observe(600).phase_ms, 100);
}

#[test]
fn primary_without_any_report_is_suspected_after_the_threshold() {
    let mut leader = TestLeader::new();
    let observed = leader.observe_until(0, 2_900);
    assert_eq!((observed.evidence.reported, detect_failure(&observed.evidence, FailoverTiming::DEFAULT)), (None, None));
    assert_eq!(
        detect_failure(&leader.observe(3_000).evidence, FailoverTiming::DEFAULT),
        Some(SuspicionReason::Unresponsive)
    );
}

#[test]
fn standbys_that_a_new_primary_has_not_seen_do_not_corroborate_its_failure() {
    let suspicion = |synchronous_set_version, ms| {
        let mut leader = TestLeader::new();
        leader.receive(0, MemberReport { synchronous_set_version, ..member_report(1, PostgresState::Primary, &[]) });
        leader.observe_until(0, 1_000);
        leader.receive(1_000, standby_report(2));

        detect_failure(&leader.observe_until(1_000, ms).evidence, FailoverTiming::DEFAULT)
    };

    assert_eq!(suspicion(None, 2_900), None);
    assert_eq!(suspicion(None, 3_000), Some(SuspicionReason::Unresponsive));
    assert_eq!(suspicion(Some(CatalogVersion(5)), 1_500), Some(SuspicionReason::Corroborated));
}

#[test]
fn leader_stall_does_not_count_against_the_primary() {
    let mut leader = TestLeader::new();
    leader.receive(0, member_report(1, PostgresState::Primary, &[2, 3]));
    leader.observe_until(0, 400);
    let observed = leader.observe(9_000);
    assert_eq!((observed.reports[&WorkerId(1)].age_ms, observed.evidence.unobserved_ms), (9_000, 0));
    assert_eq!(leader.observe_until(9_100, 9_500).evidence.unobserved_ms, 500);
}

#[test]
fn down_time_spans_consecutive_down_reports() {
    let mut leader = TestLeader::new();
    let down = member_report(1, PostgresState::Stopped { standby: false }, &[]);
    for ms in [0, 200, 400] {
        leader.receive(ms, down.clone());
        leader.observe(ms);
    }
    assert_eq!(
        leader.observe(900).evidence.reported,
        Some(ReportedStatus::Down { for_ms: 400 }),
        "the time after the latest report does not count"
    );
    leader.receive(1_000, member_report(1, PostgresState::Primary, &[]));
    assert_eq!(leader.observe(1_000).evidence.reported, Some(ReportedStatus::Serving));
    leader.receive(1_200, down);
    assert_eq!(leader.observe(1_200).evidence.reported, Some(ReportedStatus::Down { for_ms: 0 }));
}

#[test]
fn other_incarnation_or_generation_counts_as_down() {
    let wiped = ReplicaId { incarnation: Incarnation(2), ..replica(1) };
    let older = Some(WalPosition { generation: Generation(0), lsn: Lsn(9) });
    let serving = member_report(1, PostgresState::Primary, &[2, 3]);
    for report in [MemberReport { replica: wiped, ..serving.clone() }, MemberReport { position: older, ..serving }] {
        let mut leader = TestLeader::new();
        leader.receive(0, report);
        assert_eq!(leader.observe(0).evidence.reported, Some(ReportedStatus::Down { for_ms: 0 }));
    }
}

#[test]
fn standby_absence_spans_the_reports_of_the_primary() {
    let mut leader = TestLeader::new();
    for (ms, streaming) in [(0, &[2][..]), (200, &[2]), (400, &[])] {
        leader.receive(ms, member_report(1, PostgresState::Primary, streaming));
        leader.observe(ms);
    }
    let absent = |observed: GroupObservations| {
        observed.absent_ms.into_iter().map(|(replica, ms)| (replica.worker.0, ms)).collect::<Vec<_>>()
    };
    assert_eq!(absent(leader.observe(500)), [(2, 0), (3, 400)]);
    leader.receive(600, member_report(1, PostgresState::Primary, &[3]));
    assert_eq!(absent(leader.observe(600)), [(2, 200)]);
    leader.state = ReplicationState { primary: replica(2), generation: Generation(2), ..initial_state() };
    assert_eq!(absent(leader.observe(700)), [], "the new primary has not reported yet");
}

#[test]
fn standbys_not_listed_by_the_primary_count_as_disconnected() {
    let mut leader = TestLeader::new();
    leader.receive(0, member_report(1, PostgresState::Primary, &[2]));
    leader.receive(0, standby_report(2));
    leader.receive(0, standby_report(3));
    let counts =
        |observed: &GroupObservations| (observed.evidence.disconnected_standbys, observed.evidence.reporting_standbys);
    assert_eq!(counts(&leader.observe(100)), (1, 2));
    leader.receive(200, member_report(1, PostgresState::Primary, &[]));
    assert_eq!(counts(&leader.observe(200)), (2, 2));
    leader.receive(300, member_report(3, PostgresState::Detached, &[]));
    assert_eq!(counts(&leader.observe(300)), (1, 1), "a detached standby is no evidence about the primary");
    assert_eq!(counts(&leader.observe(2_000)), (0, 0));
}

#[test]
fn server_is_unobserved_while_its_agent_sends_aging_reports() {
    let mut leader = TestLeader::new();
    for ms in (0..=1_400).step_by(200) {
        leader.receive(ms, MemberReport { age_ms: ms, ..member_report(1, PostgresState::Primary, &[2, 3]) });
        leader.observe(ms);
    }
    let observed = leader.observe(1_500);
    assert_eq!((observed.reports[&WorkerId(1)].age_ms, observed.evidence.unobserved_ms), (100, 1_500));
}

#[test]
fn primary_is_probed_only_while_it_may_have_failed() {
    let mut leader = TestLeader::new();
    let should_probe = |leader: &TestLeader, ms| leader.observer.should_probe(&leader.state, leader.at(ms));
    assert!(should_probe(&leader, 0), "there is no report yet");
    leader.receive(0, member_report(1, PostgresState::Primary, &[2, 3]));
    assert!(!should_probe(&leader, 299));
    assert!(should_probe(&leader, 300), "the agent has not observed the server recently");
    leader.receive(400, member_report(1, PostgresState::Primary, &[2, 3]));
    assert!(leader.observer.record_no_response(WorkerId(1)));
    assert!(!leader.observer.record_no_response(WorkerId(1)));
    assert!(should_probe(&leader, 400), "the agent did not respond");
    leader.receive(500, member_report(1, PostgresState::Primary, &[2]));
    for worker in [2, 3] {
        leader.receive(500, standby_report(worker));
    }
    assert!(!should_probe(&leader, 500));
    leader.receive(600, member_report(1, PostgresState::Primary, &[]));
    assert!(should_probe(&leader, 600), "all standbys are disconnected");
}

#[test]
fn probe_failures_reset_on_a_response_or_a_fresh_report() {
    let mut leader = TestLeader::new();
    leader.observe(0);
    let failing = |leader: &mut TestLeader, ms| {
        let PrimaryEvidence { probe_failing_ms: failing_ms, probe_refused_ms: refused_ms, .. } =
            leader.observe(ms).evidence;
        (failing_ms, refused_ms)
    };
    let probe = |leader: &mut TestLeader, ms, result| {
        leader.observer.record_probe(replica(1), result, leader.started_at + Duration::from_millis(ms))
    };
    probe(&mut leader, 100, ProbeResult::NoResponse);
    probe(&mut leader, 200, ProbeResult::Refused);
    assert_eq!(failing(&mut leader, 400), (300, 200));
    probe(&mut leader, 400, ProbeResult::NoResponse);
    assert_eq!(failing(&mut leader, 400), (300, 0));
    leader.observer.record_probe(replica(2), ProbeResult::Responded, leader.at(500));
    assert_eq!(failing(&mut leader, 500), (400, 0), "a probe of another replica is ignored");
    probe(&mut leader, 500, ProbeResult::Responded);
    assert_eq!(failing(&mut leader, 600), (0, 0));
    probe(&mut leader, 600, ProbeResult::Refused);
    leader.receive(700, member_report(1, PostgresState::Primary, &[2, 3]));
    assert_eq!(failing(&mut leader, 700), (0, 0));
}

#[test]
fn nonces_are_due_periodically_and_are_not_a_new_version() {
    let mut leader = TestLeader::new();
    assert!(!leader.observe(0).nonces_due && !leader.observe(59_999).nonces_due && leader.observe(60_000).nonces_due);
    let nonce = RestoreNonce { incarnation: Incarnation(1), count: 0, random: 9 };
    let nonces = BTreeMap::from([(WorkerId(1), nonce)]);
    leader.state = ReplicationState { restore_nonces: nonces, ..initial_state() };
    assert!(
        !leader.observer.observe(&leader.state, leader.at(60_100)),
        "recording nonces does not create a new version"
    );
    assert!(!leader.observe(120_000).nonces_due && leader.observe(120_100).nonces_due);
    leader.state = ReplicationState { changed_at: CatalogVersion(7), ..leader.state };
    assert!(leader.observer.observe(&leader.state, leader.at(120_200)));
}

#[test]
fn failed_probes_are_ignored_while_relays_reach_the_primary() {
    let mut leader = TestLeader::new();
    let serving = member_report(1, PostgresState::Primary, &[2, 3]);
    leader.receive(0, serving.clone());
    leader.observe(0);
    assert!(leader.observer.record_no_response(WorkerId(1)));
    leader.observer.record_probe(replica(1), ProbeResult::Refused, leader.at(100));
    assert!(leader.observer.record_relayed_report(WorkerId(1), serving.clone(), leader.at(100)));
    assert!(
        !leader.observer.record_relayed_report(WorkerId(1), serving.clone(), leader.at(300)),
        "only the first relayed report returns true"
    );
    assert!(leader.observer.is_unresponsive(WorkerId(1)), "the relays stay in use");
    assert_eq!(detect_failure(&leader.observe_until(300, 600).evidence, FailoverTiming::DEFAULT), None);

    leader.receive(900, serving);
    assert!(leader.observer.should_probe(&leader.state, leader.at(1_300)), "probing resumes after a direct response");
}
