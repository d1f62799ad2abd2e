//! Estimates the duration and write pause of a plan's moves, from the design targets for moves.

use atoll_proto::api::rebalance::MoveCost;

/// The minimum expected throughput of a move under load, including vector index builds.
const BYTES_PER_SECOND: f64 = 6_000_000.0;
/// The fixed cost of a move: schemas, markers and checks.
const MOVE_OVERHEAD_SECONDS: f64 = 5.0;
/// The typical write pause at cutover: about 40 ms to drain writes, plus a margin.
const TYPICAL_WRITE_PAUSE_MS: u32 = 50;
/// The default limit of the write pause.
const MAX_WRITE_PAUSE_MS: u32 = 500;

/// Estimates the cost of moving shards, each given as `(rows, bytes)`.
pub(super) fn estimate_cost(shards: impl Iterator<Item = (u64, u64)>) -> MoveCost {
    let mut cost = MoveCost {
        write_pause_ms: TYPICAL_WRITE_PAUSE_MS,
        write_pause_ms_max: MAX_WRITE_PAUSE_MS,
        ..MoveCost::default()
    };

    for (rows, bytes) in shards {
        cost.moves += 1;
        cost.rows += rows;
        cost.bytes += bytes;
    }

    let seconds = f64::from(cost.moves) * MOVE_OVERHEAD_SECONDS + cost.bytes as f64 / BYTES_PER_SECOND;
    cost.minutes = seconds / 60.0;
    cost
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_includes_copy_time_and_per_move_overhead() {
        assert_eq!(estimate_cost([].into_iter()).minutes, 0.0);
        let estimate = estimate_cost([(10, 360_000_000), (5, 0)].into_iter());
        assert_eq!((estimate.moves, estimate.rows, estimate.bytes), (2, 15, 360_000_000));
        assert!((estimate.minutes - 70.0 / 60.0).abs() < 1e-9, "{estimate:?}");
    }
}
