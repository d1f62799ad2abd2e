//! The consistency violations that the history checker reports.

use std::fmt;

/// A violation of a consistency guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub kind: ViolationKind,
    /// The affected key or, for [`ViolationKind::TooFewOperations`], the name of the count that is
    /// too low.
    pub subject: String,
    /// A description of the conflicting operations or values.
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// An acknowledged write is missing, and no later write explains that.
    LostWrite,
    /// A deleted entry reappeared.
    LostDelete,
    /// An entry has a value that no client wrote.
    Phantom,
    /// An entry has the value of a rejected write.
    RejectedWriteVisible,
    /// A read saw only part of a batch.
    PartialBatch,
    /// A write was applied more than once: an entry's version grew by more than the number of
    /// writes.
    DuplicateWrite,
    /// An entry's versions contradict the order of its writes, or a read returned a different
    /// version than the write did.
    VersionOrder,
    /// A session's read does not reflect the session's own earlier write.
    ReadYourWrites,
    /// A session read an older state of an entry than it had read before.
    NonMonotonicRead,
    /// A read returned a state that is older than its staleness bound.
    StaleRead,
    /// The history has too few operations for the check to be meaningful.
    TooFewOperations,
}

impl fmt::Display for ViolationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::LostWrite => "lost write",
            Self::LostDelete => "lost delete",
            Self::Phantom => "phantom value",
            Self::RejectedWriteVisible => "rejected write is visible",
            Self::PartialBatch => "partial batch",
            Self::DuplicateWrite => "duplicate write",
            Self::VersionOrder => "versions out of order",
            Self::ReadYourWrites => "read-your-writes violation",
            Self::NonMonotonicRead => "non-monotonic read",
            Self::StaleRead => "stale read",
            Self::TooFewOperations => "too few operations",
        })
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.kind, self.subject, self.detail)
    }
}
