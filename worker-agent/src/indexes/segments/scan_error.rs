//! The error of a request to the indexes.

use atoll_index::VectorError;

/// A request was not served.
#[derive(Debug, thiserror::Error)]
pub enum ScanError {
    /// Too many requests are waiting, or the request waited until its timeout.
    #[error("the agent has too many scans waiting")]
    Overloaded,
    /// The scan did not finish within the request's timeout.
    #[error("the scan did not finish in time")]
    Timeout,
    /// The query vector is invalid, or does not match the collection's dimensions.
    #[error("the query vector is invalid")]
    InvalidQuery(#[from] VectorError),
    /// One of the indexes is damaged. The agent rebuilds it.
    #[error("an index is damaged")]
    Damaged,
}
