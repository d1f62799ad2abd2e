//! Translates shard errors for the write retry policy in [`atoll_core::routing::retry`].

use atoll_core::routing::retry::WriteFailure;
use atoll_postgres::pool::ShardError;

/// Converts a missing-table error into a fenced-shard error, for a write that can no longer wait
/// for a move's cutover (the shard's switch to its new group). Other errors are returned unchanged.
pub(super) fn into_fenced(error: ShardError) -> ShardError {
    if let ShardError::Stale { worker } = error { ShardError::Fenced { worker } } else { error }
}

/// Returns the kind of failure, on which the policy decides.
pub(super) fn classify(error: &ShardError) -> WriteFailure {
    match error {
        ShardError::Conflict { .. } => WriteFailure::Conflict,
        ShardError::Unreachable { .. } => WriteFailure::Unreachable,
        ShardError::Stale { .. } => WriteFailure::StaleRoute,
        ShardError::ConnectionLost { .. }
        | ShardError::Superseded { .. }
        | ShardError::InDoubt { .. }
        | ShardError::DeadlineExceeded { .. } => WriteFailure::UnknownOutcome,
        ShardError::StatementTimeout { .. }
        | ShardError::Overloaded { .. }
        | ShardError::Fenced { .. }
        | ShardError::StaleBatch { .. }
        | ShardError::IndexUnavailable { .. }
        | ShardError::PermissionDenied { .. }
        | ShardError::Memory(_)
        | ShardError::Rejected { .. }
        | ShardError::MalformedRow { .. } => WriteFailure::Rejected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_core::routing::retry::{self, FailedWrite, RetryAction, WriteKind};

    /// Returns whether a non-idempotent and an idempotent write are resent to the next primary.
    fn is_resent(error: &ShardError) -> [bool; 2] {
        [WriteKind::NonIdempotent, WriteKind::Idempotent].map(|kind| {
            let write = FailedWrite { kind, failure: classify(error), attempts: 1, failover_may_help: true };
            retry::decide(write) == RetryAction::AwaitPrimary
        })
    }

    #[test]
    fn write_with_an_unknown_outcome_is_resent_only_if_it_is_idempotent() {
        let worker = || "w".to_owned();
        let unreachable = ShardError::Unreachable { worker: worker(), source: Box::new(std::fmt::Error) };
        for error in [unreachable, ShardError::Stale { worker: worker() }] {
            assert!(!error.outcome_unknown());
            assert_eq!(is_resent(&error), [true, true]);
        }
        let unknown_outcomes = [
            ShardError::Superseded { worker: worker() },
            ShardError::InDoubt { worker: worker() },
            ShardError::DeadlineExceeded { worker: worker() },
        ];
        for error in unknown_outcomes {
            assert!(error.outcome_unknown());
            assert_eq!(is_resent(&error), [false, true]);
        }
        for error in [ShardError::Overloaded { worker: worker() }, ShardError::Fenced { worker: worker() }] {
            assert_eq!(is_resent(&error), [false, false]);
        }
    }
}
