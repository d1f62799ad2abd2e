//! The rows that a request covers, and the position up to which an index has a table's changes.

use serde::{Deserialize, Serialize};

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
