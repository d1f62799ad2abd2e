//! Failure detector for a group's primary.
//!
//! It combines the agent's reports, the leader's liveness probes and the standbys' connections.
//! Stronger evidence has a shorter threshold. A false positive pauses writes for about a second and
//! loses no acknowledged `quorum` write.
//!
//! The probes are the leader's own checks of the primary's server. The generation increases with
//! each attempt to choose a primary.
//!
//! [`FailoverTiming`] has the remaining thresholds, and scales the ones below.

use atoll_proto::internal::replication::FailoverTiming;

/// Threshold when the agent reports that its server is not serving. Reaching it takes at least two
/// such reports. The agent restarts a crashed server after 250 ms, but crash recovery then takes
/// more time.
const DOWN_THRESHOLD_MS: u64 = 50;
/// Threshold when the agent has not observed the server, and the host refuses connections to it.
const REFUSED_THRESHOLD_MS: u64 = 200;

/// The primary's status according to its agent's latest report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReportedStatus {
    /// The server is the primary of the current generation.
    Serving,
    /// The server is the primary of the current generation, but its disk is stalled.
    Stalled,
    /// The server is not serving as the primary of the current generation.
    Down {
        /// The time from the first such report to the latest, on the leader's clock.
        for_ms: u64,
    },
}

/// The leader's evidence about the health of a primary. The input of [`detect_failure`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrimaryEvidence {
    /// `None` until this leader has received a report from the primary's agent.
    pub reported: Option<ReportedStatus>,
    /// The time since the agent last observed the server, or since this leader started to collect
    /// reports if that is shorter. It grows while the agent is unresponsive or cannot query the
    /// server.
    pub unobserved_ms: u64,
    /// The time for which the leader's liveness probes of the server have failed. 0 if the server
    /// responds or is not being probed.
    pub probe_failing_ms: u64,
    /// The part of `probe_failing_ms` during which the host has continuously refused the
    /// connection. 0 if the latest probe was not refused.
    pub probe_refused_ms: u64,
    /// The number of reporting standbys that are not connected, according to the primary's latest
    /// report.
    pub disconnected_standbys: u32,
    /// The number of standbys that recently reported that they follow the primary.
    pub reporting_standbys: u32,
}

/// The reason to suspect that a primary has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuspicionReason {
    /// The agent reports that the server is not serving, or the agent has not observed the server
    /// and the host refuses connections to it.
    Down,
    /// The agent has not observed the server, and either the leader's probes fail or all standbys
    /// are disconnected.
    Corroborated,
    /// The agent has not observed the server for the failover timeout, or has sent no report in that
    /// time.
    Unresponsive,
    /// The agent reports a serving primary, but neither the leader nor any standby can reach it.
    Unreachable,
    /// The agent reports that the primary cannot commit, because its disk is stalled.
    Stalled,
}

