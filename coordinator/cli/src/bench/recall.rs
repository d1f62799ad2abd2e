//! Recall@k of a system's search results against exact search.

use super::load::Sequence;
use crate::output::error::CommandError;
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};

/// Distances this close count as a tie. Atoll and pgvector round differently.
const TIE_TOLERANCE: f64 = 1e-6;

/// A client that can decode search results.
pub(super) trait SearchClient {
    /// Runs the scenario's search number `index`. The error is a code or message.
    async fn search(&mut self, index: usize) -> Result<SearchResult, String>;
}

/// The parts of a search response that recall needs.
#[derive(Debug, Deserialize)]
pub(super) struct SearchResult {
    /// Nearest first.
    pub(super) hits: Vec<Hit>,
    /// `None` for the pgvector or Citus baseline.
    pub(super) plan: Option<Plan>,
}

/// A search hit.
#[derive(Debug, Deserialize)]
pub(super) struct Hit {
    pub(super) namespace: String,
    pub(super) key: String,
    pub(super) distance: f64,
}

/// The reported search plan.
#[derive(Debug, Deserialize)]
pub(super) struct Plan {
    ef: Option<u32>,
}

/// Recall over a set of queries.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Recall {
    /// Mean fraction of the exact hits that a search returned.
    pub(super) mean: f64,
    /// Queries with at least one exact hit. The others are skipped.
    pub(super) queries: usize,
    /// Queries that returned fewer hits than exact search.
    pub(super) short_results: usize,
    /// Largest `plan.ef` that Atoll reported; `None` unless it used an HNSW index.
    pub(super) max_ef: Option<u32>,
}

/// Runs the first `exact.len()` searches and scores them. Returns `None` if none has an exact hit.
///
/// # Errors
/// Fails if any search fails, because recall over the remaining ones would be biased.
pub(super) async fn measure<C: SearchClient>(
    clients: &mut [C],
    exact: &[SearchResult],
) -> Result<Option<Recall>, CommandError> {
    let sequence = Sequence::default();
    let run_client = async |client: &mut C| {
        let mut pairs = Vec::new();
        loop {
            let index = sequence.next();
            let Some(expected) = exact.get(index) else { return Ok::<_, String>(pairs) };
            if !expected.hits.is_empty() {
                pairs.push((client.search(index).await?, expected));
            }
        }
    };
    let pairs = try_join_all(clients.iter_mut().map(&run_client)).await;
    let pairs =
        pairs.map_err(|code| CommandError::Failed(format!("a search failed while measuring recall: {code}")))?;
    let mut total = Recall { mean: 0.0, queries: 0, short_results: 0, max_ef: None };
    for (actual, expected) in pairs.iter().flatten() {
        total.mean += recall(&actual.hits, &expected.hits);
        total.queries += 1;
        total.short_results += usize::from(actual.hits.len() < expected.hits.len());
        total.max_ef = total.max_ef.max(actual.plan.as_ref().and_then(|plan| plan.ef));
    }
    Ok((total.queries > 0).then(|| Recall { mean: total.mean / total.queries as f64, ..total }))
}

/// Returns the fraction of `exact` that `actual` contains. Entries that tie with the last exact hit
/// can replace each other, but not a nearer hit.
fn recall(actual: &[Hit], exact: &[Hit]) -> f64 {
    let Some(last) = exact.last() else { return 1.0 };
    let is_tie = |hit: &&Hit| (hit.distance - last.distance).abs() <= TIE_TOLERANCE * last.distance.abs().max(1.0);
    let contains = |hits: &[Hit], hit: &Hit| hits.iter().any(|h| h.key == hit.key && h.namespace == hit.namespace);
    let found = exact.iter().filter(|hit| contains(actual, hit)).count();
    let missed_ties = exact.iter().filter(is_tie).filter(|hit| !contains(actual, hit)).count();
    let other_ties = actual.iter().filter(is_tie).filter(|hit| !contains(exact, hit)).count();
    (found + missed_ties.min(other_ties)) as f64 / exact.len() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hits(hits: &[(&str, f64)]) -> Vec<Hit> {
        let hit = |&(key, distance): &(&str, f64)| Hit { namespace: "n".to_owned(), key: key.to_owned(), distance };
        hits.iter().map(hit).collect()
    }

    #[test]
    fn ties_replace_only_other_ties() {
        let exact = hits(&[("a", 0.1), ("b", 0.2)]);
        assert_eq!(recall(&hits(&[("a", 0.1), ("c", 0.200_000_1)]), &exact), 1.0);
        assert_eq!(recall(&hits(&[("b", 0.2), ("c", 0.2)]), &exact), 0.5);
        assert_eq!(recall(&hits(&[("a", 0.1), ("c", 0.3)]), &exact), 0.5);
        assert_eq!(recall(&[], &exact), 0.0);
    }
}
