//! Decides when a move's subscription has failed: it has had too many errors, or has received
//! nothing for too long, since it last made progress. Progress resets both measures, so a long copy
//! survives repeated transient failures.
//!
//! A *marker* is a numbered row that the source writes to a replicated table.

use super::error::MoveCommandError;
use crate::moves::sql::subscription::SubscriptionStatus;
use std::time::{Duration, Instant};

/// The errors tolerated without progress. On a managed server a subscription normally retries once
/// per second, so a transient cause such as a source restart produces fewer errors than this.
const MAX_ERRORS: u64 = 100;
/// The longest tolerated stall. It detects a lost slot, which stops all messages but is not counted
/// as an error. A restarted source reconnects sooner. The stall starts 2 minutes after the last
/// message, so the total is 5 minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(180);
/// A shorter stall is not reported, because a new subscription has not received anything either.
const STALL_WARNING_THRESHOLD: Duration = Duration::from_secs(5);

/// Tracks a subscription's errors and stalls since it last made progress.
#[derive(Debug, Default)]
pub(super) struct SubscriptionHealth {
    /// The number of tables left to copy, and the last marker. A change in either is progress.
    progress: Option<(u64, u64)>,
    /// The server's error count at the last progress.
    baseline_errors: u64,
    stalled_since: Option<Instant>,
    /// The time since which tables are left to copy, but no worker process copies one.
    idle_since: Option<Instant>,
}

impl SubscriptionHealth {
    /// Records the latest status. Returns a wait reason for operators, or `None` if the
    /// subscription looks healthy.
    ///
    /// # Errors
    ///
    /// Fails after more than `MAX_ERRORS` errors or a stall longer than `STALL_TIMEOUT`.
    pub(super) fn check(
        &mut self,
        status: &SubscriptionStatus,
        marker: u64,
        now: Instant,
    ) -> Result<Option<String>, MoveCommandError> {
        let progress = Some((status.tables_left, marker));
        // A lower error count means that a crash has reset the server's statistics.
        if self.progress != progress || status.errors < self.baseline_errors {
            *self = Self { progress, baseline_errors: status.errors, ..Self::default() };
        }

        let errors = status.errors - self.baseline_errors;
        let error_message = format!("the subscription has had {errors} errors");
        if errors > MAX_ERRORS {
            return Err(MoveCommandError::NotReady { reason: error_message });
        }

        self.stalled_since = (!status.is_receiving).then(|| self.stalled_since.unwrap_or(now));
        let stalled_for = self.stalled_since.map_or(Duration::ZERO, |since| now.duration_since(since));
        if stalled_for > STALL_TIMEOUT {
            let reason = "the subscription has received nothing for minutes";
            return Err(MoveCommandError::NotReady { reason: reason.to_owned() });
        }

        let is_idle = status.tables_left > 0 && !status.is_copying;
        self.idle_since = is_idle.then(|| self.idle_since.unwrap_or(now));
        let idle_for = self.idle_since.map_or(Duration::ZERO, |since| now.duration_since(since));

        if errors > 0 {
            return Ok(Some(error_message));
        }
        if stalled_for > STALL_WARNING_THRESHOLD {
            let message = "the target's PostgreSQL server receives nothing from the source; \
                 check that it can connect to the source, and that the source still has the move's replication slot";
            return Ok(Some(message.to_owned()));
        }
        if idle_for > STALL_WARNING_THRESHOLD {
            let message = "the target's PostgreSQL server starts no worker process for the initial copy";
            return Ok(Some(message.to_owned()));
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn status(tables_left: u64, errors: u64) -> SubscriptionStatus {
        SubscriptionStatus { tables_left, errors, is_receiving: true, is_copying: true }
    }

    #[test]
    fn error_count_resets_on_progress() {
        let mut health = SubscriptionHealth::default();
        let now = Instant::now();
        assert_eq!(health.check(&status(3, 70), 0, now).unwrap(), None, "errors before the first check are ignored");
        let reason = health.check(&status(3, 170), 0, now).unwrap().unwrap();
        assert!(reason.contains("had 100 errors"), "{reason}");
        assert!(health.check(&status(3, 171), 0, now).is_err());
        assert_eq!(health.check(&status(2, 171), 0, now).unwrap(), None, "a table was copied");
        assert!(health.check(&status(2, 272), 0, now).is_err());
        assert_eq!(health.check(&status(2, 272), 1, now).unwrap(), None, "a marker arrived");
        assert_eq!(health.check(&status(2, 5), 1, now).unwrap(), None, "the statistics were reset");
        assert!(health.check(&status(2, 106), 1, now).is_err());
    }

    #[test]
    fn copy_without_a_worker_process_is_reported_but_does_not_fail() {
        let mut health = SubscriptionHealth::default();
        let start = Instant::now();
        let idle = SubscriptionStatus { is_copying: false, ..status(1, 0) };

        assert_eq!(health.check(&idle, 0, start).unwrap(), None);
        assert!(health.check(&idle, 0, start + STALL_TIMEOUT * 2).unwrap().unwrap().contains("no worker process"));
    }

    #[test]
    fn stall_is_an_error_only_after_the_timeout() {
        let mut health = SubscriptionHealth::default();
        let start = Instant::now();
        let stalled = SubscriptionStatus { is_receiving: false, ..status(0, 0) };
        assert_eq!(health.check(&stalled, 4, start).unwrap(), None);
        assert!(health.check(&stalled, 4, start + STALL_TIMEOUT).unwrap().unwrap().contains("receives nothing"));
        assert!(health.check(&stalled, 4, start + STALL_TIMEOUT + Duration::from_secs(1)).is_err());
        assert!(health.check(&status(0, 0), 4, start + STALL_TIMEOUT * 2).is_ok());
        assert!(health.check(&stalled, 4, start + STALL_TIMEOUT * 3).is_ok(), "a message reset the stall");
    }
}
