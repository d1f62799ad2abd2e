//! The validated parameters of the rebalance planner.

use atoll_proto::api::rebalance::BalanceBy;
use atoll_proto::types::limits;

/// The measure of load, and the tolerated deviation from the mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BalancePolicy {
    by: BalanceBy,
    /// In thousandths, so that decisions use integer arithmetic and match on every machine.
    threshold_permille: u16,
}

impl BalancePolicy {
    /// Creates a policy with `threshold` rounded to thousandths. Returns `None` if it is outside
    /// [`limits::REBALANCE_THRESHOLD_RANGE`].
    pub fn new(by: BalanceBy, threshold: f64) -> Option<Self> {
        let allowed = limits::REBALANCE_THRESHOLD_RANGE.contains(&threshold);
        allowed.then(|| Self { by, threshold_permille: (threshold * 1000.0).round() as u16 })
    }

    /// Returns the measure of load.
    pub fn by(self) -> BalanceBy {
        self.by
    }

    /// Returns this policy with the shard count as the measure of load.
    pub(super) fn by_count(self) -> Self {
        Self { by: BalanceBy::Count, ..self }
    }

    /// Returns the tolerated deviation as a fraction of the mean.
    pub fn threshold(self) -> f64 {
        f64::from(self.threshold_permille) / 1000.0
    }

    /// Returns the threshold in thousandths.
    pub(super) fn threshold_permille(self) -> u128 {
        u128::from(self.threshold_permille)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_threshold_is_rejected() {
        for (threshold, is_valid) in [(0.01, true), (0.2, true), (1.0, true), (0.009, false), (1.001, false)] {
            assert_eq!(
                BalancePolicy::new(BalanceBy::Rows, threshold).map(BalancePolicy::threshold),
                is_valid.then_some(threshold)
            );
        }
        assert_eq!(BalancePolicy::new(BalanceBy::Rows, f64::NAN), None);
    }
}
