//! Decides how many lists a search probes.
//!
//! Lists give no error bound, so the number comes from measurements. An *observation* probes all lists
//! for one query, and records how early each of its true neighbours was found. Stored rows serve as
//! queries when the lists are written, and real queries afterwards.
//!
//! A query needs `effort * exp(-LEAD_WEIGHT * lead)` probes, and the effort is a quantile of the observations.
//!
//! A query is *unfamiliar* if it fits the centroids worse than nearly all stored rows. Those say too little
//! about it, so it uses the lists only after enough unfamiliar queries have been observed.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// Every search probes this many lists, which is enough to notice neighbours that are spread widely.
const MIN_PROBES: usize = 8;
/// The effort is measured for these two numbers of neighbours, and interpolated between them.
const SHALLOW_NEIGHBOURS: usize = 10;
pub(crate) const DEEP_NEIGHBOURS: usize = 100;
/// On a million text embeddings, this weight saves over a quarter of the probes at equal recall. A larger one
/// saves little more, and makes the slowest searches slower.
const LEAD_WEIGHT: f32 = 0.3;
/// A longer lead saves no further probes.
const MAX_LEAD: f32 = 12.0;
/// By each measure of [`Fit`], this share of the stored rows counts as unfamiliar.
const UNFAMILIAR_SHARE: f32 = 0.005;
const MIN_UNFAMILIAR_OBSERVATIONS: usize = 64;
/// The number of the latest real queries that count, of each kind.
const MAX_QUERY_OBSERVATIONS: usize = 256;
/// Real queries raise the effort only if their misses exceed the target's by this many standard
/// deviations. One query's misses are correlated, so this is less strict than it seems.
const SIGNIFICANCE: f32 = 2.5;

/// Describes how well a query fits the centroids. The neighbours of one that fits poorly are spread over
/// more lists.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Fit {
    /// The lead of the nearest centroid over the mean of all, in standard deviations.
    pub(crate) lead: f32,
    /// The distance of the nearest centroid. An inner product is divided by the query's norm.
    pub(crate) distance: f32,
}

/// The measurement of one query.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Observation {
    pub(crate) fit: Fit,
    /// For each neighbour, nearest first, the number of probes that found it.
    pub(crate) probes: Vec<u16>,
}

/// The observations of one set of centroids.
#[derive(Debug)]
pub(crate) struct Calibration {
    rows: Sample,
    /// Real queries can only raise the effort above that of the rows, so no tenant can lower it for another.
    familiar: Sample,
    unfamiliar: Sample,
    /// `None` if no row was observed. Every query is then unfamiliar.
    fits: Option<RowFits>,
}

/// Gives the probes that reach one recall for one query.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProbeRule {
    shallow_probes: f32,
    deep_probes: f32,
}

/// The fits of the stored rows.
#[derive(Debug, Clone, Copy)]
struct RowFits {
    median: Fit,
    worst_familiar: Fit,
}

#[derive(Debug, Default)]
struct Sample {
    /// Oldest first.
    observations: VecDeque<Observation>,
    shallow: Efforts,
    deep: Efforts,
}

/// The efforts that would have found the observed neighbours.
#[derive(Debug, Default)]
struct Efforts {
    neighbours: usize,
    /// In descending order, without the neighbours that every search finds.
    needed: Vec<f32>,
}

impl Calibration {
    /// Starts with the observations of stored rows.
    pub(super) fn new(observations: Vec<Observation>) -> Self {
        Self {
            fits: RowFits::new(&observations),
            rows: Sample::new(observations.into()),
            familiar: Sample::default(),
            unfamiliar: Sample::default(),
        }
    }

    /// Returns the observations of stored rows, oldest first.
    pub(crate) fn row_observations(&self) -> Vec<Observation> {
        self.rows.observations.iter().cloned().collect()
    }

    /// Replaces all observations with those of stored rows.
    pub(crate) fn set_rows(&mut self, observations: Vec<Observation>) {
        *self = Self::new(observations);
    }

