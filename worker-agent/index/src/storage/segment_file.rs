//! The immutable contents of a segment, and their layout in its file.
//!
//! A *block* is 32 consecutive rows, which are scanned together. A scan reads the 1-bit codes of all
//! rows and the 4-bit codes of few, so the two are in separate sections. Numbers have the machine's
//! byte order.

use super::StorageError;
use super::inverted::{InvertedFiles, InvertedIndex};
use super::sections::{SectionWriter, Sections};
use super::store::{Access, MappedFile, Store};
use crate::codes::{BLOCK_ROWS, BlockFactors, Calibration, RowFactors, SignColumn, pack_signs};
use bytemuck::cast_slice;
use std::io::{self, Write};
use std::sync::Arc;
use tantivy::directory::OwnedBytes;

/// For each block, its [`BlockFactors`] and then its 1-bit codes.
const BLOCKS: &str = "blocks";
/// For each row, its [`RowFactors`] and then its 4-bit code.
const CODES: &str = "codes";
/// For each block, a word with a bit for each row that has a vector.
const VECTOR_ROWS: &str = "vector_rows";
/// For each row, the length of its text.
const LENGTHS: &str = "lengths";

/// An open segment file.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(super) file: MappedFile,
    pub(crate) inverted: InvertedIndex,
    /// The size of a 4-bit code. 0 if the index has no vectors.
    pub(super) code_bytes: usize,
    blocks: OwnedBytes,
    codes: OwnedBytes,
    vector_rows: OwnedBytes,
    lengths: OwnedBytes,
}

/// The codes of a segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Codes<'a> {
    code_bytes: usize,
    blocks: &'a [u8],
    codes: &'a [u8],
}

/// The values of one row that are not in the inverted index.
#[derive(Debug, Clone, Copy)]
pub(super) struct RowValues<'a> {
    /// The 4-bit code and its factors.
    pub(super) vector: Option<(&'a [u8], RowFactors)>,
    pub(super) length: u32,
}

impl SegmentFile {
    /// Writes a segment. `rows` are in ID order, like the documents of `inverted`.
    pub(super) fn create<'a>(
        store: &Store,
        code_bytes: usize,
        rows: impl Iterator<Item = RowValues<'a>> + Clone,
        inverted: InvertedFiles,
    ) -> Result<Arc<Self>, StorageError> {
        store.create_segment(|out| {
            let mut sections = SectionWriter::new(out);
            for (name, bytes) in inverted {
                sections.begin(&name)?;
                sections.append(&bytes)?;
            }

            sections.begin(LENGTHS)?;
            rows.clone().try_for_each(|row| sections.append(&row.length.to_ne_bytes()))?;

            write_blocks(&mut sections, code_bytes, rows.clone())?;
            write_codes(&mut sections, code_bytes, rows)?;
            sections.finish()
        })
    }

    pub(super) fn open(file: MappedFile) -> Result<Self, StorageError> {
        let scanned = Sections::parse(&file.contents(Access::Sequential))?;
        let sections = Sections::parse(&file.contents(Access::Random))?;
        let inverted = InvertedIndex::open(sections.clone())?;
        let codes = sections.get(CODES)?;

        let segment = Self {
            code_bytes: (codes.len() / inverted.rows().max(1)).saturating_sub(RowFactors::BYTES),
            blocks: scanned.get(BLOCKS)?,
            vector_rows: scanned.get(VECTOR_ROWS)?,
            lengths: scanned.get(LENGTHS)?,
            codes,
            inverted,
            file,
        };

        if segment.lengths().len() != segment.inverted.rows() {
            return Err(StorageError::Damaged("the sections have different numbers of rows".to_owned()));
        }
        Ok(segment)
    }

    pub(crate) fn codes(&self) -> Codes<'_> {
        Codes { code_bytes: self.code_bytes, blocks: &self.blocks, codes: &self.codes }
    }

    /// Returns a word for each block, with a bit for each row that has a vector.
    pub(crate) fn vector_rows(&self) -> &[u32] {
        cast_slice(&self.vector_rows)
    }

    /// Returns the length of each row's text, which is 0 if the row has no terms.
    pub(crate) fn lengths(&self) -> &[u32] {
        cast_slice(&self.lengths)
    }

    pub(super) fn has_vector(&self, row: usize) -> bool {
        self.vector_rows()[row / BLOCK_ROWS] >> (row % BLOCK_ROWS) & 1 == 1
    }

    pub(super) fn row(&self, row: usize) -> RowValues<'_> {
        RowValues { vector: self.has_vector(row).then(|| self.codes().code(row)), length: self.lengths()[row] }
    }

    /// Returns the size of the sections that only vector searches read.
    pub(super) fn vector_bytes(&self) -> u64 {
        (self.blocks.len() + self.codes.len()) as u64
    }
}

