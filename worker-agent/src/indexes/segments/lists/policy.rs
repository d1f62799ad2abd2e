//! Decides when a collection's inverted lists are trained, updated or dropped.

use atoll_index::ListBacklog;
use std::time::Duration;

/// Below this many rows, a scan costs little more than ranking the centroids.
pub(in crate::indexes::segments) const MIN_ROWS: u64 = 16_384;
/// An update is due when the backlog reaches one row in this many. Searches scan the unlisted rows in full.
const ROWS_PER_BACKLOG_ROW: u64 = 32;
/// Changed lists are trained again at this age, so that all traces of deleted rows leave the disk.
const MAX_AGE_WITH_CHANGES: Duration = Duration::from_hours(24);

/// The state of one collection on this worker.
#[derive(Debug, Clone, Copy)]
pub(super) struct ListInput {
    pub(super) backlog: ListBacklog,
    /// The time since the centroids were trained. `None` if there are no lists.
    pub(super) age: Option<Duration>,
    /// True if the file of the lists was deleted.
    pub(super) is_file_missing: bool,
    /// True if the segments have stopped changing, or searches are waiting for the lists. A merge would
    /// otherwise soon undo the work.
    pub(super) is_build_useful: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListAction {
    Keep,
    Drop,
    Train,
    Update,
}

pub(super) fn decide(input: ListInput) -> ListAction {
    let ListBacklog { rows, unlisted_rows, stale_rows, trained_rows, updated_rows } = input.backlog;
    let Some(age) = input.age else {
        return if rows >= MIN_ROWS && input.is_build_useful { ListAction::Train } else { ListAction::Keep };
    };
    if rows < MIN_ROWS / 2 {
        return ListAction::Drop;
    }

    let pending_rows = unlisted_rows + stale_rows;
    let changed_rows = updated_rows + pending_rows;
    if age >= MAX_AGE_WITH_CHANGES && changed_rows > 0 {
        return ListAction::Train;
    }

    let is_due = pending_rows * ROWS_PER_BACKLOG_ROW >= rows || input.is_file_missing;
    if !is_due || !input.is_build_useful {
        return ListAction::Keep;
    }

    if changed_rows >= trained_rows { ListAction::Train } else { ListAction::Update }
}

#[cfg(test)]
mod tests {
    use super::ListAction::{Drop, Keep, Train, Update};
    use super::*;

    const ROWS: u64 = 64_000;
    const CURRENT: ListInput = ListInput {
        backlog: ListBacklog { rows: ROWS, unlisted_rows: 0, stale_rows: 0, trained_rows: ROWS, updated_rows: 0 },
        age: Some(Duration::ZERO),
        is_file_missing: false,
        is_build_useful: true,
    };

    fn with_backlog(change: impl FnOnce(&mut ListBacklog)) -> ListInput {
        let mut input = CURRENT;
        change(&mut input.backlog);

        input
    }

    #[test]
    fn lists_start_at_the_minimum_and_end_at_half_of_it() {
        let with_rows = |rows: u64| with_backlog(|backlog| backlog.rows = rows);
        let without_lists = |rows: u64| decide(ListInput { age: None, ..with_rows(rows) });

        assert_eq!([without_lists(MIN_ROWS - 1), without_lists(MIN_ROWS)], [Keep, Train]);
        assert_eq!([decide(with_rows(MIN_ROWS / 2 - 1)), decide(with_rows(MIN_ROWS / 2))], [Drop, Keep]);
    }

    #[test]
    fn backlog_causes_an_update_and_eventually_a_training() {
        assert_eq!(decide(with_backlog(|backlog| backlog.unlisted_rows = 1_999)), Keep);
        assert_eq!(decide(with_backlog(|backlog| backlog.unlisted_rows = 2_000)), Update);
        assert_eq!(decide(ListInput { is_file_missing: true, ..CURRENT }), Update);

        let mut input = with_backlog(|backlog| backlog.stale_rows = 2_000);
        assert_eq!(decide(input), Update);

        input.backlog.updated_rows = ROWS - 2_000;
        assert_eq!(decide(input), Train);
        assert_eq!(decide(ListInput { is_build_useful: false, ..input }), Keep);
    }

    #[test]
    fn deleted_row_leaves_the_lists_within_a_day_even_if_the_table_is_busy() {
        let old = |input: ListInput| ListInput { age: Some(MAX_AGE_WITH_CHANGES), is_build_useful: false, ..input };

        assert_eq!(decide(old(CURRENT)), Keep);
        assert_eq!(decide(old(with_backlog(|backlog| backlog.stale_rows = 1))), Train);
        assert_eq!(decide(old(with_backlog(|backlog| backlog.updated_rows = 1))), Train);
    }
}