/// Returns the reason to suspect the primary, or `None` if there is none.
pub fn detect_failure(evidence: &PrimaryEvidence, timing: FailoverTiming) -> Option<SuspicionReason> {
    let PrimaryEvidence {
        reported,
        unobserved_ms,
        probe_failing_ms,
        probe_refused_ms,
        disconnected_standbys,
        reporting_standbys,
    } = *evidence;
    let all_disconnected = reporting_standbys > 0 && disconnected_standbys == reporting_standbys;

    if unobserved_ms >= timing.unresponsive_threshold_ms() {
        return Some(SuspicionReason::Unresponsive);
    }

    let corroborated_ms = timing.corroborated_threshold_ms();
    if unobserved_ms >= corroborated_ms && (probe_failing_ms >= corroborated_ms || all_disconnected) {
        return Some(SuspicionReason::Corroborated);
    }

    let refused_ms = timing.scale_ms(REFUSED_THRESHOLD_MS);
    if unobserved_ms >= refused_ms && probe_refused_ms >= refused_ms {
        return Some(SuspicionReason::Down);
    }

    match reported {
        Some(ReportedStatus::Down { for_ms }) if for_ms >= timing.scale_ms(DOWN_THRESHOLD_MS) => {
            Some(SuspicionReason::Down)
        }
        // The agent has already applied the threshold.
        Some(ReportedStatus::Stalled) => Some(SuspicionReason::Stalled),
        // Failed probes alone are not enough. If a standby still reaches the primary, the fault is
        // in the leader's own network.
        Some(ReportedStatus::Serving) if probe_failing_ms >= timing.unreachable_threshold_ms() && all_disconnected => {
            Some(SuspicionReason::Unreachable)
        }
        Some(ReportedStatus::Serving | ReportedStatus::Down { .. }) | None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: PrimaryEvidence = PrimaryEvidence {
        reported: Some(ReportedStatus::Serving),
        unobserved_ms: 400,
        probe_failing_ms: 0,
        probe_refused_ms: 0,
        disconnected_standbys: 0,
        reporting_standbys: 2,
    };

    #[test]
    fn each_threshold_triggers_at_its_exact_value() {
        let down = |for_ms| PrimaryEvidence { reported: Some(ReportedStatus::Down { for_ms }), ..HEALTHY };
        let unobserved = |unobserved_ms| PrimaryEvidence { unobserved_ms, ..HEALTHY };
        let failing = |unobserved_ms, probe_failing_ms| PrimaryEvidence { unobserved_ms, probe_failing_ms, ..HEALTHY };
        let refused = |unobserved_ms, probe_refused_ms| PrimaryEvidence {
            unobserved_ms,
            probe_failing_ms: probe_refused_ms,
            probe_refused_ms,
            ..HEALTHY
        };
        let disconnected =
            |unobserved_ms, disconnected_standbys| PrimaryEvidence { unobserved_ms, disconnected_standbys, ..HEALTHY };
        for (evidence, expected) in [
            (HEALTHY, None),
            (down(49), None),
            (down(50), Some(SuspicionReason::Down)),
            (unobserved(2_999), None),
            (unobserved(3_000), Some(SuspicionReason::Unresponsive)),
            (refused(200, 199), None),
            (refused(199, 200), None),
            (refused(200, 200), Some(SuspicionReason::Down)),
            (failing(1_499, 1_499), None),
            (failing(1_500, 1_499), None),
            (failing(1_499, 1_500), None),
            (failing(1_500, 1_500), Some(SuspicionReason::Corroborated)),
            (disconnected(1_500, 1), None),
            (disconnected(1_500, 2), Some(SuspicionReason::Corroborated)),
            (disconnected(400, 2), None),
            (PrimaryEvidence { probe_failing_ms: 9_999, ..HEALTHY }, None),
            (PrimaryEvidence { probe_failing_ms: 9_999, disconnected_standbys: 1, ..HEALTHY }, None),
            (
                PrimaryEvidence { probe_failing_ms: 2_500, disconnected_standbys: 2, ..HEALTHY },
                Some(SuspicionReason::Unreachable),
            ),
            (PrimaryEvidence { probe_failing_ms: 2_499, disconnected_standbys: 2, ..HEALTHY }, None),
            (PrimaryEvidence { probe_failing_ms: 2_500, reporting_standbys: 0, ..HEALTHY }, None),
            (PrimaryEvidence { reported: None, ..HEALTHY }, None),
        ] {
            assert_eq!(detect_failure(&evidence, FailoverTiming::DEFAULT), expected, "{evidence:?}");
        }
    }

    #[test]
    fn longer_timeout_scales_the_thresholds() {
        let timing = FailoverTiming { timeout_ms: 12_000 };
        let paused = |ms| PrimaryEvidence { unobserved_ms: ms, probe_failing_ms: ms, ..HEALTHY };
        assert_eq!(detect_failure(&paused(5_999), timing), None);
        assert_eq!(detect_failure(&paused(6_000), timing), Some(SuspicionReason::Corroborated));
    }
}
