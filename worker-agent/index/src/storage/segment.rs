//! A segment: immutable encoded rows, and a copy-on-write bitmap of the rows that are still live.
//!
//! A *block* is 32 consecutive rows, which are scanned together. A row's signature is a Bloom
//! filter of its tags and metadata.

use super::ids::{RowId, Scope, SortedIds};
use crate::codes::{BLOCK_ROWS, BlockFactors, Calibration, RowFactors, SignColumn, pack_signs};
use atoll_proto::internal::quantized::Signature;
use std::ops::Range;
use std::sync::Arc;

/// An encoded row.
#[derive(Debug, Clone, Copy)]
pub(super) struct Row<'a> {
    pub(super) id: RowId<'a>,
    pub(super) code: &'a [u8],
    pub(super) factors: RowFactors,
    pub(super) signature: Signature,
}

/// Rows in ID order. A clone shares the rows, and later deletes do not affect it.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    rows: Arc<EncodedRows>,
    /// One word per block, and one bit per live row.
    live: Arc<Vec<u32>>,
    live_rows: usize,
}

#[derive(Debug)]
struct EncodedRows {
    code_bytes: usize,
    ids: SortedIds,
    /// The 1-bit codes, block after block.
    signs: Vec<SignColumn>,
    block_factors: Vec<BlockFactors>,
    /// The 4-bit codes, row after row.
    codes: Vec<u8>,
    fine: Vec<Calibration>,
    signatures: Vec<Signature>,
}

