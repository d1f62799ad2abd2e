//! A Jepsen-style consistency checker. A *history* records each client operation with its start
//! time, end time and result, and [`check()`] reports the results that a correct cluster could not
//! have returned. The module does no I/O.
//!
//! Every write stores a number that is unique for its key, so each value that is read identifies
//! its write. Two operations are ordered in real time if one ended before the other was invoked.

mod check;
#[cfg(test)]
mod check_tests;
mod compact;
mod key;
mod violation;

pub use check::{CheckOptions, OperationCounts, check};
pub use compact::compact;
pub use violation::{Violation, ViolationKind};

use std::collections::BTreeMap;
use std::time::Duration;

/// One client operation, including any retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// The client's session ID. A session's operations are sequential, and share a session token.
    pub session: u64,
    /// The time at which the request was sent, relative to the start of the history.
    pub invoked: Duration,
    /// The time at which the response arrived or the client gave up.
    pub ended: Duration,
    pub kind: OperationKind,
}

/// The type of an operation, with its arguments and result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperationKind {
    Write(WriteOperation),
    Read(ReadOperation),
}

/// An upsert or delete of one entry, or of a batch of entries that all get the same content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteOperation {
    /// The written keys. A key that belongs to a batch must always be written with that entire
    /// batch.
    pub keys: Vec<String>,
    /// The write's unique number, which it stores in each entry. `None` for a delete.
    pub content: Option<u64>,
    pub outcome: WriteOutcome,
}

/// The result of a write, from the client's point of view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write committed. Holds the entries' new versions in the order of the keys, or is empty
    /// if no versions were recorded.
    Acknowledged(Vec<i64>),
    /// The write did not commit, and never will.
    Rejected,
    /// The write may have committed, or may still commit within [`CheckOptions::grace_period`].
    Unknown,
}

/// A read of several entries from one snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadOperation {
    pub guarantee: ReadGuarantee,
    /// The result for each key that the read covered. `None` means that the entry did not exist.
    pub observed: BTreeMap<String, Option<ObservedValue>>,
}

/// The consistency guarantee that a read is checked against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadGuarantee {
    /// The read reflects every write that was acknowledged before it started. Used for the final
    /// reads, after the cluster has recovered.
    Latest,
    /// Read-your-writes and monotonic reads within the session.
    Session,
    /// A read from the primary, such as a get by ID. It reflects the session's earlier writes and
    /// reads, but does not advance the session token, so a later read from a standby may return an
    /// older version.
    Primary,
    /// The read reflects every write that was acknowledged at least this long before it started.
    Bounded(Duration),
    /// The read may be arbitrarily stale, but returns only values that were written.
    Eventual,
}

/// The state of an entry that a read returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedValue {
    /// The unique number of the write that stored this value.
    pub content: u64,
    pub version: i64,
}
