//! Estimates the remaining time of a shard move's current phase by extrapolating its average rate.

use atoll_proto::MoveId;
use atoll_proto::api::moves::{MoveInfo, MovePhase};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Minimum time for which a phase is observed before an estimate is shown. An earlier estimate
/// would be too noisy.
const MIN_OBSERVATION_WINDOW: Duration = Duration::from_secs(2);

/// Tracks a baseline for each move.
#[derive(Debug, Default)]
pub(crate) struct EtaEstimator(HashMap<MoveId, Baseline>);

/// The start of the observation of a move's phase.
#[derive(Debug, Clone, Copy)]
struct Baseline {
    phase: MovePhase,
    observed_at: Instant,
    /// The work that was done by then, in rows or percent.
    done: u64,
}

impl EtaEstimator {
    /// Returns a suffix such as `, about 20 seconds left`, or an empty string if there is no
    /// estimate.
    pub(crate) fn format_suffix(&mut self, info: &MoveInfo, now: Instant) -> String {
        match self.estimate(info, now) {
            Some(remaining) => format!(", about {} left", indicatif::HumanDuration(remaining)),
            None => String::new(),
        }
    }

    /// Returns `None` outside the copying and indexing phases, and until enough progress was seen.
    fn estimate(&mut self, info: &MoveInfo, now: Instant) -> Option<Duration> {
        let (done, total) = match (info.phase, &info.indexes) {
            (MovePhase::Copying, _) => (info.rows_done, info.rows_total),
            (MovePhase::Indexing, Some(indexes)) => (u64::from(indexes.percent), 100),
            (_, _) => return None,
        };

        let current = Baseline { phase: info.phase, observed_at: now, done };
        let baseline = self.0.entry(info.id).or_insert(current);
        // Restart the observation on a new phase, and until progress begins, so that waiting and
        // setup time do not lower the rate.
        if baseline.phase != info.phase || baseline.done == done {
            *baseline = current;
        }

        let elapsed = now.saturating_duration_since(baseline.observed_at);
        let progress = done.saturating_sub(baseline.done);
        if elapsed < MIN_OBSERVATION_WINDOW || progress == 0 {
            return None;
        }

        Some(elapsed.mul_f64(total.saturating_sub(done) as f64 / progress as f64))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn move_info(phase: &str, rows: u64, percent: u8) -> MoveInfo {
        let indexes = (phase == "indexing").then(|| json!({"done": 1, "total": 3, "percent": percent}));
        serde_json::from_value(
            json!({"id": 12, "shard": 7, "from": "g1", "to": "g3", "phase": phase, "rows_done": rows,
            "rows_total": 1_000, "bytes_done": 0, "bytes_total": 0, "indexes": indexes, "lag_bytes": null,
            "write_pause_ms": null, "attempts": 0, "error": null, "kind": "move", "sources": [], "targets": []}),
        )
        .unwrap()
    }

    #[test]
    fn each_phase_is_estimated_separately() {
        let start = Instant::now();
        let mut eta = EtaEstimator::default();
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(eta.format_suffix(&move_info("copying", 100, 0), start), "");
        assert_eq!(eta.format_suffix(&move_info("copying", 300, 0), after(1)), "", "too soon");
        assert_eq!(eta.format_suffix(&move_info("copying", 400, 0), after(10)), ", about 20 seconds left");
        assert_eq!(eta.format_suffix(&move_info("indexing", 1_000, 0), after(11)), "", "the phase changed");
        assert_eq!(eta.format_suffix(&move_info("indexing", 1_000, 0), after(20)), "", "no progress yet");
        assert_eq!(eta.format_suffix(&move_info("indexing", 1_000, 25), after(51)), ", about 2 minutes left");
        assert_eq!(eta.format_suffix(&move_info("catching-up", 1_000, 0), after(60)), "");
    }
}
