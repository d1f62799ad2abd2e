//! A segment: immutable rows in ID order, and a copy-on-write bitmap of the rows that are still
//! live.

use super::ids::{RowId, Scope, SortedIds};
use crate::codes::BLOCK_ROWS;
use std::ops::Range;
use std::sync::Arc;

/// The immutable contents of a segment, which depend on the kind of index.
pub(crate) trait SegmentRows: Sized {
    fn ids(&self) -> &SortedIds;

    /// Copies the live rows of 1 or more segments.
    fn merge(parts: &[&Segment<Self>]) -> Self;

    fn memory_bytes(&self) -> usize;
}

/// Rows in ID order. A clone shares the rows, and later deletes do not affect it.
#[derive(Debug)]
pub(crate) struct Segment<R> {
    pub(crate) rows: Arc<R>,
    /// One word per block of 32 rows. A row's bit is cleared when the row is deleted.
    live: Arc<Vec<u32>>,
    live_rows: usize,
}

/// A row of one of the segments in a merge.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SourceRow<'a> {
    /// The position of the row's segment in the merge.
    pub(crate) part: usize,
    pub(crate) row: usize,
    pub(crate) id: RowId<'a>,
}

impl<R: SegmentRows> Segment<R> {
    pub(super) fn new(rows: R) -> Self {
        let live_rows = rows.ids().len();
        Self { rows: Arc::new(rows), live: Arc::new(vec![u32::MAX; live_rows.div_ceil(BLOCK_ROWS)]), live_rows }
    }

    /// Marks the row with this ID as deleted, if the segment has it.
    pub(crate) fn delete(&mut self, id: RowId<'_>) {
        if let Some(row) = self.rows.ids().find(id).filter(|row| self.is_live(*row)) {
            Arc::make_mut(&mut self.live)[row / BLOCK_ROWS] &= !(1 << (row % BLOCK_ROWS));
            self.live_rows -= 1;
        }
    }

    pub(crate) fn live_rows(&self) -> usize {
        self.live_rows
    }

    pub(crate) fn deleted_rows(&self) -> usize {
        self.rows.ids().len() - self.live_rows
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.rows.memory_bytes() + size_of_val(&**self.live)
    }

    /// Returns the row numbers in a scope and outside the `excluded` namespaces, including deleted
    /// rows.
    pub(crate) fn ranges(&self, scope: Scope<'_>, excluded: &[&str]) -> Vec<Range<usize>> {
        let mut ranges = self.rows.ids().ranges(scope);
        // A namespace lies entirely inside one range, or outside all of them.
        for gap in self.rows.ids().ranges(Scope::Namespaces(excluded)) {
            let position = ranges.partition_point(|rows| rows.end <= gap.start);
            if let Some(rows) = ranges.get(position).filter(|rows| rows.start <= gap.start).cloned() {
                let rest = [rows.start..gap.start, gap.end..rows.end];
                ranges.splice(position..=position, rest.into_iter().filter(|rows| !rows.is_empty()));
            }
        }
        ranges
    }

    pub(crate) fn id(&self, row: usize) -> RowId<'_> {
        self.rows.ids().get(row)
    }

    #[inline(always)]
    pub(crate) fn is_live(&self, row: usize) -> bool {
        self.live[row / BLOCK_ROWS] >> (row % BLOCK_ROWS) & 1 == 1
    }

    /// Returns a bit for each row of a block that is live and within `rows`. The two must overlap.
    #[inline(always)]
    pub(crate) fn live_mask(&self, block: usize, rows: &Range<usize>) -> u32 {
        self.live[block] & range_mask(block, rows)
    }

    /// Calls `visit` for each deleted row in a non-empty range. Reads 1 word per 32 rows.
    pub(crate) fn for_each_deleted(&self, rows: &Range<usize>, mut visit: impl FnMut(usize)) {
        if self.deleted_rows() == 0 {
            return;
        }
        for block in rows.start / BLOCK_ROWS..rows.end.div_ceil(BLOCK_ROWS) {
            let mut deleted = !self.live[block] & range_mask(block, rows);
            while deleted != 0 {
                visit(block * BLOCK_ROWS + deleted.trailing_zeros() as usize);
                deleted &= deleted - 1;
            }
        }
    }
}

// The derived implementation would require `R: Clone`.
impl<R> Clone for Segment<R> {
    fn clone(&self) -> Self {
        Self { rows: Arc::clone(&self.rows), live: Arc::clone(&self.live), live_rows: self.live_rows }
    }
}

/// Iterates over the live rows of several segments together, in ID order.
pub(crate) fn live_rows_in_order<'a, R: SegmentRows>(
    parts: &'a [&'a Segment<R>],
) -> impl Iterator<Item = SourceRow<'a>> {
    let live_rows = |(part, segment): (usize, &&'a Segment<R>)| {
        let segment = *segment;
        let rows = segment.rows.ids().iter().enumerate().filter(move |(row, _)| segment.is_live(*row));
        rows.map(move |(row, id)| SourceRow { part, row, id }).peekable()
    };
    let mut sources: Vec<_> = parts.iter().enumerate().map(live_rows).collect();
    std::iter::from_fn(move || {
        let next = sources.iter_mut().filter_map(|rows| rows.peek().copied()).min_by_key(|row| row.id)?;
        sources[next.part].next()
    })
}

/// Returns a bit for each row of a block that is within `rows`. The two must overlap.
#[inline(always)]
fn range_mask(block: usize, rows: &Range<usize>) -> u32 {
    let first = block * BLOCK_ROWS;
    let (before, after) = (rows.start.saturating_sub(first), (first + BLOCK_ROWS).saturating_sub(rows.end));
    (u32::MAX << before) & (u32::MAX >> after)
}
