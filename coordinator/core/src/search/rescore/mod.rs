//! Rescores the hits of a search, so that their order does not depend on how many are requested.
//!
//! Only the first [`RESCORED_DEPTH`] hits of each ranking are *leading*: [`fusion`] adds up their
//! contributions, and [`recency`] considers their times. A later position gives a score that is below
//! those of the same ranking's earlier positions. Reading the rankings further therefore only appends
//! hits, and consecutive pages neither repeat nor skip any.

pub mod fusion;
pub mod recency;

use atoll_proto::api::search::ScoreParts;
use recency::RecencyDecay;

/// The number of each ranking's hits that are rescored.
pub const RESCORED_DEPTH: usize = 100;

/// One of a search's rankings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RankingKind {
    Vector,
    Keyword,
}

/// The inputs of a hit's score.
#[derive(Debug, Clone, Copy, Default)]
pub struct HitScore {
    /// The contributions from leading positions.
    leading: ScoreParts,
    /// The best score from a later position.
    later: Option<(RankingKind, f64)>,
    /// 1 for the newest hit, and 0 for an infinitely old one. It applies only to `leading`.
    pub freshness: f64,
}

impl HitScore {
    /// Records the contribution from a leading position.
    pub fn set_leading(&mut self, ranking: RankingKind, contribution: f64) {
        self.leading = with_part(self.leading, ranking, contribution);
    }

    /// Records the score of a later position.
    pub fn add_later(&mut self, ranking: RankingKind, score: f64) {
        if self.later.is_none_or(|(_, best)| score > best) {
            self.later = Some((ranking, score));
        }
    }

    /// Returns true if the hit has a leading position in a ranking.
    pub fn is_leading(&self) -> bool {
        self.leading.vector.is_some() || self.leading.keyword.is_some()
    }

    /// Returns the score and its parts. A hit gets the higher of its leading score and its later score.
    pub fn resolve(&self, decay: Option<&RecencyDecay>) -> (f64, ScoreParts) {
        let total = |parts: ScoreParts, freshness: f64| {
            let relevance = parts.vector.unwrap_or(0.0) + parts.keyword.unwrap_or(0.0);
            let Some(decay) = decay else { return (relevance, parts) };

            let score = decay.apply(relevance, freshness);
            (score, ScoreParts { recency: Some(score - relevance), ..parts })
        };

        let leading = total(self.leading, self.freshness);
        let later = self.later.map(|(ranking, score)| total(with_part(ScoreParts::default(), ranking, score), 0.0));

        later.filter(|later| !self.is_leading() || later.0 > leading.0).unwrap_or(leading)
    }
}

fn with_part(parts: ScoreParts, ranking: RankingKind, part: f64) -> ScoreParts {
    match ranking {
        RankingKind::Vector => ScoreParts { vector: Some(part), ..parts },
        RankingKind::Keyword => ScoreParts { keyword: Some(part), ..parts },
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::search::Recency;

    #[test]
    fn later_position_gets_no_credit_for_freshness() {
        let decay = RecencyDecay::new(&Recency { weight: 0.5, ..Recency::default() }).unwrap();
        let mut score = HitScore { freshness: 1.0, ..HitScore::default() };
        score.set_leading(RankingKind::Keyword, 0.25);
        score.add_later(RankingKind::Vector, 0.375);

        assert_eq!(score.resolve(None), (0.375, ScoreParts { vector: Some(0.375), keyword: None, recency: None }));

        let parts = ScoreParts { vector: None, keyword: Some(0.25), recency: Some(0.0) };
        assert_eq!(score.resolve(Some(&decay)), (0.25, parts));
    }
}
