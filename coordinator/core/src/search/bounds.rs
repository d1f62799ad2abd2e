//! Uses the candidates' error bounds to decide what to fetch, and whether a result is complete.
//!
//! Each part of a search (a batch of shards) yields a *bound*: no row that the part did not return
//! is nearer. The quantized index's bounds are probabilistic, and HNSW scans have none. A result is
//! complete when its last hit is nearer than the bound of every part. Otherwise the part is
//! repeated with more neighbours, and finally as an exact scan.

use super::distance::score;
use super::merge::{MergeCandidate, MergeLimits, MergeResult};
use super::plan::{CANDIDATE_COST, MAX_NEIGHBOURS};
use atoll_proto::internal::index::{Candidate, CandidateResponse};

/// The maximum number of rounds with an agent's index. An exact scan follows the last round.
const MAX_INDEX_ROUNDS: u32 = 3;
/// The margin for rounding in PostgreSQL's 32-bit distances: relative, but absolute below 1.
const SQL_DISTANCE_ERROR: f64 = 1e-4;

/// Returns the `neighbours`-th smallest upper bound. A row whose lower bound exceeds it is not among
/// the nearest `neighbours` rows. The result is infinite if there are fewer candidates.
pub fn fetch_threshold<'a>(responses: impl Iterator<Item = &'a CandidateResponse>, neighbours: u32) -> f64 {
    let mut upper_bounds: Vec<f64> =
        responses.flat_map(|response| &response.candidates).map(|candidate| candidate.upper_bound).collect();

    match (neighbours as usize).checked_sub(1).filter(|last| *last < upper_bounds.len()) {
        Some(last) => *upper_bounds.select_nth_unstable_by(last, f64::total_cmp).1,
        None => f64::INFINITY,
    }
}

/// Drops the candidates beyond `threshold`, and lowers the response's bound to match.
pub fn prune(response: &mut CandidateResponse, threshold: f64) {
    let CandidateResponse { candidates, omitted_bound, .. } = response;
    candidates.retain(|candidate| {
        if candidate.lower_bound > threshold {
            *omitted_bound = omitted_bound.min(candidate.lower_bound);
        }
        candidate.lower_bound <= threshold
    });
}

/// Returns the maximum number of candidates that an agent may return. Clustered or duplicate
/// vectors can reach this limit.
pub fn max_candidates(neighbours: u32) -> u32 {
    neighbours.saturating_mul(4).max(512)
}

/// Returns the SQL distance up to which tail rows (recent writes that the index does not have yet)
/// are fetched. The margin covers rounding, so that all rows within `bound` are included.
pub fn tail_cutoff(bound: f64) -> f64 {
    bound + SQL_DISTANCE_ERROR * bound.abs().max(1.0)
}

/// Lowers an agent's bound if the fetched rows contradict their own bounds. `violations` has each
/// candidate's lower bound minus its exact distance.
///
/// Similar vectors have similar errors. If most candidates are nearer than their bounds allow, then the
/// omitted rows are probably too.
pub fn corrected_bound(bound: f64, mut violations: Vec<f64>) -> f64 {
    violations.sort_unstable_by(f64::total_cmp);
    let median = violations.get(violations.len().saturating_sub(1) / 2).copied().unwrap_or_default();

    bound - 2.0 * median.max(0.0)
}

/// Returns true if no row at or beyond `bound` could change the hits.
pub fn is_complete(merged: &MergeResult<impl MergeCandidate>, limits: MergeLimits, bound: f64) -> bool {
    if bound == f64::INFINITY {
        return true;
    }

    // A row at the same distance as the last hit could precede it by its key.
    let bound = bound - bound.abs() * 1e-9 - 1e-15;
    match merged.hits.get(limits.k.saturating_sub(1)) {
        Some(last) => last.distance() < bound,
        // A result with fewer than `k` hits reports `min_score` as the cause, so the merge must
        // have encountered a row below that score.
        None => {
            merged.cut_by_score && limits.min_score.is_some_and(|min_score| score(limits.metric, bound) < min_score)
        }
    }
}

/// Returns true if there are `k` hits and the last one does not follow `candidate`, whose distance
/// must be exact. Keyword scores tie often, and a distance bound cannot order tied rows.
pub fn ends_at_or_before(
    merged: &MergeResult<impl MergeCandidate>,
    limits: MergeLimits,
    candidate: &Candidate,
) -> bool {
    let Some(last) = merged.hits.get(limits.k.saturating_sub(1)) else { return false };

    let boundary = (candidate.lower_bound, candidate.namespace.as_str(), candidate.key.as_str());
    (last.distance(), last.namespace(), last.key()) <= boundary
}

/// A round with the agent's index that did not prove its result complete.
#[derive(Debug, Clone, Copy)]
pub struct IncompleteRound {
    /// The round's number, starting at 1.
    pub number: u32,
    /// The number of neighbours that the round requested.
    pub neighbours: u32,
    /// The fraction of the `k` hits that the round proved final, from 0 to 1.
    pub proven_share: f64,
    /// The estimated cost of scanning the incomplete shards exactly. `None` if unknown.
    pub exact_cost_us: Option<f64>,
}