    /// Takes over the real queries from the previous lists with the same centroids.
    pub(crate) fn inherit_queries(&mut self, previous: &Self) {
        self.familiar = Sample::new(previous.familiar.observations.clone());
        self.unfamiliar = Sample::new(previous.unfamiliar.observations.clone());
    }

    /// Adds the observation of a real query.
    pub(crate) fn add_query(&mut self, observation: Observation) {
        let sample = if self.is_familiar(observation.fit) { &mut self.familiar } else { &mut self.unfamiliar };

        let mut observations = std::mem::take(&mut sample.observations);
        if observations.len() == MAX_QUERY_OBSERVATIONS {
            observations.pop_front();
        }
        observations.push_back(observation);
        debug_assert!(observations.len() <= MAX_QUERY_OBSERVATIONS, "only the latest queries are retained");

        *sample = Sample::new(observations);
    }

    /// Returns [`Self::rule`] for a query that fits like a typical stored row.
    pub(crate) fn typical_rule(&self, recall: f32) -> Option<ProbeRule> {
        self.rule(recall, self.fits?.median)
    }

    /// Returns the rule that finds the share `recall` of a query's neighbours, or `None` if too few such
    /// queries have been observed.
    pub(crate) fn rule(&self, recall: f32, fit: Fit) -> Option<ProbeRule> {
        let is_familiar = self.is_familiar(fit);
        if !is_familiar && self.unfamiliar.observations.len() < MIN_UNFAMILIAR_OBSERVATIONS {
            return None;
        }

        let queries = if is_familiar { &self.familiar } else { &self.unfamiliar };
        let tolerance = if is_familiar { SIGNIFICANCE } else { 0.0 };

        let probes = |rows: &Efforts, queries: &Efforts| {
            let effort = rows.for_recall(recall, 0.0).max(queries.for_recall(recall, tolerance));
            (effort * fit.discount()).max(MIN_PROBES as f32)
        };

        let shallow_probes = probes(&self.rows.shallow, &queries.shallow);
        let deep_probes = probes(&self.rows.deep, &queries.deep).max(shallow_probes);
        Some(ProbeRule { shallow_probes, deep_probes })
    }

    fn is_familiar(&self, fit: Fit) -> bool {
        let Some(RowFits { worst_familiar, .. }) = self.fits else { return false };

        fit.lead >= worst_familiar.lead && fit.distance <= worst_familiar.distance
    }
}

impl ProbeRule {
    /// Returns the probes if the hits are among the query's `depth` nearest rows.
    pub(crate) fn probes(&self, depth: f32) -> f32 {
        let depth = depth.max(SHALLOW_NEIGHBOURS as f32);
        if depth >= DEEP_NEIGHBOURS as f32 {
            return self.deep_probes * depth / DEEP_NEIGHBOURS as f32;
        }

        let exponent = (depth / SHALLOW_NEIGHBOURS as f32).log((DEEP_NEIGHBOURS / SHALLOW_NEIGHBOURS) as f32);
        self.shallow_probes * (self.deep_probes / self.shallow_probes).powf(exponent)
    }
}

impl Fit {
    /// Returns the probes per unit of effort.
    fn discount(self) -> f32 {
        (-LEAD_WEIGHT * self.lead.min(MAX_LEAD)).exp()
    }
}

impl RowFits {
    fn new(observations: &[Observation]) -> Option<Self> {
        let mut leads: Vec<f32> = observations.iter().map(|observation| observation.fit.lead).collect();
        let mut distances: Vec<f32> = observations.iter().map(|observation| observation.fit.distance).collect();
        leads.sort_unstable_by(f32::total_cmp);
        distances.sort_unstable_by(|a, b| b.total_cmp(a));

        let from_worst = |share: f32| {
            let position = (observations.len() as f32 * share) as usize;
            Some(Fit { lead: *leads.get(position)?, distance: *distances.get(position)? })
        };
        Some(Self { median: from_worst(0.5)?, worst_familiar: from_worst(UNFAMILIAR_SHARE)? })
    }
}

