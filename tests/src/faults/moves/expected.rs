//! The guarantees of the move protocol (`docs/explanation/moves.md`) for each case: the move's
//! final state, the clients that may see failures, and the longest allowed outage.
//!
//! In the *cutover*, the source locks the shard against writes, and then the source and the target
//! each rename their schema. The cutover ends with the *switch*, the catalog entry that makes the
//! target the owner. A *gap* is a period without a successful request. A *stopped* process has
//! received SIGSTOP.

use super::case::{Action, JobKind, Moment, MoveCase, Victim};
use crate::faults::injectors::processes::ProcessFault;
use serde_json::Value;
use std::time::Duration;

/// Gap limit if clients need not wait for a failed process. These moves have a write pause limit of
/// 3 s, and a request's deadline is 2 s.
const NO_OUTAGE_GAP: Duration = Duration::from_secs(5);
/// Gap limit if a client's coordinator is stopped. The client switches to another after 4 s.
const COORDINATOR_SWITCH_GAP: Duration = Duration::from_secs(12);
/// Gap limit if the leader fails in the cutover or just after the switch. A new leader is elected
/// within about 2 s, and then completes or abandons the cutover.
const ELECTION_GAP: Duration = Duration::from_secs(15);
/// Gap limit if clients must wait for an agent or PostgreSQL to return. A killed process restarts
/// within seconds, or later if it was killed repeatedly. A stopped process resumes after 8 s, and a
/// client may have just started to wait for it.
const RESTART_GAP: Duration = Duration::from_secs(25);
/// The requests that a client loses with its coordinator: one in flight, and one that cannot
/// connect.
const FAILURES_PER_COORDINATOR_LOSS: usize = 2;

/// The required final state of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveEnd {
    Done,
    Cancelled,
    /// Failed, because the checksums differ.
    VerificationFailed,
}

/// The clients whose requests may fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Impact {
    NoClient,
    /// Clients of the failed leader, until they switch to another coordinator.
    LeaderClients,
    AllClients,
}

/// The longest allowed times without a successful request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct GapLimits {
    pub(super) writes: Duration,
    pub(super) searches: Duration,
}

impl MoveEnd {
    /// Returns true if a move's status, as the API returns it, shows this end.
    pub(super) fn matches(self, status: &Value) -> bool {
        let failed_with = |reason: &str| {
            status["phase"] == "failed" && status["error"].as_str().is_some_and(|error| error.contains(reason))
        };

        match self {
            Self::Done => status["phase"] == "done" && status["error"].is_null(),
            Self::Cancelled => status["phase"] == "cancelled" && status["error"].is_null(),
            Self::VerificationFailed => failed_with("verification failed"),
        }
    }
}

impl Impact {
    /// Returns the number of requests that may fail for each client, or `None` for any number.
    pub(super) fn max_failures(self) -> Option<usize> {
        match self {
            Self::NoClient => Some(0),
            Self::LeaderClients => Some(FAILURES_PER_COORDINATOR_LOSS),
            Self::AllClients => None,
        }
    }
}

impl MoveCase {
    /// Returns the state in which the move must end.
    ///
    /// Failed processes return long before a move stops retrying (60 attempts or 5 minutes), so
    /// no fault fails a move.
    pub(super) fn expected_end(self) -> MoveEnd {
        match (self.action, self.moment) {
            (Action::CorruptCopy, _) => MoveEnd::VerificationFailed,
            // The switch is the commit point.
            (Action::Cancel, Moment::Switched | Moment::Cleaning) => MoveEnd::Done,
            (Action::Cancel, _) | (Action::Inject(..), Moment::Cancelling) => MoveEnd::Cancelled,
            // Every command is retried, and a failed cutover is rolled back and repeated. A new leader
            // can resume the move at any moment.
            (Action::Inject(..), _) => MoveEnd::Done,
        }
    }

