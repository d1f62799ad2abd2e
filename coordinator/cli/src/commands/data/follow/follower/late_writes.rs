//! Remembers the rows that a request from before a failure could still overwrite.
//!
//! Such a request harms only an entry that was written after it was sent, and before it committed. It
//! is therefore enough to compare those entries again once the request can no longer commit.

use crate::commands::data::follow::row::RowName;
use crate::commands::data::follow::state::Repair;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Twice the deadline of a delete, and twice the time for which the coordinator retries an import.
const LATE_WRITE_WINDOW: Duration = Duration::from_secs(60);
/// Bounds the memory for remembered rows. With more rows, the whole table is compared instead.
const MAX_ROWS: usize = 500_000;

/// The work to repeat when the window ends.
pub(super) struct LateWrites {
    window_end: Instant,
    rows: BTreeSet<RowName>,
    repair: Option<Repair>,
}

impl LateWrites {
    pub(super) fn new(now: Instant) -> Self {
        Self { window_end: now + LATE_WRITE_WINDOW, rows: BTreeSet::new(), repair: None }
    }

    /// Starts a new window, which also postpones the remembered work.
    pub(super) fn reopen(&mut self, now: Instant) {
        self.window_end = now + LATE_WRITE_WINDOW;
    }

    /// Records rows whose entries are about to be written or deleted.
    pub(super) fn record_rows(&mut self, rows: &[RowName], now: Instant) {
        if now < self.window_end {
            self.rows.extend(rows.iter().cloned());
        }

        if self.rows.len() > MAX_ROWS {
            self.rows.clear();
            self.record_unknown_rows();
        }
    }

    /// Records that a sweep is about to delete entries.
    pub(super) fn record_sweep(&mut self, now: Instant) {
        if now < self.window_end {
            self.repair = self.repair.max(Some(Repair::Sweep));
        }
    }

    /// Records that the list of rows is lost, so that any entry may be affected.
    pub(super) fn record_unknown_rows(&mut self) {
        self.repair = Some(Repair::SweepAndCopy);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.repair.is_none()
    }

    /// Returns up to `limit` rows to compare now. They stay until [`Self::forget_rows`].
    pub(super) fn due_rows(&self, limit: usize, now: Instant) -> Vec<RowName> {
        let limit = if now < self.window_end { 0 } else { limit };
        self.rows.iter().take(limit).cloned().collect()
    }

    pub(super) fn forget_rows(&mut self, rows: &[RowName]) {
        for row in rows {
            self.rows.remove(row);
        }
    }

    /// Returns the repair to schedule now. It stays until [`Self::forget_repair`].
    pub(super) fn due_repair(&self, now: Instant) -> Option<Repair> {
        self.repair.filter(|_| now >= self.window_end)
    }

    pub(super) fn forget_repair(&mut self) {
        self.repair = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(key: &str) -> Vec<RowName> {
        vec![RowName { key: vec![key.to_owned()], id: None }]
    }

    #[test]
    fn too_many_rows_become_a_comparison_of_the_table() {
        let start = Instant::now();
        let end = start + LATE_WRITE_WINDOW;
        let mut late_writes = LateWrites::new(start);

        for key in 0..=MAX_ROWS {
            late_writes.record_rows(&row(&key.to_string()), start);
        }

        assert_eq!(late_writes.due_rows(9, end), []);
        assert_eq!(late_writes.due_repair(end), Some(Repair::SweepAndCopy));
    }

    #[test]
    fn rows_of_the_window_are_due_after_its_last_extension() {
        let start = Instant::now();
        let end = start + LATE_WRITE_WINDOW;
        let mut late_writes = LateWrites::new(start);
        late_writes.record_rows(&row("early"), start);
        late_writes.record_rows(&row("late"), end);

        assert_eq!(late_writes.due_rows(9, start), []);
        assert_eq!(late_writes.due_rows(9, end), row("early"));

        late_writes.reopen(end);
        assert_eq!(late_writes.due_rows(9, end), []);
        assert_eq!(late_writes.due_rows(9, end + LATE_WRITE_WINDOW), row("early"));
    }
}
