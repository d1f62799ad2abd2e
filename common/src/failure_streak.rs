//! Log levels for operations that are retried.
//!
//! Most failures of a retried operation clear without help: a peer is still starting, a table is
//! briefly locked, or the machine is busy. Only a failure that persists deserves a warning.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tracing::Level;

/// An operation must fail for this long before its failure is logged as a warning.
pub const WARNING_THRESHOLD: Duration = Duration::from_secs(10);
/// Bounds the memory of a streak whose errors all differ.
const MAX_REMEMBERED_ERRORS: usize = 32;

/// The consecutive failures of one operation. Log each with [`log_failure!`](crate::log_failure),
/// and call [`Self::reset`] after a success.
#[derive(Debug, Default)]
pub struct FailureStreak {
    started_at: Option<Instant>,
    logged: BTreeSet<(Level, String)>,
}

impl FailureStreak {
    /// Records a failure and returns its log level: INFO at first, and WARN once the streak has
    /// lasted for [`WARNING_THRESHOLD`]. Returns `None` if `error` was already logged at that level.
    pub fn record(&mut self, error: &str, now: Instant) -> Option<Level> {
        let started_at = *self.started_at.get_or_insert(now);
        let duration = now.saturating_duration_since(started_at);
        let level = if duration < WARNING_THRESHOLD { Level::INFO } else { Level::WARN };

        if self.logged.len() >= MAX_REMEMBERED_ERRORS {
            self.logged.clear();
        }

        let is_new = self.logged.insert((level, error.to_owned()));
        is_new.then_some(level)
    }

    /// Ends the streak.
    pub fn reset(&mut self) {
        *self = Self::default();
    }
}

/// Records a failure in a [`FailureStreak`], and logs it at the level that the streak chooses.
///
/// The arguments are the streak, the text of the `error` field, and further fields and a message as
/// for `tracing::warn!`. This is a macro so that the log line has the caller's module as its target.
#[macro_export]
macro_rules! log_failure {
    ($streak:expr, $error:expr, $($event:tt)+) => {{
        let error: &str = &$error;
        match $streak.record(error, ::std::time::Instant::now()) {
            Some(::tracing::Level::WARN) => ::tracing::warn!(error, $($event)+),
            Some(_) => ::tracing::info!(error, $($event)+),
            None => {}
        }
    }};
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_is_logged_once_at_first_and_once_when_the_failure_persists() {
        let mut streak = FailureStreak::default();
        let mut now = Instant::now();
        for _ in 0..2 {
            for level in [Level::INFO, Level::WARN] {
                let levels = ["a", "b", "a"].map(|error| streak.record(error, now));
                assert_eq!(levels, [Some(level), Some(level), None]);
                now += WARNING_THRESHOLD;
            }
            streak.reset();
        }
    }
}
