//! The request for a search's candidates and its response.
//!
//! The bodies use postcard, because formatting and parsing a vector as JSON takes longer than a
//! small scan. Errors are JSON problem documents.

use super::{AgentIndexState, AnalyzerId, Condition, KeywordQuery};
use crate::CollectionId;
use serde::de::DeserializeOwned;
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

/// The part of one table that a request covers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableScope {
    /// The table's schema.
    pub schema: String,
    /// The namespaces to scan.
    pub namespaces: NamespaceScope,
}

/// A set of namespaces.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum NamespaceScope {
    /// Every namespace.
    All,
    /// The namespaces that start with this text.
    Prefix(String),
    /// These namespaces.
    List(Vec<String>),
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

/// A set of finished transactions: all below `xmax` that are not in `in_progress`.
///
/// A row whose `written` column (the writing transaction's ID) is outside this set belongs to the
/// *tail*: the rows that the index may lack, which a search reads from the table.
/// [`tail_sql`](super::tail_sql) selects them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The first 64-bit transaction ID that is not covered.
    pub xmax: u64,
    /// The IDs below `xmax` that had not finished.
    pub in_progress: Vec<u64>,
}

/// Identifies one uninterrupted run of a PostgreSQL server, in which no transaction ID is reused.
///
/// The value is a random number on which the agent's connection holds an advisory lock. A crash or
/// restart ends all connections, so a connection that has seen the lock belongs to the same run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch(pub i64);

/// Serializes a request or a response.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    postcard::to_extend(message, Vec::with_capacity(2_048))
        .expect("the messages contain only types that postcard supports")
}

/// Parses a request or a response. Returns `None` if the bytes are not such a message.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes).ok()
}