    /// Returns the clients that may see failed requests.
    ///
    /// Agents are not on the request path, and the target joins it only when it owns the shard. In
    /// the cutover, however, writes depend on every process.
    pub(super) fn impact(self) -> Impact {
        let Action::Inject(victim, _) = self.action else { return Impact::NoClient };
        if self.moment.is_in_cutover() {
            return Impact::AllClients;
        }
        match victim {
            Victim::SourceAgent | Victim::TargetAgent => Impact::NoClient,
            // In a spread or a merge, a target can also be a source.
            Victim::TargetPostgres
                if matches!(self.kind, JobKind::Move | JobKind::Split) && !self.moment.is_past_switch() =>
            {
                Impact::NoClient
            }
            // `Cleaning` is one catalog entry after the switch, so all coordinators know the new
            // owner. The source of a resharding job can keep rows.
            Victim::SourcePostgres if self.kind == JobKind::Move && self.moment == Moment::Cleaning => Impact::NoClient,
            Victim::Leader if self.moment != Moment::Switched => Impact::LeaderClients,
            Victim::Leader | Victim::SourcePostgres | Victim::TargetPostgres => Impact::AllClients,
        }
    }

    /// Returns the longest allowed gaps. The limits are far above the gaps measured on 2 slow
    /// cores, and below the gap of a hung move.
    pub(super) fn gap_limits(self) -> GapLimits {
        let writes = match (self.action, self.impact()) {
            (Action::Cancel | Action::CorruptCopy, _) | (_, Impact::NoClient) => NO_OUTAGE_GAP,
            (Action::Inject(_, ProcessFault::Kill), Impact::LeaderClients) => NO_OUTAGE_GAP,
            (Action::Inject(_, ProcessFault::Stop), Impact::LeaderClients) => COORDINATOR_SWITCH_GAP,
            (Action::Inject(Victim::Leader, _), Impact::AllClients) => ELECTION_GAP,
            (Action::Inject(..), Impact::AllClients) => RESTART_GAP,
        };
        let searches = match (self.action, self.moment) {
            // The lock does not block reads. With several sources, the others may still be retired.
            (Action::Inject(Victim::SourceAgent | Victim::TargetAgent | Victim::TargetPostgres, _), Moment::Locked)
                if matches!(self.kind, JobKind::Move | JobKind::Split) =>
            {
                NO_OUTAGE_GAP
            }
            _ => writes,
        };
        GapLimits { writes, searches }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::ValueEnum;
    use serde_json::json;

    const BEFORE_LOCK: [Moment; 6] =
        [Moment::Planned, Moment::Preparing, Moment::Copying, Moment::Indexing, Moment::CatchingUp, Moment::Verifying];

    fn fault_case(moment: Moment, victim: Victim, fault: ProcessFault) -> MoveCase {
        MoveCase { kind: JobKind::Move, moment, action: Action::Inject(victim, fault) }
    }

    fn fault_cases(filter: impl Fn(Moment, Victim) -> bool) -> impl Iterator<Item = MoveCase> {
        MoveCase::all(JobKind::Move)
            .into_iter()
            .filter(move |case| matches!(case.action, Action::Inject(victim, _) if filter(case.moment, victim)))
    }

    #[test]
    fn matrix_has_154_cases() {
        assert_eq!(MoveCase::all(JobKind::Move).len(), 154);
    }

    #[test]
    fn faults_never_fail_a_job() {
        for case in JobKind::value_variants().iter().copied().flat_map(MoveCase::all) {
            if matches!(case.action, Action::Inject(..)) && case.moment != Moment::Cancelling {
                assert_eq!(case.expected_end(), MoveEnd::Done, "{case}");
            }
        }
    }

    #[test]
    fn cancelled_and_corrupted_moves_end_accordingly() {
        for moment in Moment::value_variants().iter().copied().filter(|moment| *moment != Moment::Cancelling) {
            let end = if moment.is_past_switch() { MoveEnd::Done } else { MoveEnd::Cancelled };
            assert_eq!(MoveCase { kind: JobKind::Move, moment, action: Action::Cancel }.expected_end(), end);
        }
        assert!(
            fault_cases(|moment, _| moment == Moment::Cancelling).all(|case| case.expected_end() == MoveEnd::Cancelled)
        );
        assert_eq!(
            MoveCase { kind: JobKind::Move, moment: Moment::CatchingUp, action: Action::CorruptCopy }.expected_end(),
            MoveEnd::VerificationFailed
        );
    }

    #[test]
    fn end_is_matched_by_phase_and_error() {
        let status = |phase: &str, error: Option<&str>| json!({"phase": phase, "error": error});
        let hangs = status("failed", Some("an agent repeatedly failed to execute a move command"));
        let unequal = status("failed", Some("verification failed: table t differs"));
        let (done, cancelled) = (status("done", None), status("cancelled", None));
        let all = [&done, &cancelled, &hangs, &unequal];
        let matched = |end: MoveEnd| all.map(|status| end.matches(status));
        assert_eq!(matched(MoveEnd::Done), [true, false, false, false]);
        assert_eq!(matched(MoveEnd::Cancelled), [false, true, false, false]);
        assert_eq!(matched(MoveEnd::VerificationFailed), [false, false, false, true]);
        assert!(!MoveEnd::Cancelled.matches(&json!({"phase": "cancelled", "error": "why?"})));
    }

    #[test]
    fn agent_faults_affect_clients_only_in_the_cutover() {
        let agents = || fault_cases(|_, victim| matches!(victim, Victim::SourceAgent | Victim::TargetAgent));
        assert!(agents().all(|case| (case.impact() == Impact::NoClient) != case.moment.is_in_cutover()));
        assert!(
            MoveCase::all(JobKind::Move).into_iter().filter(|case| !matches!(case.action, Action::Inject(..))).all(
                |case| {
                    case.impact() == Impact::NoClient
                        && case.gap_limits() == GapLimits { writes: NO_OUTAGE_GAP, searches: NO_OUTAGE_GAP }
                }
            )
        );
    }

    #[test]
    fn server_faults_affect_only_their_clients() {
        let impact = |moment, victim| fault_case(moment, victim, ProcessFault::Kill).impact();
        for moment in BEFORE_LOCK {
            assert_eq!(impact(moment, Victim::SourcePostgres), Impact::AllClients);
            assert_eq!(impact(moment, Victim::TargetPostgres), Impact::NoClient);
            assert_eq!(impact(moment, Victim::Leader), Impact::LeaderClients);
        }
        for moment in [Moment::Switched, Moment::Cleaning] {
            assert_eq!(impact(moment, Victim::TargetPostgres), Impact::AllClients);
        }
        assert_eq!(impact(Moment::Cleaning, Victim::SourcePostgres), Impact::NoClient);
        assert_eq!(impact(Moment::Retired, Victim::Leader), Impact::AllClients);
        assert_eq!(Impact::AllClients.max_failures(), None);
        assert!(Impact::NoClient.max_failures() < Impact::LeaderClients.max_failures());
    }

    #[test]
    fn gap_limits_depend_on_the_fault_and_exclude_a_hang() {
        let gaps = |moment, victim, fault| fault_case(moment, victim, fault).gap_limits();
        let same = |gap| GapLimits { writes: gap, searches: gap };
        assert_eq!(gaps(Moment::Copying, Victim::SourceAgent, ProcessFault::Stop), same(NO_OUTAGE_GAP));
        assert_eq!(gaps(Moment::Copying, Victim::SourcePostgres, ProcessFault::Kill), same(RESTART_GAP));
        assert_eq!(gaps(Moment::Switched, Victim::TargetPostgres, ProcessFault::Stop), same(RESTART_GAP));
        assert_eq!(gaps(Moment::Copying, Victim::Leader, ProcessFault::Kill), same(NO_OUTAGE_GAP));
        assert_eq!(gaps(Moment::Copying, Victim::Leader, ProcessFault::Stop), same(COORDINATOR_SWITCH_GAP));
        assert_eq!(gaps(Moment::Retired, Victim::Leader, ProcessFault::Stop), same(ELECTION_GAP));
        let locked = gaps(Moment::Locked, Victim::TargetAgent, ProcessFault::Stop);
        assert_eq!(locked, GapLimits { writes: RESTART_GAP, searches: NO_OUTAGE_GAP });
        let hang = Duration::from_secs(30);
        assert!(
            MoveCase::all(JobKind::Move)
                .into_iter()
                .map(MoveCase::gap_limits)
                .all(|gaps| gaps.writes < hang && gaps.searches < hang)
        );
    }
}
