//! The retry policy for writes across shard moves, stale routes and failovers.
//!
//! A write that certainly had no effect can be sent again. A write with an unknown outcome is sent
//! again only if it is idempotent, and only in a group that can fail over. That is safe because the
//! write and its idempotency record are one transaction: the new primary either finds the record and
//! returns the stored result, or has nothing of the first attempt.
//!
//! The caller does the waiting, and bounds it by the request's deadline.

/// Maximum number of attempts for a write that meets conflicts or stale routes.
const MAX_ATTEMPTS: u32 = 4;

/// The kind of statement that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
    /// A write that would be applied twice if it were sent twice.
    NonIdempotent,
    /// A write with an idempotency key, or a batch of an import.
    Idempotent,
}

/// The cause of a failed attempt, as far as it affects retrying.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFailure {
    /// A deadlock or a serialization failure rolled the transaction back.
    Conflict,
    /// The server was unreachable, and the write had no effect.
    Unreachable,
    /// The server does not have the table or is now a standby. The write had no effect.
    StaleRoute,
    /// The write may have been committed.
    UnknownOutcome,
    /// The write had no effect, and a retry is not expected to help.
    Rejected,
}

/// The input of [`decide`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailedWrite {
    /// The kind of statement.
    pub kind: WriteKind,
    /// The cause of the latest failure.
    pub failure: WriteFailure,
    /// The attempts so far, including the failed one. An attempt does not count if it was followed
    /// by a wait for a primary or for an unfinished move, because those waits have time limits.
    pub attempts: u32,
    /// True if the group has standbys and a shard move does not explain the failure.
    pub failover_may_help: bool,
}

/// The action to take after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAction {
    /// Send the write to the same server again.
    Resend,
    /// Look up the route in the latest routing table, and retry without waiting.
    RefreshRoute,
    /// Wait until the group has a primary, and retry there.
    AwaitPrimary,
    /// Wait until the shard's move has cut over or was rolled back, and retry at the shard's owner.
    FollowShard,
    /// Return the error.
    Fail,
}

/// Decides whether and how to retry a write.
pub fn decide(write: FailedWrite) -> RetryAction {
    let FailedWrite { kind, failure, attempts, failover_may_help } = write;
    let is_idempotent = kind == WriteKind::Idempotent;

    match failure {
        WriteFailure::Unreachable | WriteFailure::StaleRoute if failover_may_help => RetryAction::AwaitPrimary,
        WriteFailure::UnknownOutcome if failover_may_help && is_idempotent => RetryAction::AwaitPrimary,
        WriteFailure::StaleRoute if attempts < MAX_ATTEMPTS => RetryAction::FollowShard,
        WriteFailure::Conflict if attempts < MAX_ATTEMPTS => RetryAction::Resend,
        WriteFailure::Unreachable if attempts == 1 => RetryAction::RefreshRoute,
        WriteFailure::Conflict
        | WriteFailure::Unreachable
        | WriteFailure::StaleRoute
        | WriteFailure::UnknownOutcome
        | WriteFailure::Rejected => RetryAction::Fail,
    }
}

#[cfg(test)]
mod tests {
    use super::RetryAction::{AwaitPrimary, Fail, FollowShard, RefreshRoute, Resend};
    use super::WriteFailure::{Conflict, Rejected, StaleRoute, UnknownOutcome, Unreachable};
    use super::WriteKind::{Idempotent, NonIdempotent};
    use super::*;

    /// Returns the actions after the attempts 1 to 4.
    fn actions(kind: WriteKind, failure: WriteFailure, failover_may_help: bool) -> [RetryAction; 4] {
        [1, 2, 3, 4].map(|attempts| decide(FailedWrite { kind, failure, attempts, failover_may_help }))
    }

    #[test]
    fn unknown_outcome_is_retried_only_if_idempotent_and_the_group_can_fail_over() {
        assert_eq!(actions(NonIdempotent, UnknownOutcome, true), [Fail; 4]);
        assert_eq!(actions(NonIdempotent, UnknownOutcome, false), [Fail; 4]);
        assert_eq!(actions(Idempotent, UnknownOutcome, true), [AwaitPrimary; 4]);
        assert_eq!(actions(Idempotent, UnknownOutcome, false), [Fail; 4]);
    }

    #[test]
    fn write_without_effect_waits_for_a_primary_regardless_of_attempts() {
        for kind in [NonIdempotent, Idempotent] {
            assert_eq!(actions(kind, Unreachable, true), [AwaitPrimary; 4]);
            assert_eq!(actions(kind, StaleRoute, true), [AwaitPrimary; 4]);
        }
    }

    #[test]
    fn retries_without_a_failover_are_limited() {
        for kind in [NonIdempotent, Idempotent] {
            assert_eq!(actions(kind, Unreachable, false), [RefreshRoute, Fail, Fail, Fail]);
            assert_eq!(actions(kind, StaleRoute, false), [FollowShard, FollowShard, FollowShard, Fail]);
            assert_eq!(actions(kind, Conflict, false), [Resend, Resend, Resend, Fail]);
            assert_eq!(actions(kind, Conflict, true), [Resend, Resend, Resend, Fail]);
        }
    }

    #[test]
    fn rejected_write_is_never_retried() {
        for kind in [NonIdempotent, Idempotent] {
            assert_eq!(actions(kind, Rejected, true), [Fail; 4]);
            assert_eq!(actions(kind, Rejected, false), [Fail; 4]);
        }
    }
}
