//! Translates shard errors for the write retry policy in [`atoll_core::routing::retry`].

use super::Writer;
use crate::postgres::pool::ShardError;
use crate::routing::scope::ShardTarget;
use atoll_core::routing::retry::{self, FailedWrite, RetryAction, WriteFailure, WriteKind};

impl Writer {
    /// Returns the action to take after attempt number `attempts` failed at `target`.
    pub(super) fn retry_action(
        &self,
        kind: WriteKind,
        target: &ShardTarget,
        error: &ShardError,
        attempts: u32,
    ) -> RetryAction {
        let failover_may_help = self.failover.failover_may_help(target, error);
        let action = retry::decide(FailedWrite { kind, failure: classify(error), attempts, failover_may_help });

        debug_assert!(
            action == RetryAction::Fail || kind == WriteKind::Idempotent || !error.outcome_unknown(),
            "a write that may have committed is resent only if it is idempotent"
        );
        action
    }

    /// Returns true if a write had no effect because resharding has replaced its shard. Retrying at
    /// `target` cannot succeed, so the write must be routed again.
    pub(super) fn needs_rerouting(&self, target: &ShardTarget, error: &ShardError) -> bool {
        matches!(error, ShardError::Stale { .. } | ShardError::Fenced { .. } | ShardError::Unreachable { .. })
            && target.is_resharded(&self.routing_watch)
    }
}

/// Converts a missing-table error into a fenced-shard error, for a write that can no longer wait
/// for a move's cutover (the shard's switch to its new group). Other errors are returned unchanged.
pub(super) fn into_fenced(error: ShardError) -> ShardError {
    if let ShardError::Stale { worker } = error { ShardError::Fenced { worker } } else { error }
}

fn classify(error: &ShardError) -> WriteFailure {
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
