//! The rows of a quantized index's segment.
//!
//! A *block* is 32 consecutive rows, which are scanned together. A row's signature is a Bloom
//! filter of its tags and metadata.

use super::ids::{RowId, SortedIds};
use super::segment::{Segment, SegmentRows, SourceRow, live_rows_in_order};
use crate::codes::{BLOCK_ROWS, BlockFactors, Calibration, RowFactors, SignColumn, pack_signs};
use atoll_proto::internal::index::Signature;

/// An encoded row.
#[derive(Debug, Clone, Copy)]
pub(super) struct Row<'a> {
    pub(super) id: RowId<'a>,
    pub(super) code: &'a [u8],
    pub(super) factors: RowFactors,
    pub(super) signature: Signature,
}

/// A segment of a quantized index.
pub(crate) type VectorSegment = Segment<EncodedRows>;

/// Encoded rows in ID order.
#[derive(Debug)]
pub(crate) struct EncodedRows {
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

impl EncodedRows {
    /// Stores `count` rows in ascending ID order.
    pub(super) fn build<'a>(code_bytes: usize, count: usize, sorted: impl Iterator<Item = Row<'a>>) -> Self {
        let (blocks, columns) = (count.div_ceil(BLOCK_ROWS), code_bytes / 4);
        let mut rows = Self {
            code_bytes,
            ids: SortedIds::default(),
            signs: vec![[0; BLOCK_ROWS]; blocks * columns],
            block_factors: vec![BlockFactors::default(); blocks],
            codes: Vec::with_capacity(count * code_bytes),
            fine: Vec::with_capacity(count),
            signatures: Vec::with_capacity(count),
        };
        for (number, Row { id, code, factors, signature }) in sorted.enumerate() {
            let (block, lane) = (number / BLOCK_ROWS, number % BLOCK_ROWS);
            rows.ids.push(id);
            pack_signs(code, &mut rows.signs[block * columns..][..columns], lane);
            rows.block_factors[block].set(lane, &factors);
            rows.codes.extend_from_slice(code);
            rows.fine.push(factors.fine);
            rows.signatures.push(signature);
        }
        rows.ids.shrink_to_fit();
        rows
    }
}

impl SegmentRows for EncodedRows {
    fn ids(&self) -> &SortedIds {
        &self.ids
    }

    /// Rows are not re-encoded.
    fn merge(parts: &[&VectorSegment]) -> Self {
        let rows = live_rows_in_order(parts).map(|SourceRow { part, row, id }| {
            let (code, factors) = parts[part].code(row);
            Row { id, code, factors, signature: *parts[part].signature(row) }
        });
        Self::build(parts[0].rows.code_bytes, parts.iter().map(|part| part.live_rows()).sum(), rows)
    }

    fn memory_bytes(&self) -> usize {
        let Self { ids, signs, block_factors, codes, fine, signatures, code_bytes: _ } = self;
        let arrays = [size_of_val(&**signs), size_of_val(&**block_factors), codes.len(), size_of_val(&**fine)];
        ids.memory_bytes() + arrays.iter().sum::<usize>() + size_of_val(&**signatures)
    }
}

impl VectorSegment {
    #[inline(always)]
    pub(crate) fn signature(&self, row: usize) -> &Signature {
        &self.rows.signatures[row]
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
}
