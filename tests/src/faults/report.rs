//! The result of one run of a fault case.

use crate::history::Violation;
use crate::workload::recorded::Recording;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

const MAX_PRINTED_VIOLATIONS: usize = 10;

#[derive(Debug, Default)]
pub(super) struct CaseReport {
    pub(super) case: String,
    /// The longest time in which one writer had no write acknowledged.
    pub(super) write_gap: Duration,
    /// The longest time in which no writer had a write acknowledged.
    pub(super) write_outage: Duration,
    /// The longest time without a successful search.
    pub(super) search_gap: Duration,
    pub(super) acknowledged_writes: usize,
    /// Counts of failed requests, by reason and kind of client.
    pub(super) failed_requests: BTreeMap<String, usize>,
    /// The time from the end of the fault until the cluster was healthy, if it was measured.
    pub(super) recovery_time: Option<Duration>,
    pub(super) failed_over: bool,
    /// Consistency violations in the history.
    pub(super) violations: Vec<Violation>,
    /// Other reasons why the case failed, such as a timeout or an unmet expectation.
    pub(super) problems: Vec<String>,
    /// Details that do not affect the result.
    pub(super) notes: Vec<String>,
}

impl CaseReport {
    /// Starts a report from a workload's recording. Gaps that ended before `since` are ignored.
    pub(super) fn new(case: impl fmt::Display, recording: &Recording, since: Duration) -> Self {
        let confirmed = recording.confirmed_by_retry();
        let note = (confirmed > 0).then(|| format!("retries confirmed {confirmed} writes with an unknown outcome"));
        Self {
            case: case.to_string(),
            write_gap: recording.write_gap(since),
            write_outage: recording.write_outage(since),
            search_gap: recording.search_gap(since),
            acknowledged_writes: recording.acknowledged_writes(),
            failed_requests: recording.failures(),
            problems: recording.errors(),
            notes: note.into_iter().collect(),
            ..Self::default()
        }
    }

    pub(super) fn passed(&self) -> bool {
        self.violations.is_empty() && self.problems.is_empty()
    }
}

impl fmt::Display for CaseReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:<30} write gap {}, write outage {}, search gap {}; {} writes acknowledged; failed requests: {}",
            self.case,
            format_seconds(self.write_gap),
            format_seconds(self.write_outage),
            format_seconds(self.search_gap),
            self.acknowledged_writes,
            format_counts(&self.failed_requests),
        )?;
        if self.failed_over {
            f.write_str("; failed over")?;
        }
        if let Some(time) = self.recovery_time {
            write!(f, "; recovered in {}", format_seconds(time))?;
        }
        for note in &self.notes {
            write!(f, "; {note}")?;
        }
        for violation in self.violations.iter().take(MAX_PRINTED_VIOLATIONS) {
            write!(f, "\n    VIOLATION {violation}")?;
        }
        for problem in &self.problems {
            write!(f, "\n    PROBLEM {problem}")?;
        }
        Ok(())
    }
}

pub(super) fn format_counts(counts: &BTreeMap<String, usize>) -> String {
    let counts: Vec<String> = counts.iter().map(|(reason, count)| format!("{count} x {reason}")).collect();
    if counts.is_empty() { "none".to_owned() } else { counts.join(", ") }
}

pub(super) fn format_seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}
