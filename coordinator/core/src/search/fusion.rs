//! Scores the hits of a hybrid search, so that their order does not depend on how many are requested.
//!
//! Only the first [`FUSED_DEPTH`] hits of the vector ranking and of the keyword ranking are fused: a
//! hit's score is the sum of its contributions from both. A later position gives a score of its own,
//! which depends on nothing but that position. Reading the rankings further therefore only appends
//! hits, and consecutive pages neither repeat nor skip any.

use atoll_proto::api::text::FusionMethod;

/// The number of each ranking's hits that are fused.
pub const FUSED_DEPTH: usize = 100;
/// The constant from Cormack, Clarke and Büttcher, "Reciprocal Rank Fusion outperforms Condorcet and
/// individual Rank Learning Methods", 2009.
const RRF_RANK_OFFSET: f64 = 60.0;
/// A ranking without any weight would give all of its hits the same score, and so no stable order.
const MIN_WEIGHT: f64 = 1e-12;

/// Returns the weights of the vector ranking and of the keyword ranking.
pub fn weights(vector_weight: f64) -> [f64; 2] {
    [vector_weight, 1.0 - vector_weight].map(|weight| weight.max(MIN_WEIGHT))
}

/// Returns the contributions of the first [`FUSED_DEPTH`] hits of one ranking. `scores` are in
/// descending order.
pub fn contributions(method: FusionMethod, weight: f64, scores: &[f64]) -> Vec<f64> {
    let scores = &scores[..scores.len().min(FUSED_DEPTH)];
    let (Some(best), Some(worst)) = (scores.first(), scores.last()) else { return Vec::new() };

    let contribution = |(position, score): (usize, &f64)| match method {
        FusionMethod::Rrf => reciprocal_rank(weight, position),
        FusionMethod::Score if best == worst => weight,
        FusionMethod::Score => weight * ((score - worst) / (best - worst)),
    };
    scores.iter().enumerate().map(contribution).collect()
}

/// Returns the score of the hit at `position`, which is at least [`FUSED_DEPTH`]. It is below the
/// contributions of the same ranking. A hit gets the highest of its scores.
pub fn unfused_score(method: FusionMethod, weight: f64, position: usize) -> f64 {
    debug_assert!(position >= FUSED_DEPTH, "an earlier position has a fused score");

    match method {
        FusionMethod::Rrf => reciprocal_rank(weight, position),
        // The fused contributions end at 0.
        FusionMethod::Score => reciprocal_rank(weight, position) - reciprocal_rank(1.0, FUSED_DEPTH - 1),
    }
}

/// Returns the score of a hit that only a ranking with a limit per group has found, at `position`. It
/// is below the score of every fused hit.
pub fn grouped_score(method: FusionMethod, weight: f64, position: usize) -> f64 {
    let smaller_weight = weight.min(1.0 - weight).max(MIN_WEIGHT);

    unfused_score(method, weight * smaller_weight, FUSED_DEPTH + position)
}

fn reciprocal_rank(weight: f64, position: usize) -> f64 {
    weight / (RRF_RANK_OFFSET + (position + 1) as f64)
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

    #[test]
    fn later_positions_score_below_the_fused_ones() {
        let scores: Vec<f64> = (0..150).rev().map(f64::from).collect();

        for method in [FusionMethod::Rrf, FusionMethod::Score] {
            let last_fused = |weight| contributions(method, weight, &scores)[FUSED_DEPTH - 1];
            assert_eq!(contributions(method, 0.8, &scores), contributions(method, 0.8, &scores[..FUSED_DEPTH]));
            assert!(unfused_score(method, 0.8, FUSED_DEPTH) < last_fused(0.8));
            assert!(grouped_score(method, 0.8, 0) < last_fused(0.2));
            assert!(grouped_score(method, 0.8, 1) < grouped_score(method, 0.8, 0));
        }
    }
}
