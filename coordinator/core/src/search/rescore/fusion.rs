//! Fuses the vector ranking and the keyword ranking of a hybrid search into scores from 0 to 1.
//!
//! A hit's score is the sum of its contributions from the first [`RESCORED_DEPTH`] positions of both
//! rankings. A ranking contributes at most its weight.

use super::RESCORED_DEPTH;
use atoll_proto::api::text::FusionMethod;

/// The constant from Cormack, Clarke and Büttcher, "Reciprocal Rank Fusion outperforms Condorcet and
/// individual Rank Learning Methods", 2009.
const RRF_RANK_OFFSET: f64 = 60.0;
/// A ranking without any weight would give all of its hits the same score, and so no stable order.
const MIN_WEIGHT: f64 = 1e-12;
/// The method `score` scales a ranking down to this score, which leaves room for its later positions.
const MIN_SCALED_SCORE: f64 = 1e-12;

/// Returns the weights of the vector ranking and of the keyword ranking, which add up to 1.
pub fn weights(vector_weight: f64) -> [f64; 2] {
    let vector_weight = vector_weight.clamp(MIN_WEIGHT, 1.0 - MIN_WEIGHT);

    [vector_weight, 1.0 - vector_weight]
}

/// Returns the contributions of the first [`RESCORED_DEPTH`] hits of one ranking. `scores` are in
/// descending order.
pub fn contributions(method: FusionMethod, weight: f64, scores: &[f64]) -> Vec<f64> {
    let scores = &scores[..scores.len().min(RESCORED_DEPTH)];
    let (Some(best), Some(worst)) = (scores.first(), scores.last()) else { return Vec::new() };

    let contribution = |(position, score): (usize, &f64)| match method {
        FusionMethod::Rrf => reciprocal_rank(weight, position),
        FusionMethod::Score if best == worst => weight,
        FusionMethod::Score => weight * ((score - worst) / (best - worst)).max(MIN_SCALED_SCORE),
    };
    scores.iter().enumerate().map(contribution).collect()
}

/// Returns the score of the hit at `position`, which is at least [`RESCORED_DEPTH`]. It is below the
/// contributions of the same ranking. A hit gets the highest of its scores.
pub fn unfused_score(method: FusionMethod, weight: f64, position: usize) -> f64 {
    debug_assert!(position >= RESCORED_DEPTH, "an earlier position has a fused score");

    match method {
        FusionMethod::Rrf => reciprocal_rank(weight, position),
        FusionMethod::Score => MIN_SCALED_SCORE * reciprocal_rank(weight, position),
    }
}

/// Returns the score of a hit that only a ranking with a limit per group has found, at `position`. It
/// is below the score of every fused hit.
pub fn grouped_score(method: FusionMethod, weight: f64, position: usize) -> f64 {
    let smaller_weight = weight.min(1.0 - weight).max(MIN_WEIGHT);

    unfused_score(method, weight * smaller_weight, RESCORED_DEPTH + position)
}

/// Returns the reciprocal rank, scaled so that the first position gets `weight`.
fn reciprocal_rank(weight: f64, position: usize) -> f64 {
    weight * ((RRF_RANK_OFFSET + 1.0) / (RRF_RANK_OFFSET + (position + 1) as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reciprocal_ranks_start_at_the_weight() {
        assert_eq!(contributions(FusionMethod::Rrf, 0.5, &[9.0, 1.0]), [0.5, 0.5 * (61.0 / 62.0)]);
    }

    #[test]
    fn scaled_scores_span_zero_to_the_weight() {
        assert_eq!(contributions(FusionMethod::Score, 0.25, &[3.0, 1.0, -1.0]), [0.25, 0.125, 0.25 * MIN_SCALED_SCORE]);
        assert_eq!(contributions(FusionMethod::Score, 0.25, &[3.0, 3.0]), [0.25, 0.25]);
        assert!(contributions(FusionMethod::Score, 0.25, &[]).is_empty());
    }

    #[test]
    fn later_positions_score_below_the_fused_ones() {
        let scores: Vec<f64> = (0..150).rev().map(f64::from).collect();

        for method in [FusionMethod::Rrf, FusionMethod::Score] {
            let last_fused = |weight| contributions(method, weight, &scores)[RESCORED_DEPTH - 1];
            assert_eq!(contributions(method, 0.8, &scores), contributions(method, 0.8, &scores[..RESCORED_DEPTH]));
            assert!(unfused_score(method, 0.8, RESCORED_DEPTH) < last_fused(0.8));
            assert!(grouped_score(method, 0.8, 0) < last_fused(0.2));
            assert!(grouped_score(method, 0.8, 999) > 0.0);
            assert!(grouped_score(method, 0.8, 1) < grouped_score(method, 0.8, 0));
        }
    }
}
