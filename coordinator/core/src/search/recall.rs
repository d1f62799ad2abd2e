//! Recall arithmetic: compares a search's hits with the exact result, aggregates recall over many
//! searches, and computes a confidence bound.

use std::cmp::Ordering;

/// The z-score for a one-sided 90 % confidence bound.
const Z_SCORE: f64 = 1.28;
/// Misses within one search are correlated, so this many hits count as one independent trial.
const HITS_PER_TRIAL: f64 = 2.0;

/// Weighted counts from searches whose hits were compared with the exact result.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct RecallCounter {
    searches: f64,
    found: f64,
    expected: f64,
}

impl RecallCounter {
    /// Records a search that found `found` of its `expected` true hits. A search with more than
    /// `max_hits` true hits is scaled down to that weight.
    pub fn add(&mut self, max_hits: u32, found: u32, expected: u32) {
        let weight = if expected > max_hits { f64::from(max_hits) / f64::from(expected) } else { 1.0 };

        self.searches += 1.0;
        self.found += weight * f64::from(found.min(expected));
        self.expected += weight * f64::from(expected);
    }

    /// Multiplies the weight of all recorded searches by `factor`, from 0 to 1.
    pub fn decay(&mut self, factor: f64) {
        let Self { searches, found, expected } = self;
        for sum in [searches, found, expected] {
            *sum *= factor;
        }
    }

    /// Returns the effective number of searches, after decay.
    pub fn searches(&self) -> f64 {
        self.searches
    }

    /// Returns the fraction of true hits that were found, or `None` if there were no true hits.
    pub fn recall(&self) -> Option<f64> {
        (self.expected > 0.0).then(|| self.found / self.expected)
    }

    /// Returns the upper end of the recall's Wilson score interval, or 1 if there were no true
    /// hits.
    pub fn upper_bound(&self) -> f64 {
        let Some(recall) = self.recall() else { return 1.0 };

        let trials = self.expected / HITS_PER_TRIAL;
        let z_squared = Z_SCORE * Z_SCORE;
        let center = recall + z_squared / (2.0 * trials);
        let spread = (recall * (1.0 - recall) / trials + z_squared / (4.0 * trials * trials)).sqrt();

        ((center + Z_SCORE * spread) / (1.0 + z_squared / trials)).clamp(0.0, 1.0)
    }
}

/// The distances of a search's hits, nearest first. Recall compares distances instead of keys, so
/// that entries at equal distance are interchangeable.
#[derive(Debug, Clone, PartialEq)]
pub struct HitDistances(Vec<f64>);

impl HitDistances {
    pub fn new(nearest_first: impl Iterator<Item = f64>) -> Self {
        Self(nearest_first.collect())
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns how many hits of the exact result `truth` this search found.
    pub fn count_found(&self, truth: &Self) -> u32 {
        let Some(farthest) = truth.0.last() else { return 0 };

        let count = |hits: &Self, order| {
            hits.0.iter().filter(|distance| (*distance).partial_cmp(farthest) == Some(order)).count()
        };

        // An extra hit that ties with the last true hit does not make up for a missed nearer hit.
        let tied = count(self, Ordering::Equal).min(count(truth, Ordering::Equal));
        (count(self, Ordering::Less) + tied).min(truth.count()) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn tied_entries_are_interchangeable() {
        let count_found =
            |found: &[f64], truth: &[f64]| HitDistances(found.to_vec()).count_found(&HitDistances(truth.to_vec()));
        assert_eq!(count_found(&[0.1, 0.2, 0.2], &[0.1, 0.2, 0.2]), 3);
        assert_eq!(count_found(&[0.1, 0.3, 0.4], &[0.1, 0.2, 0.3]), 2);
        assert_eq!(count_found(&[0.2, 0.3, 0.3], &[0.1, 0.2, 0.3]), 2, "the nearest was missed");
        assert_eq!(count_found(&[], &[0.1]), 0);
        assert_eq!(count_found(&[0.1], &[]), 0, "the entry was deleted before the exact search");
    }

    proptest! {
        #[test]
        fn upper_bound_approaches_recall(found in 0_u32..=10, searches in 1_u32..200) {
            let counter_after = |searches: u32| {
                let mut counter = RecallCounter::default();
                (0..searches).for_each(|_| counter.add(10, found, 10));
                counter
            };
            let few = counter_after(searches);
            let many = counter_after(searches * 4);
            prop_assert!(
                f64::from(found) / 10.0 <= many.upper_bound() + 1e-9 && many.upper_bound() <= few.upper_bound() + 1e-9
            );
        }
    }

    #[test]
    fn decay_preserves_recall_and_widens_bound() {
        let mut counter = RecallCounter::default();
        assert_eq!((counter.recall(), counter.upper_bound()), (None, 1.0));
        (0..100).for_each(|_| counter.add(10, 9, 10));
        let recall = counter.recall();
        let upper_bound = counter.upper_bound();
        counter.decay(0.5);
        assert_eq!((counter.recall(), counter.searches()), (recall, 50.0));
        assert!(counter.upper_bound() > upper_bound);
    }
}
