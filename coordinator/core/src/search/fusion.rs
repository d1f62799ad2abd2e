//! Scores the hits of a hybrid search. A hit's score is the sum of its contributions from the vector
//! ranking and the keyword ranking.

use atoll_proto::api::text::FusionMethod;

/// Each ranking supplies at least this many hits. The depth does not depend on `k` up to this
/// size, so that consecutive pages fuse the same rankings.
pub const MIN_RANKING_DEPTH: usize = 100;
/// The constant from Cormack, Clarke and Büttcher, "Reciprocal Rank Fusion outperforms Condorcet and
/// individual Rank Learning Methods", 2009.
const RRF_RANK_OFFSET: f64 = 60.0;

/// Returns the contribution of each hit of one ranking. `scores` are in descending order.
pub fn contributions(method: FusionMethod, weight: f64, scores: &[f64]) -> Vec<f64> {
    let (Some(best), Some(worst)) = (scores.first(), scores.last()) else { return Vec::new() };
    let contribution = |(position, score): (usize, &f64)| match method {
        FusionMethod::Rrf => weight / (RRF_RANK_OFFSET + (position + 1) as f64),
        FusionMethod::Score if best == worst => weight,
        FusionMethod::Score => weight * ((score - worst) / (best - worst)),
    };
    scores.iter().enumerate().map(contribution).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reciprocal_ranks_start_at_one() {
        assert_eq!(contributions(FusionMethod::Rrf, 0.5, &[9.0, 1.0]), [0.5 / 61.0, 0.5 / 62.0]);
    }

    #[test]
    fn scaled_scores_span_zero_to_the_weight() {
        assert_eq!(contributions(FusionMethod::Score, 0.25, &[3.0, 1.0, -1.0]), [0.25, 0.125, 0.0]);
        assert_eq!(contributions(FusionMethod::Score, 0.25, &[3.0, 3.0]), [0.25, 0.25]);
        assert!(contributions(FusionMethod::Score, 0.25, &[]).is_empty());
    }
}
