//! The keyword query, its BM25 formula, and the request for the statistics that weight its terms.
//!
//! The crate `atoll-text` splits text into *terms*. A *document* is an unexpired row that has at least
//! one term. Its *length* is its number of words.

use super::{AgentIndexState, Cursor, Epoch, TableScope};
use crate::CollectionId;
use crate::api::text::TextIndexSettings;
use serde::{Deserialize, Serialize};
use std::time::SystemTime;

/// The agent's endpoint. `POST` takes a [`StatisticsRequest`] and returns a [`StatisticsResponse`],
/// both encoded with postcard.
pub const TERM_STATISTICS_PATH: &str = "/agent/v1/term-statistics";

/// BM25's `k1`, which limits the effect of a repeated term. The value is Lucene's default.
const BM25_K1: f64 = 1.2;
/// BM25's `b`, the strength of the length normalization. The value is Lucene's default.
const BM25_B: f64 = 0.75;
/// Adding and subtracting this number rounds a score to a multiple of 2⁻⁴⁰.
const ROUNDING_OFFSET: f64 = 4_096.0;

/// A hash of everything that determines the terms of a text. A search uses only an index that was
/// built with its own analyzer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AnalyzerId(u64);

impl AnalyzerId {
    /// Returns the ID for a collection's settings and the version of the analyzer's code.
    pub fn new(settings: &TextIndexSettings, version: u32) -> Self {
        Self(xxhash_rust::xxh3::xxh3_64_with_seed(&super::encode(settings), version.into()))
    }
}

/// A query that ranks documents by BM25 (Robertson and Zaragoza, "The Probabilistic Relevance
/// Framework: BM25 and Beyond", 2009).
///
/// A document matches if it contains any term and all required phrases. Its score is the sum of
/// [`Self::term_score`] over the terms that it contains.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeywordQuery {
    /// The distinct terms, in ascending order.
    pub terms: Vec<WeightedTerm>,
    /// The words and phrases that a document must have.
    pub required: Vec<Phrase>,
    /// The average document length in the search's scope. Positive.
    pub average_length: f64,
}

/// A term of a query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WeightedTerm {
    pub term: String,
    /// The inverse document frequency in the search's scope. Positive.
    pub idf: f64,
}

/// All spellings of a word or phrase, as a token graph. A document has the phrase if it has, without a
/// gap, the terms on some path from position 0 to the last position.
///
/// The terms are sorted by their start. `"e-mail"` has `e` at 0..1, `email` at 0..2 and `mail` at 1..2.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Phrase(pub Vec<PhraseTerm>);

/// A term that covers the positions `start..end` of its phrase.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PhraseTerm {
    pub start: u16,
    pub end: u16,
    pub term: String,
}

impl Phrase {
    /// Returns the number of positions: one for each word, or for each part of an identifier.
    pub fn length(&self) -> usize {
        self.0.iter().map(|term| usize::from(term.end)).max().unwrap_or_default()
    }
}

impl KeywordQuery {
    /// Returns the contribution of a term that occurs `frequency` times in a document of `length`.
    ///
    /// The result is rounded so that sums below 8,192 are exact. A score then does not depend on the
    /// order of its terms, and agents and coordinators agree on ties.
    #[inline]
    pub fn term_score(&self, idf: f64, frequency: u32, length: u32) -> f64 {
        let frequency = f64::from(frequency);
        let normalization = BM25_K1 * (1.0 - BM25_B + BM25_B * f64::from(length) / self.average_length);
        let score = idf * (frequency * (BM25_K1 + 1.0)) / (frequency + normalization);

        (score + ROUNDING_OFFSET) - ROUNDING_OFFSET
    }
}

impl WeightedTerm {
    /// Returns an upper bound of the term's contribution to any score.
    pub fn max_score(&self) -> f64 {
        self.idf * (BM25_K1 + 1.0)
    }
}

impl AsRef<str> for WeightedTerm {
    fn as_ref(&self) -> &str {
        &self.term
    }
}

/// Requests the statistics of some of an agent's text indexes together.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StatisticsRequest {
    pub collection: CollectionId,
    /// An index with another analyzer counts as still building.
    pub analyzer: AnalyzerId,
    /// The sorted terms to count. `None` requests only the tables' positions.
    pub terms: Option<Vec<String>>,
    pub tables: Vec<TableScope>,
    /// Namespaces to skip, in ascending order.
    pub exclude: Vec<String>,
    /// Rows to skip, because the coordinator counts their current versions itself. A row may be
    /// listed twice, and may be missing from the index.
    pub changed_rows: Vec<RowId>,
    /// The agent gives up after this time.
    pub timeout_ms: u32,
}

/// A row of one of a request's tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowId {
    /// The position of the row's table in the request.
    pub table: u32,
    pub namespace: String,
    pub key: String,
}

/// The statistics of the requested tables that have an index.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StatisticsResponse {
    /// The server run that the cursors refer to.
    pub epoch: Epoch,
    /// For each requested table, its index's position, or why the table has no usable index.
    pub tables: Vec<Result<IndexPosition, AgentIndexState>>,
    pub totals: TermStatistics,
}

/// The point in a server's history that an index has reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexPosition {
    /// The index contains all writes that this cursor covers.
    pub cursor: Cursor,
    /// The index contains no row that expired up to this time on the server's clock.
    pub time: SystemTime,
}

impl IndexPosition {
    /// Returns true if an index at this position reflects every write and expiry that it does at `other`.
    /// Both positions must belong to one epoch.
    pub fn has_reached(&self, other: &Self) -> bool {
        let is_open_in_other = |id: &u64| *id >= other.cursor.xmax || other.cursor.in_progress.contains(id);

        self.time >= other.time
            && self.cursor.xmax >= other.cursor.xmax
            && self.cursor.in_progress.iter().all(is_open_in_other)
    }
}

/// The counts that BM25 needs. The counts of disjoint sets of rows add up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermStatistics {
    /// The number of documents.
    pub documents: u64,
    /// The sum of the documents' lengths.
    pub total_length: u64,
    /// For each term of the query, in order, the number of documents that contain it.
    pub document_frequencies: Vec<u64>,
}

impl TermStatistics {
    /// Returns the counts of no rows, for a query with this many terms.
    pub fn zero(terms: usize) -> Self {
        Self { documents: 0, total_length: 0, document_frequencies: vec![0; terms] }
    }

    /// Adds the counts of other rows for the same query.
    pub fn add(&mut self, other: &Self) {
        self.documents += other.documents;
        self.total_length += other.total_length;

        for (sum, documents) in self.document_frequencies.iter_mut().zip(&other.document_frequencies) {
            *sum += documents;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn position(xmax: u64, in_progress: &[u64], seconds: u64) -> IndexPosition {
        let cursor = Cursor { xmax, in_progress: in_progress.to_vec() };

        IndexPosition { cursor, time: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) }
    }

    #[test]
    fn position_has_reached_only_what_it_covers() {
        let earlier = position(10, &[7], 5);

        assert!(earlier.has_reached(&earlier));
        assert!(position(12, &[7, 10], 6).has_reached(&earlier));
        assert!(position(10, &[], 5).has_reached(&earlier));

        assert!(!position(9, &[7], 5).has_reached(&earlier));
        assert!(!position(10, &[7, 8], 5).has_reached(&earlier));
        assert!(!position(10, &[7], 4).has_reached(&earlier));
    }
}
