//! Detects stalled moves. A move can wait indefinitely, for example for a forgotten transaction,
//! without any attempt failing. The count of failed attempts therefore does not reveal a stall.

use atoll_proto::api::moves::{MoveIndexProgress, MovePhase};
use atoll_proto::internal::moves::MoveProgress;
use atoll_proto::{CatalogVersion, MoveId};
use std::collections::BTreeMap;

/// A period in which a move waits and makes no progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MoveStall {
    /// The wait reason that the agent reports.
    pub wait_reason: String,
    /// The observed duration of the stall.
    pub seconds: u64,
}

/// The state of a move at one poll.
#[derive(Debug, Clone)]
pub struct MoveObservation {
    pub id: MoveId,
    pub phase: MovePhase,
    /// The catalog version at which the phase began.
    pub changed_at: CatalogVersion,
    /// The latest progress report from the source's agent.
    pub source: Option<MoveProgress>,
    /// The latest progress report from the target's agent.
    pub target: Option<MoveProgress>,
}

/// The values that are compared between polls to detect progress.
#[derive(Debug, Clone)]
struct ProgressMarker {
    changed_at: CatalogVersion,
    /// The rows copied and the indexes built on the target.
    target_counters: Option<(Option<u64>, Option<MoveIndexProgress>)>,
    /// The copy's lag. `None` if unknown, and outside the catching-up phase.
    lag_bytes: Option<u64>,
}

impl ProgressMarker {
    /// Returns true if the move has progressed since `previous`. Only a decrease in lag counts: lag
    /// grows with the source's writes, and falls only when a marker has arrived.
    fn has_advanced_since(&self, previous: &Self) -> bool {
        let lag_decreased =
            self.lag_bytes.zip(previous.lag_bytes).is_some_and(|(current, previous)| current < previous);
        self.changed_at != previous.changed_at || self.target_counters != previous.target_counters || lag_decreased
    }
}

/// Tracks the moves that were waiting at the last poll.
#[derive(Debug, Clone, Default)]
pub struct StallTracker(BTreeMap<MoveId, (ProgressMarker, MoveStall)>);

impl StallTracker {
    /// Returns the tracker's state after a poll that ran `elapsed_seconds` after the previous one.
    ///
    /// Any progress resets a move's stall time, because an agent keeps reporting an earlier failure
    /// while the retry runs, possibly for hours.
    pub fn advance(&self, elapsed_seconds: u64, observations: impl IntoIterator<Item = MoveObservation>) -> Self {
        let mut waiting = BTreeMap::new();
        for MoveObservation { id, phase, changed_at, source, target } in observations {
            let target_counters = target.as_ref().map(|report| (report.rows, report.indexes));
            // In other phases, lag fluctuates with the source's writes while the move waits for
            // something else.
            let lag_bytes =
                source.as_ref().and_then(|report| report.lag_bytes).filter(|_| phase == MovePhase::CatchingUp);
            let progress = ProgressMarker { changed_at, target_counters, lag_bytes };

            let Some(wait_reason) = source.into_iter().chain(target).find_map(|report| report.wait_reason) else {
                continue;
            };

            let earlier = self.0.get(&id).filter(|(previous, _)| !progress.has_advanced_since(previous));
            let seconds = earlier.map_or(0, |(_, earlier)| earlier.seconds + elapsed_seconds);
            waiting.insert(id, (progress, MoveStall { wait_reason, seconds }));
        }

        Self(waiting)
    }

    /// Returns the move's stall, or `None` if the move was not waiting at the last poll.
    pub fn get(&self, id: MoveId) -> Option<MoveStall> {
        self.0.get(&id).map(|(_, stall)| stall.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_time_accumulates_until_progress_resets_it() {
        let id = MoveId(1);
        let mut tracker = StallTracker::default();
        let mut observe = |version, rows, wait_reason: Option<&str>| {
            let source = Some(MoveProgress { wait_reason: wait_reason.map(str::to_owned), ..MoveProgress::empty(id) });
            let target = Some(MoveProgress { rows: Some(rows), ..MoveProgress::empty(id) });
            tracker = tracker.advance(
                10,
                [MoveObservation {
                    id,
                    phase: MovePhase::Copying,
                    changed_at: CatalogVersion(version),
                    source,
                    target,
                }],
            );
            tracker.get(id).map(|stall| stall.seconds)
        };
        assert_eq!(
            [observe(1, 0, Some("a")), observe(1, 0, Some("a")), observe(1, 0, Some("b"))],
            [0, 10, 20].map(Some)
        );
        assert_eq!(observe(1, 5, Some("b")), Some(0), "more rows were copied");
        assert_eq!(observe(2, 5, Some("b")), Some(0), "the phase changed");
        assert_eq!([observe(2, 5, None), observe(2, 5, Some("b"))], [None, Some(0)]);
    }

    #[test]
    fn falling_lag_counts_as_progress_only_while_catching_up() {
        let id = MoveId(1);
        let mut tracker = StallTracker::default();
        let mut observe = |phase, lag_bytes| {
            let source = Some(MoveProgress { lag_bytes, ..MoveProgress::empty(id) });
            let target =
                Some(MoveProgress { wait_reason: Some("the copy is lagging".to_owned()), ..MoveProgress::empty(id) });
            tracker =
                tracker.advance(10, [MoveObservation { id, phase, changed_at: CatalogVersion(1), source, target }]);
            tracker.get(id).map(|stall| stall.seconds)
        };
        let lags = [Some(800), Some(800), Some(900), Some(850), None];
        assert_eq!(lags.map(|lag| observe(MovePhase::CatchingUp, lag)), [0, 10, 20, 0, 10].map(Some));
        assert_eq!(
            lags.map(|lag| observe(MovePhase::Copying, lag)),
            [20, 30, 40, 50, 60].map(Some),
            "no rows are copied"
        );
    }
}
