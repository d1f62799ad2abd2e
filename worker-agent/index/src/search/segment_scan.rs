//! Offers the selected rows of one segment to a collector.

use super::collector::{Collector, Hit, Location};
use super::stats::ScanStats;
use crate::codes::{BLOCK_ROWS, Estimator, rows_of};
use crate::filter::{RowFilter, end_of_rows};
use crate::selection::Selection;
use crate::storage::{CodeReader, Segment, StorageError};
use fearless_simd::{Level, Simd, dispatch};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;

/// If a filter leaves at most this many rows of a block, refining them costs less than scanning it.
const MAX_ROWS_WITHOUT_SCAN: u32 = 1;
/// If at least this many rows of a block are refined, one read of all their codes costs less than one for each.
const MIN_ROWS_FOR_ONE_READ: u32 = 6;
/// The estimate of a filter's matches reads about this many of a segment's blocks.
const SAMPLED_BLOCKS: usize = 64;

/// The scan of one segment.
pub(super) struct SegmentScan<'a> {
    /// The number of the `Search::scan` call that the segment belongs to.
    pub(super) scan: usize,
    pub(super) segment: &'a Segment,
    pub(super) stats: ScanStats,
    /// The rows in the scope, including deleted ones.
    ranges: Vec<Range<usize>>,
    filter: RowFilter<'a>,
    codes: CodeReader<'a>,
    estimator: Rc<Estimator>,
    /// A word for each block, with a bit for each row that [`Self::offer_row`] has offered. Empty until then.
    offered: Vec<u32>,
}

impl<'a> SegmentScan<'a> {
    /// Prepares the filter. Returns `None` if the segment has no row in the scope.
    pub(super) fn new(
        scan: usize,
        segment: &'a Segment,
        selection: &Selection<'_>,
        estimator: Rc<Estimator>,
    ) -> Result<Option<Self>, StorageError> {
        let ranges = segment.ranges(selection)?;
        if ranges.is_empty() {
            return Ok(None);
        }

        Ok(Some(Self {
            scan,
            segment,
            stats: ScanStats::default(),
            filter: RowFilter::new(&segment.contents, selection.filter, &ranges)?,
            ranges,
            codes: segment.contents.code_reader(),
            estimator,
            offered: Vec::new(),
        }))
    }

    /// Returns the rows in the scope, including deleted ones.
    pub(super) fn scope_rows(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    /// Estimates the selected rows from a sample. It counts rows that only the filter's columns can reject.
    pub(super) fn estimate_selected_rows(&self) -> usize {
        let step = (self.scope_rows() / BLOCK_ROWS / SAMPLED_BLOCKS).max(1);
        let blocks = self.ranges.iter().flat_map(|rows| blocks_of(rows).map(move |block| (block, rows)));
        let selected = |(block, rows)| {
            (live_vectors(self.segment, block, rows) & self.filter.may_pass(block)).count_ones() as usize
        };

        blocks.step_by(step).map(selected).sum::<usize>() * step
    }

    /// Scans all rows in the scope. Returns an upper bound of the number of selected rows.
    pub(super) fn scan_all(&mut self, collector: &mut Collector<'a>) -> Result<usize, StorageError> {
        let mut selected_rows = 0;
        for rows in std::mem::take(&mut self.ranges) {
            selected_rows += dispatch!(Level::new(), simd => self.scan_rows(simd, collector, rows))?;
        }

        Ok(selected_rows)
    }

    /// Offers a row that has a vector, unless it was offered before. Returns false if the row is not selected.
    /// `probe` is the number of lists that the search has probed, including the one with this row.
    #[inline(always)]
    pub(super) fn offer_row<S: Simd>(
        &mut self,
        simd: S,
        collector: &mut Collector<'a>,
        row: usize,
        probe: usize,
    ) -> Result<bool, StorageError> {
        let block = row / BLOCK_ROWS;
        let bit = 1 << (row % BLOCK_ROWS);
        if self.offered_in(block) & bit != 0 {
            return Ok(true);
        }

        let range = self.ranges.get(self.ranges.partition_point(|rows| rows.end <= row));
        let is_in_scope = range.is_some_and(|rows| rows.start <= row) && self.segment.is_live(row);
        if !is_in_scope || self.filter.passing(block, bit & self.filter.may_pass(block))? == 0 {
            return Ok(false);
        }

        self.offered.resize(self.segment.contents.vector_rows.len(), 0);
        self.offered[block] |= bit;
        self.refine(simd, collector, block, bit, probe).map(|()| true)
    }

    #[inline(always)]
    fn scan_rows<S: Simd>(
        &mut self,
        simd: S,
        collector: &mut Collector<'a>,
        rows: Range<usize>,
    ) -> Result<usize, StorageError> {
        let segment = self.segment;
        let needs_scan = |selected: u32| selected.count_ones() > MAX_ROWS_WITHOUT_SCAN;

        let mut selected_rows = 0;
        let blocks = blocks_of(&rows);
        for block in blocks.clone() {
            self.stats.scanned += live_vectors(segment, block, &rows).count_ones() as usize;

            let may_pass = |block: usize| live_vectors(segment, block, &rows) & self.filter.may_pass(block);
            let mut selected = may_pass(block);
            selected_rows += selected.count_ones() as usize;

            if needs_scan(selected) {
                let following = (block + 1..blocks.end).take_while(|next| needs_scan(may_pass(*next)));
                let codes = self.codes.block(block, following)?;
                selected &= self.estimator.scan_block(simd, &codes, collector.threshold());
            }

            if selected != 0 {
                let passing = self.filter.passing(block, selected & !self.offered_in(block))?;
                self.refine(simd, collector, block, passing, 0)?;
            }
        }

        Ok(selected_rows)
    }

    /// Offers some of a block's rows to the collector, with their 4-bit estimates.
    #[inline(always)]
    fn refine<S: Simd>(
        &mut self,
        simd: S,
        collector: &mut Collector<'a>,
        block: usize,
        rows: u32,
        probe: usize,
    ) -> Result<(), StorageError> {
        self.stats.refined += rows.count_ones() as usize;
        let read_ahead_end = if rows.count_ones() >= MIN_ROWS_FOR_ONE_READ { end_of_rows(block, rows) } else { 0 };

        for row in rows_of(block, rows) {
            let (code, factors) = self.codes.code(row, row + 1..read_ahead_end)?;
            let estimate = self.estimator.refine(simd, code, &factors);
            collector.offer(Hit { scan: self.scan, location: Location::Segment(self.segment, row), estimate, probe });
        }

        Ok(())
    }

    #[inline(always)]
    fn offered_in(&self, block: usize) -> u32 {
        self.offered.get(block).copied().unwrap_or_default()
    }
}

impl fmt::Debug for SegmentScan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentScan").field("ranges", &self.ranges).finish_non_exhaustive()
    }
}

fn blocks_of(rows: &Range<usize>) -> Range<usize> {
    rows.start / BLOCK_ROWS..rows.end.div_ceil(BLOCK_ROWS)
}

/// Returns a bit for each row of a block that is live, has a vector, and is within `rows`.
#[inline(always)]
fn live_vectors(segment: &Segment, block: usize, rows: &Range<usize>) -> u32 {
    segment.live_mask(block, rows) & segment.contents.vector_rows[block]
}
