//! The request for a search's candidates and its response.
//!
//! The bodies use postcard, because formatting and parsing a vector as JSON takes longer than a
//! small scan. Errors are JSON problem documents.

use super::scope::{Cursor, Epoch, TableScope};
use super::{AgentIndexState, AnalyzerId, Condition, KeywordQuery};
use crate::CollectionId;
use serde::{Deserialize, Serialize};

/// The agent's endpoint. `POST` takes a [`CandidateRequest`] and returns a [`CandidateResponse`].
pub const CANDIDATES_PATH: &str = "/agent/v1/candidates";

/// Requests the rows that could be among the `k` nearest in some of an agent's tables together.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CandidateRequest {
    pub collection: CollectionId,
    pub query: CandidateQuery,
    /// The number of neighbours.
    pub k: u32,
    /// The tables to scan.
    pub tables: Vec<TableScope>,
    /// Namespaces to skip, in ascending order.
    pub exclude: Vec<String>,
    /// Rows that fail this condition are skipped. `None` keeps every row.
    pub filter: Option<Condition>,
    /// The agent gives up after this time.
    pub timeout_ms: u32,
}

/// The query, which also selects the index.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CandidateQuery {
    /// Scans the quantized index. Distances are those of pgvector's operator.
    Vector {
        vector: Vec<f32>,
        /// The width of the error bounds in standard deviations.
        confidence: f32,
        /// The share of the nearest rows that a search of the inverted lists should find. With 1, the
        /// agent scans every row in the scope.
        list_recall: f32,
        /// The most candidates to return.
        max_candidates: u32,
    },
    /// Scans the text index. A row's distance is its negated BM25 score, and both of a candidate's
    /// bounds equal it.
    ///
    /// The candidates are exactly the first `k` matching rows, ordered by distance, namespace and
    /// key. The omitted bound is the last one's distance, or infinite if fewer than `k` rows match.
    Keyword(AnalyzerId, KeywordQuery),
}

/// The candidates of the requested tables, and the information that makes them safe to use.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CandidateResponse {
    /// The server run that the cursors refer to.
    pub epoch: Epoch,
    /// For each requested table, what was scanned, or why the table has no usable index.
    pub tables: Vec<Result<ScannedTable, AgentIndexState>>,
    /// The candidates, by ascending estimated distance.
    pub candidates: Vec<Candidate>,
    /// A lower bound of the distance of every scanned row that is not a candidate. May be infinite.
    pub omitted_bound: f64,
}

/// The scan of one table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScannedTable {
    /// The scanned version of the index contains all writes that this cursor covers.
    pub cursor: Cursor,
    /// The 1-bit codes that the scan covered, or the query terms' postings within the scope. The codes of
    /// the inverted lists are divided among the tables by their rows.
    pub scanned: u64,
    /// Rows whose 4-bit code was read, or whose BM25 score was computed.
    pub refined: u64,
    /// The inverted lists that the scan read. The tables of a request share their lists.
    pub probed_lists: u32,
}

/// A row that could be among the nearest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Candidate {
    /// The position of the row's table in the request.
    pub table: u32,
    pub namespace: String,
    pub key: String,
    /// The lower bound of its distance.
    pub lower_bound: f64,
    /// The upper bound of its distance.
    pub upper_bound: f64,
}
