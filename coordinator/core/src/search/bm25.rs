//! Derives the weights of a keyword query from the statistics of the searched namespaces.

use atoll_proto::api::text::{KeywordExplain, TermExplain, TextLanguage};
use atoll_proto::internal::index::{KeywordQuery, TermStatistics, WeightedTerm};

/// Returns the query whose terms are those of `statistics`.
pub fn keyword_query(language: TextLanguage, statistics: &TermStatistics) -> KeywordQuery {
    let terms = statistics.document_frequencies.iter();
    let terms = terms.map(|(term, frequency)| WeightedTerm { term: term.clone(), idf: idf(statistics, *frequency) });
    KeywordQuery { language, terms: terms.collect(), average_length: average_length(statistics) }
}

/// Returns the statistics and weights as an explained search shows them.
pub fn explain(statistics: &TermStatistics) -> KeywordExplain {
    let terms = statistics.document_frequencies.iter().map(|(term, frequency)| TermExplain {
        term: term.clone(),
        documents: *frequency,
        idf: idf(statistics, *frequency),
    });
    KeywordExplain {
        documents: statistics.documents,
        average_length: average_length(statistics),
        terms: terms.collect(),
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

    #[test]
    fn score_matches_a_hand_computed_example() {
        let document_frequencies = [("cat".to_owned(), 2), ("the".to_owned(), 10)].into();
        let statistics = TermStatistics { documents: 10, total_length: 80, document_frequencies };
        let query = keyword_query(TextLanguage::Simple, &statistics);
        // ln(1 + 8.5 / 2.5) * (3 * 2.2) / (3 + 1.2 * (0.25 + 0.75 * 16 / 8))
        assert!((query.term_score(query.terms[0].idf, 3, 16) - 1.917_37).abs() < 1e-5);
        assert!(query.terms[1].idf > 0.0);
    }

    #[test]
    fn empty_scope_gives_finite_scores() {
        let statistics = TermStatistics { document_frequencies: [("cat".to_owned(), 0)].into(), ..Default::default() };
        let query = keyword_query(TextLanguage::Simple, &statistics);
        assert!(query.term_score(query.terms[0].idf, 1, 5).is_normal());
    }
}