/// Returns the neighbours to request in the next round, or `None` if an exact scan should follow.
pub fn widen(round: IncompleteRound) -> Option<u32> {
    debug_assert!((0.0..=1.0).contains(&round.proven_share), "a round proves at most `k` hits");

    let factor = (2.0 / round.proven_share).clamp(4.0, 32.0);
    let neighbours = ((f64::from(round.neighbours) * factor) as u32).min(MAX_NEIGHBOURS);
    let is_cheaper = round.exact_cost_us.is_none_or(|exact| f64::from(neighbours) * CANDIDATE_COST < exact);

    let can_widen = round.number < MAX_INDEX_ROUNDS && neighbours > round.neighbours;
    (can_widen && is_cheaper).then_some(neighbours)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::search::merge::merge;
    use atoll_proto::Metric;
    use atoll_proto::internal::index::Epoch;
    use proptest::prelude::*;

    #[derive(Debug, Clone, PartialEq)]
    struct Row {
        distance: f64,
        error: f64,
        is_deleted: bool,
        namespace: String,
        key: String,
    }

    impl MergeCandidate for &Row {
        fn distance(&self) -> f64 {
            self.distance
        }
        fn namespace(&self) -> &str {
            &self.namespace
        }
        fn key(&self) -> &str {
            &self.key
        }
    }

    fn rows() -> impl Strategy<Value = Vec<Row>> {
        prop::collection::vec((0_u8..40, 1_u8..5, prop::bool::weighted(0.2), "[a-d]"), 0..60).prop_map(|rows| {
            let row = |(key, (distance, error, is_deleted, namespace)): (usize, (u8, u8, bool, String))| Row {
                distance: f64::from(distance) / 10.0,
                error: f64::from(error) / 20.0,
                is_deleted,
                namespace,
                key: key.to_string(),
            };
            rows.into_iter().enumerate().map(row).collect()
        })
    }

    fn response(rows: &[Row]) -> CandidateResponse {
        let candidate = |row: &Row| Candidate {
            table: 0,
            namespace: row.namespace.clone(),
            key: row.key.clone(),
            lower_bound: row.distance - row.error,
            upper_bound: row.distance + row.error,
        };
        let candidates = rows.iter().map(candidate).collect();
        CandidateResponse { epoch: Epoch(1), tables: Vec::new(), candidates, omitted_bound: f64::INFINITY }
    }

    proptest! {
        #[test]
        fn complete_result_equals_full_scan(
            rows in rows(), k in 1_usize..12, per_group in prop::option::of(1_usize..4),
            min_score in prop::option::of(0.2_f64..1.0),
        ) {
            let limits = MergeLimits { k, metric: Metric::L2, min_score, per_group };
            let (first, second) = rows.split_at(rows.len() / 3);
            let mut responses = [response(first), response(second)];
            let threshold = fetch_threshold(responses.iter(), k as u32 + 1);
            responses.iter_mut().for_each(|response| prune(response, threshold));

            let live = || rows.iter().filter(|row| !row.is_deleted);
            let is_fetched = |row: &&Row| responses.iter().flat_map(|one| &one.candidates).any(|one| one.key == row.key);
            let merged = merge(live().filter(is_fetched).collect(), limits);
            let truth = merge(live().collect(), limits);
            let complete = responses.iter().all(|response| is_complete(&merged, limits, response.omitted_bound));
            if complete {
                prop_assert_eq!(merged, truth);
            } else {
                let has_cause = rows.iter().any(|row| row.is_deleted) || per_group.is_some();
                prop_assert!(has_cause, "without deletes or a per-group limit, one round must suffice");
            }
        }
    }

    #[test]
    fn bound_is_lowered_only_if_most_candidates_contradict_theirs() {
        assert_eq!(corrected_bound(5.0, vec![]), 5.0);
        assert_eq!(corrected_bound(5.0, vec![-0.1, 3.0]), 5.0);
        assert_eq!(corrected_bound(5.0, vec![1.0, -0.1, 3.0]), 3.0);
    }

    #[test]
    fn rounds_widen_by_the_shortfall_until_an_exact_scan_is_cheaper() {
        let round = IncompleteRound { number: 1, neighbours: 11, proven_share: 0.9, exact_cost_us: Some(1e5) };
        assert_eq!(widen(round), Some(44));
        assert_eq!(widen(IncompleteRound { proven_share: 0.0, ..round }), Some(352));
        assert_eq!(widen(IncompleteRound { exact_cost_us: Some(100.0), ..round }), None);
        assert_eq!(widen(IncompleteRound { number: 3, ..round }), None);
        assert_eq!(widen(IncompleteRound { neighbours: MAX_NEIGHBOURS, ..round }), None);
    }
}
