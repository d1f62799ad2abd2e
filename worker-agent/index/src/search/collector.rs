//! Collects the rows whose lower bound does not exceed the `k`-th smallest upper bound.
//!
//! The bounds enclose a row's distance to the query, which quantization only estimates. Any other
//! row has `k` rows that are nearer, so it cannot be among the `k` nearest.

use crate::codes::Estimate;
use crate::storage::{RowId, Segment};
use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// A row with the distance estimate from its 4-bit code.
#[derive(Debug, Clone, Copy)]
pub(super) struct Hit<'a> {
    /// The number of the `Search::scan` call that found the row, from 0.
    pub(super) scan: usize,
    pub(super) location: Location<'a>,
    pub(super) estimate: Estimate,
    /// The number of inverted lists that were probed to find the row. 0 if a scan found it.
    pub(super) probe: usize,
}

/// The place of a row in an index.
#[derive(Debug, Clone, Copy)]
pub(super) enum Location<'a> {
    Segment(&'a Segment, usize),
    Buffer(&'a RowId),
}

#[derive(Debug)]
pub(super) struct Collector<'a> {
    k: usize,
    /// The maximum number of hits to return. `hits` grows to twice this size before it is pruned.
    max_hits: usize,
    hits: Vec<Hit<'a>>,
    /// The `k` smallest upper bounds, with the largest on top.
    upper_bounds: BinaryHeap<Distance>,
    /// No dropped row has a smaller lower bound. The value only decreases.
    threshold: f64,
}

impl<'a> Collector<'a> {
    pub(super) fn new(k: usize, max_hits: usize) -> Self {
        let k = k.max(1);
        Self {
            k,
            max_hits: max_hits.max(k),
            hits: Vec::new(),
            upper_bounds: BinaryHeap::new(),
            threshold: f64::INFINITY,
        }
    }

    pub(super) fn k(&self) -> usize {
        self.k
    }

    /// Returns the pruning threshold. A row whose lower bound exceeds it is skipped.
    #[inline(always)]
    pub(super) fn threshold(&self) -> f64 {
        self.threshold
    }

    #[inline(always)]
    pub(super) fn offer(&mut self, hit: Hit<'a>) {
        if hit.estimate.lower() <= self.threshold {
            self.add(hit);
        }
    }

    /// Returns [`Hit::probe`] for the `k` nearest hits in order, or `None` if there are fewer.
    pub(super) fn probes_of_best(&mut self) -> Option<Vec<usize>> {
        self.sort();

        Some(self.hits.get(..self.k)?.iter().map(|hit| hit.probe).collect())
    }

    /// Returns the hits by ascending estimate, and the final threshold.
    pub(super) fn finish(mut self) -> (Vec<Hit<'a>>, f64) {
        self.sort();

        (self.hits, self.threshold)
    }

    fn sort(&mut self) {
        self.prune();
        self.hits.sort_by_key(|hit| Distance(hit.estimate.distance));
    }

    fn add(&mut self, hit: Hit<'a>) {
        self.hits.push(hit);
        self.upper_bounds.push(Distance(hit.estimate.upper()));
        if self.upper_bounds.len() > self.k {
            self.upper_bounds.pop();
        }

        if let Some(Distance(largest)) = self.upper_bounds.peek().filter(|_| self.upper_bounds.len() == self.k) {
            self.threshold = self.threshold.min(*largest);
        }

        if self.hits.len() / 2 >= self.max_hits {
            self.prune();
        }
    }

    /// Drops the hits beyond the threshold, and then those with the largest lower bounds.
    fn prune(&mut self) {
        self.hits.retain(|hit| hit.estimate.lower() <= self.threshold);

        if self.hits.len() > self.max_hits {
            let (_, first_dropped, _) =
                self.hits.select_nth_unstable_by_key(self.max_hits, |hit| Distance(hit.estimate.lower()));
            debug_assert!(first_dropped.estimate.lower() <= self.threshold, "the threshold only decreases");
            self.threshold = first_dropped.estimate.lower();
            self.hits.truncate(self.max_hits);
        }
    }
}

/// A totally ordered `f64`.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Distance(f64);

impl Eq for Distance {}

impl Ord for Distance {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Distance {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