impl Sample {
    fn new(observations: VecDeque<Observation>) -> Self {
        let shallow = Efforts::new(&observations, SHALLOW_NEIGHBOURS);
        let deep = Efforts::new(&observations, DEEP_NEIGHBOURS);

        Self { observations, shallow, deep }
    }
}

impl Efforts {
    /// Collects the efforts for the `depth` nearest neighbours of each observation.
    fn new(observations: &VecDeque<Observation>, depth: usize) -> Self {
        let mut efforts = Self::default();
        for Observation { fit, probes } in observations {
            let probes = &probes[..depth.min(probes.len())];
            let late = probes.iter().filter(|probes| usize::from(**probes) > MIN_PROBES);

            efforts.neighbours += probes.len();
            efforts.needed.extend(late.map(|probes| f32::from(*probes) / fit.discount()));
        }

        efforts.needed.sort_unstable_by(|a, b| b.total_cmp(a));
        efforts
    }

    /// Returns the least effort whose misses exceed those of `recall` by at most `tolerance` standard deviations.
    fn for_recall(&self, recall: f32, tolerance: f32) -> f32 {
        let expected_misses = self.neighbours as f32 * (1.0 - recall).max(0.0);
        let allowed_misses = expected_misses + tolerance * expected_misses.sqrt();

        self.needed.get(allowed_misses as usize).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const FIT: Fit = Fit { lead: 6.0, distance: 0.5 };

    /// Returns an observation whose 10th neighbour needs `late` probes, and whose 100th needs 4 times as many.
    fn observation(late: u16) -> Observation {
        let mut probes = vec![1; DEEP_NEIGHBOURS];
        probes[9] = late;
        probes[90..].fill(4 * late);

        Observation { fit: FIT, probes }
    }

    fn calibration() -> Calibration {
        Calibration::new((1..=100).map(observation).collect())
    }

    fn probes(calibration: &Calibration, recall: f32, depth: f32) -> u32 {
        calibration.rule(recall, FIT).unwrap().probes(depth).round() as u32
    }

    #[test]
    fn probes_are_a_quantile_of_the_observations() {
        assert_eq!([0.9999, 0.9895, 0.9495, 0.5].map(|recall| probes(&calibration(), recall, 10.0)), [100, 90, 50, 8]);
    }

    #[test]
    fn probes_grow_with_the_depth() {
        let by_depth = [1.0, 10.0, 31.62, 100.0, 300.0].map(|depth| probes(&calibration(), 0.9999, depth));

        assert_eq!(by_depth, [100, 100, 200, 400, 1_200]);
    }

    #[test]
    fn longer_lead_needs_fewer_probes() {
        let probes = |lead: f32| calibration().rule(0.99, Fit { lead, ..FIT }).unwrap().probes(10.0);

        assert!(probes(FIT.lead + 3.0) < probes(FIT.lead) / 2.0);
    }

    #[test]
    fn unfamiliar_queries_get_their_own_rule_after_enough_observations() {
        assert!(Calibration::new(Vec::new()).rule(0.99, FIT).is_none());

        for fit in [Fit { lead: 5.9, ..FIT }, Fit { distance: 0.6, ..FIT }] {
            let mut calibration = calibration();
            for _ in 0..MIN_UNFAMILIAR_OBSERVATIONS {
                assert!(calibration.rule(0.99, fit).is_none());
                calibration.add_query(Observation { fit, ..observation(500) });
            }

            assert_eq!(calibration.rule(0.99, fit).unwrap().probes(10.0).round(), 500.0);
            assert_eq!(probes(&calibration, 0.9895, 10.0), 90);
        }
    }

    #[test]
    fn only_significantly_harder_queries_change_the_probes_until_they_age_out() {
        let mut calibration = calibration();
        let mut add = |count: usize, late: u16| {
            (0..count).for_each(|_| calibration.add_query(observation(late)));
            probes(&calibration, 0.9895, 10.0)
        };

        assert_eq!(add(MAX_QUERY_OBSERVATIONS, 1), 90);
        assert_eq!(add(30, 500), 90);
        assert_eq!(add(30, 500), 500);
        assert_eq!(add(MAX_QUERY_OBSERVATIONS, 1), 90);
    }
}
