//! Reads a table in pages that take little time and memory.
//!
//! A table with a row key is read in key order, which needs no transaction and can be resumed. Any
//! other table or view is read with a cursor, which needs [`Connection::begin_snapshot`].

use super::Connection;
use super::table::{Projection, SelectedRow, SourceTable};
use crate::commands::data::follow::error::FollowError;
use crate::commands::data::follow::row::{RowKey, RowName, SourceRow};
use std::time::{Duration, Instant};

const FIRST_PAGE_ROWS: usize = 100;
const MIN_PAGE_ROWS: usize = 16;
const MAX_PAGE_ROWS: usize = 10_000;
const TARGET_PAGE_BYTES: usize = 16 * 1024 * 1024;
/// The time from one page to the next, including the caller's work, which may involve an embedder.
const TARGET_PAGE_TIME: Duration = Duration::from_secs(3);

/// A position in a table.
pub(crate) struct Pager {
    /// The key of the last row that was returned. `None` at the start.
    pub(crate) after: Option<RowKey>,
    pub(crate) is_done: bool,
    previous: Option<PageCost>,
}

struct PageCost {
    rows: usize,
    bytes: usize,
    started: Instant,
}

impl Pager {
    pub(crate) fn new(after: Option<RowKey>) -> Self {
        Self { after, is_done: false, previous: None }
    }

    pub(crate) async fn next_rows(
        &mut self,
        connection: &Connection,
        table: &SourceTable,
    ) -> Result<Vec<SourceRow>, FollowError> {
        let page = self.next_page(connection, table, Projection::AllColumns).await?;
        Ok(page.into_iter().map(|row| table.to_source_row(row)).collect())
    }

    /// Like [`Self::next_rows`], but reads only the columns of the ID.
    pub(crate) async fn next_names(
        &mut self,
        connection: &Connection,
        table: &SourceTable,
    ) -> Result<Vec<RowName>, FollowError> {
        let page = self.next_page(connection, table, Projection::IdColumns).await?;
        Ok(page.into_iter().map(|row| table.to_row_name(row)).collect())
    }

    async fn next_page(
        &mut self,
        connection: &Connection,
        table: &SourceTable,
        projection: Projection,
    ) -> Result<Vec<SelectedRow>, FollowError> {
        let started = Instant::now();
        let limit = match &self.previous {
            Some(page) => next_page_rows(page.rows, page.bytes, page.started.elapsed()),
            None => FIRST_PAGE_ROWS,
        };

        let page = if table.has_row_key() {
            table.read_after(connection, projection, self.after.as_ref(), limit).await?
        } else {
            if self.previous.is_none() {
                table.open_cursor(connection, projection).await?;
            }
            SourceTable::fetch(connection, limit).await?
        };

        self.is_done = page.len() < limit;
        self.after = page.last().map(|row| row.key.clone()).or(self.after.take());
        self.previous =
            Some(PageCost { rows: page.len(), bytes: page.iter().map(|row| row.json.len()).sum(), started });
        Ok(page)
    }
}

/// Scales the previous page towards both targets. It at most doubles, because rows vary in size.
fn next_page_rows(rows: usize, bytes: usize, elapsed: Duration) -> usize {
    let by_bytes = TARGET_PAGE_BYTES as f64 / bytes.max(1) as f64;
    let by_time = TARGET_PAGE_TIME.as_secs_f64() / elapsed.as_secs_f64().max(0.001);

    let factor = by_bytes.min(by_time).min(2.0);
    ((rows as f64 * factor) as usize).clamp(MIN_PAGE_ROWS, MAX_PAGE_ROWS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_size_follows_the_tighter_target() {
        assert_eq!(next_page_rows(100, 1_000, Duration::ZERO), 200);
        assert_eq!(next_page_rows(100, 2 * TARGET_PAGE_BYTES, Duration::ZERO), 50);
        assert_eq!(next_page_rows(100, 1_000, 4 * TARGET_PAGE_TIME), 25);
        assert_eq!(next_page_rows(100, 1_000, 100 * TARGET_PAGE_TIME), MIN_PAGE_ROWS);
    }
}
