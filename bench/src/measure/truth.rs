//! The exact results of the vector searches, computed from the corpus and not by a system under test.

use crate::corpus::{Corpus, Row};
use crate::workload::{Ranking, Search, SearchKind, Searches};
use anyhow::{Result, ensure};
use ndarray::{Axis, stack};
use std::collections::BTreeSet;

/// Similarities this close count as a tie, because the systems round differently.
const TIE_TOLERANCE: f32 = 1e-5;

/// The highest similarities among the rows that match one search, in descending order. At most `k`.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExactResult(Vec<f32>);

/// Returns, for each scenario, the exact results of its first `queries` searches. They are empty unless the
/// scenario has a recall. Reads the vectors once.
pub(crate) fn exact_results(
    corpus: &Corpus,
    scenarios: &[Searches<'_>],
    queries: usize,
) -> Result<Vec<Vec<ExactResult>>> {
    let query_vectors: Vec<_> = corpus.queries.iter().take(queries).map(|query| query.vector.view()).collect();
    let count_for =
        |searches: &Searches<'_>| if searches.kind.ranking == Ranking::Vector { query_vectors.len() } else { 0 };

    let mut results: Vec<_> =
        scenarios.iter().map(|searches| vec![ExactResult::default(); count_for(searches)]).collect();
    if results.iter().all(Vec::is_empty) {
        return Ok(results);
    }

    let query_vectors = stack(Axis(0), &query_vectors)?;
    for block in corpus.vectors.blocks() {
        let similarities = query_vectors.dot(&corpus.vectors.read(block.clone())?.t());
        let rows = &corpus.rows[block];

        for (Searches { kind, searches }, results) in scenarios.iter().zip(&mut results) {
            let matching: Vec<usize> = (0..rows.len()).filter(|row| passes_filter(*kind, &rows[*row])).collect();

            for ((search, result), similarities) in searches.iter().zip(results).zip(similarities.rows()) {
                for row in matching.iter().copied() {
                    if result.admits(similarities[row], kind.k)
                        && search.scope.contains(corpus.namespace_of(&rows[row]))
                    {
                        result.insert(similarities[row], kind.k);
                    }
                }
            }
        }
    }

    Ok(results)
}

/// Returns the rows that a search's hits name.
///
/// # Errors
///
/// Fails if a hit is repeated, or is not a row of the corpus that matches the search.
pub(super) fn check_hits(
    corpus: &Corpus,
    search: &Search<'_>,
    kind: SearchKind,
    keys: &[String],
) -> Result<BTreeSet<usize>> {
    let is_match = |number: &usize| {
        let row = corpus.rows.get(*number);
        row.is_some_and(|row| passes_filter(kind, row) && search.scope.contains(corpus.namespace_of(row)))
    };

    let rows: BTreeSet<usize> = keys.iter().filter_map(|key| key.parse().ok()).filter(is_match).collect();
    ensure!(rows.len() == keys.len() && keys.len() <= kind.k, "a search returned rows that it must not: {keys:?}");
    Ok(rows)
}

fn passes_filter(kind: SearchKind, row: &Row) -> bool {
    kind.filter.is_none_or(|filter| filter.matches(&row.attributes))
}

impl ExactResult {
    pub(super) fn hits(&self) -> usize {
        self.0.len()
    }

    /// Returns the share of the exact hits among hits of these similarities, or `None` if no row matches.
    /// Rows that tie with the last exact hit can replace each other, but not a nearer hit.
    pub(super) fn recall(&self, similarities: &[f32]) -> Option<f64> {
        let last = *self.0.last()?;
        let count_above = |values: &[f32], bound: f32| values.iter().filter(|value| **value > bound).count();

        let exact_ties = self.hits() - count_above(&self.0, last + TIE_TOLERANCE);
        let nearer = count_above(similarities, last + TIE_TOLERANCE);
        let ties = count_above(similarities, last - TIE_TOLERANCE) - nearer;

        Some((nearer + ties.min(exact_ties)).min(self.hits()) as f64 / self.hits() as f64)
    }

    fn admits(&self, similarity: f32, k: usize) -> bool {
        self.0.get(k - 1).is_none_or(|last| similarity > *last)
    }

    fn insert(&mut self, similarity: f32, k: usize) {
        let position = self.0.partition_point(|other| *other >= similarity);

        self.0.insert(position, similarity);
        self.0.truncate(k);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ties_replace_only_other_ties() {
        let exact = ExactResult(vec![0.9, 0.8]);

        assert_eq!(exact.recall(&[0.9, 0.799_999]), Some(1.0));
        assert_eq!(exact.recall(&[0.8, 0.8]), Some(0.5));
        assert_eq!(exact.recall(&[0.9, 0.7]), Some(0.5));
        assert_eq!(exact.recall(&[]), Some(0.0));
        assert_eq!(ExactResult::default().recall(&[]), None);
    }
}
