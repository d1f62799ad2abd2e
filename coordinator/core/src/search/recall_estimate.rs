//! Estimates the recall of live searches and compares it with the target. The input is a small
//! sample of searches that the coordinator repeats as exact searches.

use super::recall::RecallCounter;

/// Each new search multiplies the weight of earlier searches by this factor, so roughly the last
/// 100 searches count.
const DECAY_FACTOR: f64 = 0.99;
/// A search for more hits has the same weight as a search for this many.
const MAX_WEIGHTED_HITS: u32 = 10;
/// The effective number of searches that is required before a shortfall is reported.
const MIN_SEARCHES: f64 = 20.0;

/// An exponentially weighted moving estimate of recall, with its target.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RecallTracker {
    target_recall: f64,
    counter: RecallCounter,
    below_target: bool,
}

/// The effect of one more search on a [`RecallTracker`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecallTransition {
    Unchanged,
    /// Recall has become significantly lower than the target.
    FellBelowTarget,
    /// Recall meets the target again.
    Recovered,
}

impl RecallTracker {
    /// Creates a tracker with no searches. `target_recall` is from 0 to 1.
    pub fn new(target_recall: f64) -> Self {
        Self { target_recall, counter: RecallCounter::default(), below_target: false }
    }

    /// Records a search that found `found` of its `expected` true hits.
    ///
    /// The state has hysteresis. It falls below the target when the upper confidence bound does,
    /// and recovers only when the estimated recall itself reaches the target.
    pub fn add(&mut self, found: u32, expected: u32) -> RecallTransition {
        self.counter.decay(DECAY_FACTOR);
        // Cap the weight, so that a few searches with a large k do not outweigh all others.
        self.counter.add(MAX_WEIGHTED_HITS, found, expected);

        let was_below_target = self.below_target;
        if self.counter.searches() >= MIN_SEARCHES && self.counter.upper_bound() < self.target_recall {
            self.below_target = true;
        } else if self.counter.recall().is_some_and(|recall| recall >= self.target_recall) {
            self.below_target = false;
        }

        match (was_below_target, self.below_target) {
            (false, true) => RecallTransition::FellBelowTarget,
            (true, false) => RecallTransition::Recovered,
            (false, false) | (true, true) => RecallTransition::Unchanged,
        }
    }

    pub fn target_recall(&self) -> f64 {
        self.target_recall
    }

    /// Returns the estimated recall, or `None` before the first search with true hits.
    pub fn recall(&self) -> Option<f64> {
        self.counter.recall()
    }

    /// Returns the effective number of searches, after decay.
    pub fn searches(&self) -> f64 {
        self.counter.searches()
    }

    /// Returns true if recall fell significantly below the target and has not recovered.
    pub fn is_below_target(&self) -> bool {
        self.below_target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortfall_and_recovery_are_each_reported_once() {
        let mut estimate = RecallTracker::new(0.95);
        let mut add = |found, times: usize| (0..times).map(|_| estimate.add(found, 10)).collect::<Vec<_>>();
        assert!(
            add(8, 19).iter().all(|transition| *transition == RecallTransition::Unchanged),
            "too few searches for a conclusion"
        );
        let bad = add(8, 20);
        assert_eq!(
            bad.iter().filter(|transition| **transition == RecallTransition::FellBelowTarget).count(),
            1,
            "{bad:?}"
        );
        let good = add(10, 400);
        assert_eq!(good.iter().filter(|transition| **transition == RecallTransition::Recovered).count(), 1);
        assert!(!estimate.is_below_target() && estimate.recall() > Some(0.95));
    }

    #[test]
    fn large_searches_do_not_mask_misses_of_small_ones() {
        let mut estimate = RecallTracker::new(0.95);
        for _ in 0..20 {
            (0..19).for_each(|_| _ = estimate.add(9, 10));
            estimate.add(1_000, 1_000);
        }
        assert!(estimate.is_below_target(), "{estimate:?}");
    }

    #[test]
    fn insignificant_shortfall_is_not_reported() {
        let mut estimate = RecallTracker::new(0.95);
        for i in 0..1_000 {
            // 0.945 on average.
            let found = if i % 20 < 9 { 10 } else { 9 };
            assert_eq!(estimate.add(found, 10), RecallTransition::Unchanged, "{i}: {estimate:?}");
        }
    }
}
