//! The progress display of `atoll dev` while the cluster starts.

use crate::output::print_stderr;
use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;
use tokio::time::Instant;

const SPINNER_INTERVAL: Duration = Duration::from_millis(100);
/// Time before a slow startup first reports what it is waiting for, and between such reports.
const STALL_REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Creates the progress line. It is hidden unless standard error is a terminal, and is cleared when
/// it is dropped.
pub(super) fn spinner() -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} Starting the cluster{msg} ({elapsed})");
    let spinner = ProgressBar::new_spinner().with_style(style.expect("the template is well-formed"));
    if !spinner.is_hidden() {
        spinner.enable_steady_tick(SPINNER_INTERVAL);
    }

    spinner
}

/// Reports the reason for waiting, but only when startup takes unusually long.
pub(super) struct StallReporter {
    next_report: Instant,
    last_reason: String,
}

impl StallReporter {
    /// Starts the clock at `now`.
    pub(super) fn new(now: Instant) -> Self {
        Self { next_report: now + STALL_REPORT_INTERVAL, last_reason: String::new() }
    }

    /// Prints `reason` above the spinner if a report is due and the reason has changed.
    pub(super) fn report(&mut self, spinner: &ProgressBar, reason: &str) {
        if self.should_report(reason, Instant::now()) {
            spinner.suspend(|| print_stderr(format_args!("still waiting: {reason}")));
        }
    }

    fn should_report(&mut self, reason: &str, now: Instant) -> bool {
        if now < self.next_report || reason == self.last_reason {
            return false;
        }

        *self = Self { last_reason: reason.to_owned(), ..Self::new(now) };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_start_is_reported_and_no_reason_is_repeated() {
        let started = Instant::now();
        let mut reporter = StallReporter::new(started);
        let reports = [("a", 29), ("a", 30), ("b", 59), ("a", 60), ("b", 61)]
            .map(|(reason, seconds)| reporter.should_report(reason, started + Duration::from_secs(seconds)));
        assert_eq!(reports, [false, true, false, false, true]);
    }
}
