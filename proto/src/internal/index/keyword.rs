//! The keyword query, its BM25 formula, and the request for the statistics that weight its terms.
//!
//! A *term* is a lexeme of [`TextLanguage::tsvector_sql`]. A *document* is an unexpired row whose
//! value has at least one term. Its *length* is the total number of positions in its `tsvector`.

use super::{AgentIndexState, Cursor, Epoch, TableScope};
use crate::CollectionId;
use crate::api::text::TextLanguage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::SystemTime;

/// The agent's endpoint. `POST` takes a [`StatisticsRequest`] and returns a [`StatisticsResponse`],
/// both encoded with postcard.
pub const TERM_STATISTICS_PATH: &str = "/agent/v1/term-statistics";

/// BM25's `k1`, which limits the effect of a repeated term. The value is Lucene's default.
pub const BM25_K1: f64 = 1.2;
/// BM25's `b`, the strength of the length normalization. The value is Lucene's default.
pub const BM25_B: f64 = 0.75;

/// A query that ranks documents by BM25 (Robertson and Zaragoza, "The Probabilistic Relevance
/// Framework: BM25 and Beyond", 2009).
///
/// A document matches if it contains any term. Its score is the sum of [`Self::term_score`] over
/// the terms that it contains, added in the order of `terms`. Agents and PostgreSQL both follow
/// this order, so their scores are equal to the last bit.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeywordQuery {
    pub language: TextLanguage,
    /// The distinct terms, in ascending order.
    pub terms: Vec<WeightedTerm>,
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

impl KeywordQuery {
    /// Returns the contribution of a term that occurs `frequency` times in a document of `length`.
    #[inline]
    pub fn term_score(&self, idf: f64, frequency: u32, length: u32) -> f64 {
        let (frequency, length) = (f64::from(frequency), f64::from(length));
        let normalization = BM25_K1 * (1.0 - BM25_B + BM25_B * length / self.average_length);
        idf * (frequency * (BM25_K1 + 1.0)) / (frequency + normalization)
    }
}

/// Requests the statistics of some of an agent's text indexes together.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StatisticsRequest {
    pub collection: CollectionId,
    /// An index of another language counts as still building.
    pub language: TextLanguage,
    /// The terms to count. `None` requests only the tables' positions, and leaves the totals empty.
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

/// The counts that BM25 needs. The counts of disjoint sets of rows add up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TermStatistics {
    /// The number of documents.
    pub documents: u64,
    /// The sum of the documents' lengths.
    pub total_length: u64,
    /// For each term of the query, the number of documents that contain it.
    pub document_frequencies: BTreeMap<String, u64>,
}

impl TermStatistics {
    /// Adds the counts of other rows.
    pub fn add(&mut self, other: Self) {
        self.documents += other.documents;
        self.total_length += other.total_length;
        for (term, documents) in other.document_frequencies {
            *self.document_frequencies.entry(term).or_default() += documents;
        }
    }
}
