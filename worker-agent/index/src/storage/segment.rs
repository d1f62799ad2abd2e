//! A segment: an immutable file, and a copy-on-write bitmap of the rows that are still live.

use super::inverted::InvertedIndex;
use super::segment_file::{SegmentFile, SourceRow};
use super::{Row, RowId, StorageError, Store};
use crate::codes::{BLOCK_ROWS, rows_of};
use crate::selection::Selection;
use std::ops::{Add, Range};
use std::sync::Arc;

/// Rows in ID order. A clone shares the file, and later deletes do not affect it.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    pub(crate) contents: Arc<SegmentFile>,
    /// One word per block of 32 rows. A row's bit is cleared when the row is deleted.
    live: Arc<Vec<u32>>,
    /// The counts of the live rows.
    pub(crate) size: IndexSize,
}

impl Segment {
    /// Writes a segment of one or more rows in ID order.
    pub(super) fn create(store: &Store, code_bytes: usize, rows: &[Arc<Row>]) -> Result<Self, StorageError> {
        debug_assert!(rows.is_sorted_by(|a, b| a.id < b.id), "a segment is built from distinct rows in ID order");
        store.check_open_segments()?;

        let sources: Vec<SourceRow<'_>> = rows.iter().map(|row| SourceRow::Buffered(row)).collect();
        let inverted = InvertedIndex::build(rows)?;

        Ok(Self::new(SegmentFile::create(store, code_bytes, &sources, &inverted)?))
    }

    /// Returns a segment in which all rows are live.
    pub(super) fn new(contents: Arc<SegmentFile>) -> Self {
        let rows = contents.rows();
        let size = IndexSize {
            rows: rows as u64,
            vector_rows: contents.vector_rows.iter().map(|word| u64::from(word.count_ones())).sum(),
            text_rows: contents.lengths.iter().filter(|length| **length > 0).count() as u64,
            bytes: contents.file.bytes(),
            vector_bytes: contents.vector_bytes(),
        };

        Self { contents, live: Arc::new(vec![u32::MAX; rows.div_ceil(BLOCK_ROWS)]), size }
    }

    /// Marks the row with this ID as deleted. Returns true if it was live.
    pub(crate) fn delete(&mut self, id: &RowId) -> Result<bool, StorageError> {
        let Some(row) = self.contents.find(id)?.filter(|row| self.is_live(*row)) else { return Ok(false) };

        self.delete_row(row);
        Ok(true)
    }

    pub(super) fn delete_row(&mut self, row: usize) {
        assert!(self.is_live(row));
        Arc::make_mut(&mut self.live)[row / BLOCK_ROWS] &= !(1 << (row % BLOCK_ROWS));

        self.size.rows -= 1;
        self.size.vector_rows -= u64::from(self.contents.has_vector(row));
        self.size.text_rows -= u64::from(self.contents.lengths[row] > 0);
    }

    /// Returns the numbers of all rows, including deleted ones.
    pub(super) fn all_rows(&self) -> Range<usize> {
        0..self.contents.rows()
    }

    /// Returns the numbers of the rows in the selected namespaces, including deleted ones. Every
    /// search calls this first, so it also checks that the file is unchanged.
    pub(crate) fn ranges(&self, selection: &Selection<'_>) -> Result<Vec<Range<usize>>, StorageError> {
        self.check_readable()?;

        selection.row_ranges(|bound| self.contents.rows_before(bound))
    }

    /// Fails if the file was modified. A deleted file remains readable.
    pub(crate) fn check_readable(&self) -> Result<(), StorageError> {
        self.contents.file.check_readable()
    }

    /// Returns each block that has deleted rows, with a bit for each of them.
    pub(crate) fn deleted_masks(&self) -> Vec<(u32, u32)> {
        (0..).zip(self.live.iter()).map(|(block, live)| (block, !live)).filter(|(_, deleted)| *deleted != 0).collect()
    }

    /// Returns true if all rows in a result of [`Self::deleted_masks`] are deleted here too.
    pub(crate) fn has_deleted(&self, masks: &[(u32, u32)]) -> bool {
        masks.iter().all(|(block, deleted)| self.live[*block as usize] & deleted == 0)
    }

    /// Iterates over the live rows that have a vector.
    pub(crate) fn live_vector_rows(&self) -> impl Iterator<Item = usize> {
        let masks = self.live.iter().zip(&self.contents.vector_rows).map(|(live, has_vector)| live & has_vector);

        masks.enumerate().flat_map(|(block, mask)| rows_of(block, mask))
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

    /// Iterates over the deleted rows in a non-empty range. Reads 1 word per 32 rows.
    pub(crate) fn deleted_rows(&self, rows: Range<usize>) -> impl Iterator<Item = usize> {
        let has_deletes = self.size.rows < self.all_rows().len() as u64;
        let blocks = if has_deletes { rows.start / BLOCK_ROWS..rows.end.div_ceil(BLOCK_ROWS) } else { 0..0 };

        blocks.flat_map(move |block| rows_of(block, !self.live[block] & range_mask(block, &rows)))
    }
}

/// Returns a bit for each row of a block that is within `rows`. The two must overlap.
#[inline(always)]
fn range_mask(block: usize, rows: &Range<usize>) -> u32 {
    let first = block * BLOCK_ROWS;
    debug_assert!(first < rows.end && rows.start < first + BLOCK_ROWS, "the block overlaps the rows");

    let before = rows.start.saturating_sub(first);
    let after = (first + BLOCK_ROWS).saturating_sub(rows.end);

    (u32::MAX << before) & (u32::MAX >> after)
}

/// The size of an index. The row counts omit deleted rows, and the byte counts include them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexSize {
    /// The rows that have a vector or text.
    pub rows: u64,
    pub vector_rows: u64,
    pub text_rows: u64,
    /// The size of the segment files and of the buffer.
    pub bytes: u64,
    /// The part of `bytes` that holds vectors.
    pub vector_bytes: u64,
}

impl Add for IndexSize {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            rows: self.rows + other.rows,
            vector_rows: self.vector_rows + other.vector_rows,
            text_rows: self.text_rows + other.text_rows,
            bytes: self.bytes + other.bytes,
            vector_bytes: self.vector_bytes + other.vector_bytes,
        }
    }
}