impl<'a> Codes<'a> {
    /// Returns a block's 1-bit codes and factors.
    #[inline(always)]
    pub(crate) fn block(self, block: usize) -> (&'a [SignColumn], &'a BlockFactors) {
        let block_bytes = size_of::<BlockFactors>() + self.code_bytes / 4 * BLOCK_ROWS;
        let (factors, signs) = self.blocks[block * block_bytes..][..block_bytes].split_at(size_of::<BlockFactors>());

        (signs.as_chunks().0, bytemuck::from_bytes(factors))
    }

    /// Returns a row's 4-bit code and factors.
    #[inline(always)]
    pub(crate) fn code(self, row: usize) -> (&'a [u8], RowFactors) {
        let (factors, code) = self.record(row).split_at(RowFactors::BYTES);
        let [along, squared_norm, coarse_scale, coarse_error, scale, error] = bytemuck::pod_read_unaligned(factors);

        let coarse = Calibration { scale: coarse_scale, error: coarse_error };
        (code, RowFactors { along, squared_norm, coarse, fine: Calibration { scale, error } })
    }

    /// Prefetches the data that [`Self::code`] reads. It uses plain loads, because prefetch
    /// instructions are `unsafe`.
    #[inline(always)]
    pub(crate) fn prefetch(self, row: usize) {
        let record = self.record(row);
        let cache_lines = record.iter().step_by(64).chain(record.last());

        std::hint::black_box(cache_lines.fold(0, |sum, byte| sum | byte));
    }

    #[inline(always)]
    fn record(self, row: usize) -> &'a [u8] {
        let record_bytes = RowFactors::BYTES + self.code_bytes;

        &self.codes[row * record_bytes..][..record_bytes]
    }
}

/// Writes the sections `BLOCKS` and `VECTOR_ROWS`.
fn write_blocks<'a>(
    sections: &mut SectionWriter<impl Write>,
    code_bytes: usize,
    rows: impl Iterator<Item = RowValues<'a>>,
) -> io::Result<()> {
    let mut rows = rows.peekable();
    let mut vector_rows: Vec<u32> = Vec::new();

    sections.begin(BLOCKS)?;
    while rows.peek().is_some() {
        let mut signs = vec![[0; BLOCK_ROWS]; code_bytes / 4];
        let mut factors = BlockFactors::default();
        let mut present = 0;
        for (lane, row) in rows.by_ref().take(BLOCK_ROWS).enumerate() {
            let Some((code, row_factors)) = row.vector else { continue };
            pack_signs(code, &mut signs, lane);
            row_factors.store_coarse(&mut factors, lane);
            present |= 1 << lane;
        }

        vector_rows.push(present);
        if code_bytes > 0 {
            sections.append(bytemuck::bytes_of(&factors))?;
            sections.append(signs.as_flattened())?;
        }
    }

    sections.begin(VECTOR_ROWS)?;
    sections.append(cast_slice(&vector_rows))
}

fn write_codes<'a>(
    sections: &mut SectionWriter<impl Write>,
    code_bytes: usize,
    rows: impl Iterator<Item = RowValues<'a>>,
) -> io::Result<()> {
    let empty_code = vec![0; code_bytes];

    sections.begin(CODES)?;
    for row in rows.filter(|_| code_bytes > 0) {
        let (code, factors) = row.vector.unwrap_or((&empty_code, RowFactors::default()));
        let RowFactors { along, squared_norm, coarse, fine } = factors;

        sections.append(cast_slice(&[along, squared_norm, coarse.scale, coarse.error, fine.scale, fine.error]))?;
        sections.append(code)?;
    }

    Ok(())
}