impl Segment {
    /// Builds a segment from `count` rows in ascending ID order.
    pub(super) fn build<'a>(code_bytes: usize, count: usize, sorted: impl Iterator<Item = Row<'a>>) -> Self {
        let (blocks, columns) = (count.div_ceil(BLOCK_ROWS), code_bytes / 4);
        let mut rows = EncodedRows {
            code_bytes,
            ids: SortedIds::default(),
            signs: vec![[0; BLOCK_ROWS]; blocks * columns],
            block_factors: vec![BlockFactors::default(); blocks],
            codes: Vec::with_capacity(count * code_bytes),
            fine: Vec::with_capacity(count),
            signatures: Vec::with_capacity(count),
        };
        let mut live = vec![0; blocks];
        for (number, Row { id, code, factors, signature }) in sorted.enumerate() {
            let (block, lane) = (number / BLOCK_ROWS, number % BLOCK_ROWS);
            rows.ids.push(id);
            pack_signs(code, &mut rows.signs[block * columns..][..columns], lane);
            rows.block_factors[block].set(lane, &factors);
            rows.codes.extend_from_slice(code);
            rows.fine.push(factors.fine);
            rows.signatures.push(signature);
            live[block] |= 1 << lane;
        }
        rows.ids.shrink_to_fit();
        Self { live_rows: rows.ids.len(), rows: Arc::new(rows), live: Arc::new(live) }
    }

    /// Returns a segment with the live rows of both segments. Rows are not re-encoded.
    pub(super) fn merge(&self, other: &Self) -> Self {
        let (mut left, mut right) = (self.iter().peekable(), other.iter().peekable());
        let merged = std::iter::from_fn(|| match (left.peek(), right.peek()) {
            (Some(a), Some(b)) if b.id < a.id => right.next(),
            (Some(_), _) => left.next(),
            (None, _) => right.next(),
        });
        Self::build(self.rows.code_bytes, self.live_rows + other.live_rows, merged)
    }

    /// Returns a segment without the deleted rows.
    pub(super) fn purge(&self) -> Self {
        Self::build(self.rows.code_bytes, self.live_rows, self.iter())
    }

    /// Marks the row with this ID as deleted, if the segment has it.
    pub(super) fn delete(&mut self, id: RowId<'_>) {
        if let Some(row) = self.rows.ids.find(id).filter(|row| self.is_live(*row)) {
            Arc::make_mut(&mut self.live)[row / BLOCK_ROWS] &= !(1 << (row % BLOCK_ROWS));
            self.live_rows -= 1;
        }
    }

    pub(super) fn live_rows(&self) -> usize {
        self.live_rows
    }

    pub(super) fn deleted_rows(&self) -> usize {
        self.rows.ids.len() - self.live_rows
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let EncodedRows { ids, signs, block_factors, codes, fine, signatures, code_bytes: _ } = &*self.rows;
        let arrays = [size_of_val(&**signs), size_of_val(&**block_factors), codes.len(), size_of_val(&**fine)];
        ids.memory_bytes() + arrays.iter().sum::<usize>() + size_of_val(&**signatures) + size_of_val(&**self.live)
    }

    /// Returns the row numbers in a scope and outside the `excluded` namespaces, including deleted
    /// rows.
    pub(crate) fn ranges(&self, scope: Scope<'_>, excluded: &[&str]) -> Vec<Range<usize>> {
        let mut ranges = self.rows.ids.ranges(scope);
        // A namespace lies entirely inside one range, or outside all of them.
        for gap in self.rows.ids.ranges(Scope::Namespaces(excluded)) {
            let position = ranges.partition_point(|rows| rows.end <= gap.start);
            if let Some(rows) = ranges.get(position).filter(|rows| rows.start <= gap.start).cloned() {
                let rest = [rows.start..gap.start, gap.end..rows.end];
                ranges.splice(position..=position, rest.into_iter().filter(|rows| !rows.is_empty()));
            }
        }
        ranges
    }

    #[inline(always)]
    pub(crate) fn signature(&self, row: usize) -> &Signature {
        &self.rows.signatures[row]
    }

    pub(crate) fn id(&self, row: usize) -> RowId<'_> {
        self.rows.ids.get(row)
    }

    /// Returns a bit for each row of a block that is live and within `rows`. The two must overlap.
    #[inline(always)]
    pub(crate) fn live_mask(&self, block: usize, rows: &Range<usize>) -> u32 {
        let first = block * BLOCK_ROWS;
        let (before, after) = (rows.start.saturating_sub(first), (first + BLOCK_ROWS).saturating_sub(rows.end));
        self.live[block] & (u32::MAX << before) & (u32::MAX >> after)
    }

    /// Returns a block's 1-bit codes and factors.
    #[inline(always)]
    pub(crate) fn block(&self, block: usize) -> (&[SignColumn], &BlockFactors) {
        let columns = self.rows.code_bytes / 4;
        (&self.rows.signs[block * columns..][..columns], &self.rows.block_factors[block])
    }

    /// Prefetches the data that [`Self::code`] reads. It uses plain loads, because prefetch
    /// instructions are `unsafe`.
    #[inline(always)]
    pub(crate) fn prefetch(&self, row: usize) {
        let EncodedRows { code_bytes, codes, fine, .. } = &*self.rows;
        let code = &codes[row * code_bytes..][..*code_bytes];
        let cache_lines = code.iter().step_by(64).chain(code.last());
        std::hint::black_box((cache_lines.fold(0, |sum, byte| sum | byte), fine[row].scale));
    }

    /// Returns a row's 4-bit code and factors.
    #[inline(always)]
    pub(crate) fn code(&self, row: usize) -> (&[u8], RowFactors) {
        let EncodedRows { code_bytes, block_factors, codes, fine, .. } = &*self.rows;
        (&codes[row * code_bytes..][..*code_bytes], block_factors[row / BLOCK_ROWS].get(row % BLOCK_ROWS, fine[row]))
    }

    fn is_live(&self, row: usize) -> bool {
        self.live[row / BLOCK_ROWS] >> (row % BLOCK_ROWS) & 1 == 1
    }

    fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        self.rows.ids.iter().enumerate().filter(|(row, _)| self.is_live(*row)).map(|(row, id)| {
            let (code, factors) = self.code(row);
            Row { id, code, factors, signature: *self.signature(row) }
        })
    }
}
