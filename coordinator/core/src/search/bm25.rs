//! Derives the weights of a keyword query from the statistics of the searched namespaces.

use atoll_proto::api::text::{KeywordExplain, MatchMode, TermExplain, TextIndexSettings};
use atoll_proto::internal::index::{KeywordQuery, TermStatistics, WeightedTerm};
use atoll_text::{Analyzer, ParsedQuery};

/// The text of a keyword search, with the analyzer of its collection.
#[derive(Debug)]
pub struct KeywordSearch {
    pub analyzer: Analyzer,
    pub query: ParsedQuery,
}

impl KeywordSearch {
    pub fn new(settings: &TextIndexSettings, text: &str, mode: MatchMode) -> Self {
        let analyzer = Analyzer::new(settings);
        let query = analyzer.parse_query(text, mode);

        Self { analyzer, query }
    }

    /// Returns the statistics of no rows.
    pub fn empty_statistics(&self) -> TermStatistics {
        TermStatistics::zero(self.query.terms.len())
    }

    /// Returns the query with the weights that follow from `statistics`.
    pub fn weighted(&self, statistics: &TermStatistics) -> KeywordQuery {
        debug_assert_eq!(statistics.document_frequencies.len(), self.query.terms.len(), "each term has a frequency");

        let terms = self.query.terms.iter().zip(&statistics.document_frequencies);
        let terms =
            terms.map(|(term, frequency)| WeightedTerm { term: term.clone(), idf: idf(statistics, *frequency) });

        KeywordQuery {
            terms: terms.collect(),
            required: self.query.required.clone(),
            average_length: average_length(statistics),
        }
    }

    /// Returns the statistics and weights as an explained search shows them.
    pub fn explain(&self, statistics: &TermStatistics) -> KeywordExplain {
        let terms = self.query.terms.iter().zip(&statistics.document_frequencies).map(|(term, frequency)| {
            TermExplain { term: term.clone(), documents: *frequency, idf: idf(statistics, *frequency) }
        });

        KeywordExplain {
            documents: statistics.documents,
            average_length: average_length(statistics),
            terms: terms.collect(),
        }
    }
}

/// Returns the inverse document frequency in Lucene's form, which is positive even for a term that
/// every document contains.
fn idf(statistics: &TermStatistics, document_frequency: u64) -> f64 {
    let without_term = statistics.documents.saturating_sub(document_frequency);

    (1.0 + (without_term as f64 + 0.5) / (document_frequency as f64 + 0.5)).ln()
}

/// Returns 1 for an empty scope, because a document may be written before the search fetches.
fn average_length(statistics: &TermStatistics) -> f64 {
    if statistics.documents == 0 { 1.0 } else { statistics.total_length as f64 / statistics.documents as f64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search() -> KeywordSearch {
        KeywordSearch::new(&TextIndexSettings::default(), "cat dog", MatchMode::Any)
    }

    #[test]
    fn score_matches_a_hand_computed_example() {
        let query =
            search().weighted(&TermStatistics { documents: 10, total_length: 80, document_frequencies: vec![2, 10] });

        // ln(1 + 8.5 / 2.5) * (3 * 2.2) / (3 + 1.2 * (0.25 + 0.75 * 16 / 8))
        assert!((query.term_score(query.terms[0].idf, 3, 16) - 1.917_37).abs() < 1e-5);
        assert!(query.terms[1].idf > 0.0);
    }

    #[test]
    fn empty_scope_gives_finite_scores() {
        let query = search().weighted(&search().empty_statistics());

        assert!(query.term_score(query.terms[0].idf, 1, 5).is_normal());
    }
}
