//! The immutable contents of a segment, and their layout in its file.
//!
//! A *block* is 32 consecutive rows, which are scanned together. A scan reads the 1-bit codes of all
//! rows and the 4-bit codes of few, so the two are in separate sections. Numbers have the machine's
//! byte order.

use super::column::Column;
use super::inverted::{InvertedIndex, NewInvertedIndex};
use super::sections::{Section, SectionWriter, Sections};
use super::store::{Access, MappedFile, Store};
use super::{RowId, StorageError};
use crate::codes::{BLOCK_ROWS, BlockFactors, Calibration, RowFactors, SignColumn, pack_signs};
use bytemuck::cast_slice;
use std::io::{self, Write};
use std::sync::Arc;

/// A page for each block: its [`BlockFactors`] and then its 1-bit codes.
const BLOCKS: &str = "blocks";
/// A page for each row: its [`RowFactors`] and then its 4-bit code.
const CODES: &str = "codes";
/// For each block, a word with a bit for each row that has a vector.
const VECTOR_ROWS: &str = "vector_rows";
/// For each row, the length of its text.
const LENGTHS: &str = "lengths";
/// For each row, its encoded ID.
const IDS: &str = "ids";

/// An open segment file.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(super) file: Arc<MappedFile>,
    pub(crate) inverted: InvertedIndex,
    /// A word for each block, with a bit for each row that has a vector.
    pub(crate) vector_rows: Vec<u32>,
    /// The length of each row's text, which is 0 if the row has no terms.
    pub(crate) lengths: Vec<u32>,
    ids: Column,
    blocks: Arc<Section>,
    codes: Arc<Section>,
}

/// The values of one row that are not in the inverted index.
#[derive(Debug, Clone, Copy)]
pub(super) struct RowValues<'a> {
    /// The encoded ID.
    pub(super) id: &'a [u8],
    /// The 4-bit code and its factors.
    pub(super) vector: Option<(&'a [u8], RowFactors)>,
    pub(super) length: u32,
}

impl SegmentFile {
    /// Writes a segment. `rows` are in ID order, like the documents of `inverted`. `code_bytes` is the size
    /// of a 4-bit code, and 0 if the index has no vectors.
    pub(super) fn create(
        store: &Store,
        code_bytes: usize,
        rows: &[RowValues<'_>],
        inverted: &NewInvertedIndex,
    ) -> Result<Arc<Self>, StorageError> {
        assert!(!rows.is_empty() && rows.is_sorted_by(|a, b| a.id < b.id));

        store.create_segment(|out| {
            let mut sections = SectionWriter::new(out);
            inverted.write(&mut sections)?;

            Column::write(&mut sections, IDS, rows.iter().map(|row| row.id))?;
            sections.write_words(LENGTHS, &rows.iter().map(|row| row.length).collect::<Vec<_>>())?;

            write_blocks(&mut sections, code_bytes, rows)?;
            write_codes(&mut sections, code_bytes, rows)?;
            sections.finish()
        })
    }

    pub(super) fn open(file: MappedFile) -> Result<Self, StorageError> {
        let file = Arc::new(file);
        let sections = Sections::parse(&file)?;

        let segment = Self {
            file,
            vector_rows: sections.words(VECTOR_ROWS)?,
            lengths: sections.words(LENGTHS)?,
            ids: Column::open(&sections, IDS)?,
            blocks: sections.get(BLOCKS)?,
            codes: sections.get(CODES)?,
            inverted: InvertedIndex::open(sections)?,
        };

        if segment.lengths.len() != segment.rows() || segment.inverted.rows() != segment.rows() {
            return Err(StorageError::Damaged("the sections have different numbers of rows".to_owned()));
        }
        Ok(segment)
    }

    pub(super) fn rows(&self) -> usize {
        self.ids.rows()
    }

    pub(crate) fn id(&self, row: usize) -> Result<RowId, StorageError> {
        Ok(RowId(self.ids.get(row)?.to_vec()))
    }

    /// Returns the number of the row with this ID.
    pub(super) fn find(&self, id: &RowId) -> Result<Option<usize>, StorageError> {
        let row = self.rows_before(&id.0)?;

        Ok((row < self.rows() && self.ids.get(row)? == id.0).then_some(row))
    }

    /// Returns the number of rows whose encoded ID is less than `bound`.
    pub(super) fn rows_before(&self, bound: &[u8]) -> Result<usize, StorageError> {
        self.ids.rows_before(bound)
    }

    /// Returns a block's 1-bit codes and factors.
    #[inline(always)]
    pub(crate) fn block(&self, block: usize) -> Result<(&[SignColumn], &BlockFactors), StorageError> {
        let (factors, signs) = self.blocks.page(block, Access::Sequential)?.split_at(size_of::<BlockFactors>());

        Ok((signs.as_chunks().0, bytemuck::from_bytes(factors)))
    }

    /// Returns a row's 4-bit code and factors.
    #[inline(always)]
    pub(crate) fn code(&self, row: usize) -> Result<(&[u8], RowFactors), StorageError> {
        let (factors, code) = self.codes.page(row, Access::Random)?.split_at(RowFactors::BYTES);
        let [along, squared_norm, coarse_scale, coarse_error, scale, error] = bytemuck::pod_read_unaligned(factors);

        let coarse = Calibration { scale: coarse_scale, error: coarse_error };
        Ok((code, RowFactors { along, squared_norm, coarse, fine: Calibration { scale, error } }))
    }

    /// Prefetches the data that [`Self::code`] reads.
    #[inline(always)]
    pub(crate) fn prefetch_code(&self, row: usize) {
        self.codes.prefetch(row);
    }

    /// Returns the size of a 4-bit code, which is 0 if the index has no vectors.
    pub(super) fn code_bytes(&self) -> usize {
        self.codes.page_bytes() - RowFactors::BYTES
    }

    pub(super) fn has_vector(&self, row: usize) -> bool {
        self.vector_rows[row / BLOCK_ROWS] >> (row % BLOCK_ROWS) & 1 == 1
    }

    pub(super) fn row(&self, row: usize) -> Result<RowValues<'_>, StorageError> {
        let vector = self.has_vector(row).then(|| self.code(row)).transpose()?;

        Ok(RowValues { id: self.ids.get(row)?, vector, length: self.lengths[row] })
    }

    /// Returns the size of the sections that only vector searches read.
    pub(super) fn vector_bytes(&self) -> u64 {
        (self.blocks.len() + self.codes.len()) as u64
    }
}

/// Writes the sections `BLOCKS` and `VECTOR_ROWS`.
fn write_blocks(sections: &mut SectionWriter<impl Write>, code_bytes: usize, rows: &[RowValues<'_>]) -> io::Result<()> {
    let columns = code_bytes / 4;
    let mut vector_rows = Vec::new();

    sections.begin(BLOCKS, size_of::<BlockFactors>() + columns * size_of::<SignColumn>())?;
    for block in rows.chunks(BLOCK_ROWS) {
        let mut signs = vec![[0; BLOCK_ROWS]; columns];
        let mut factors = BlockFactors::default();
        let mut present = 0;
        for (lane, row) in block.iter().enumerate() {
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

    sections.write_words(VECTOR_ROWS, &vector_rows)
}

fn write_codes(sections: &mut SectionWriter<impl Write>, code_bytes: usize, rows: &[RowValues<'_>]) -> io::Result<()> {
    let empty_code = vec![0; code_bytes];

    sections.begin(CODES, RowFactors::BYTES + code_bytes)?;
    for row in rows.iter().filter(|_| code_bytes > 0) {
        let (code, factors) = row.vector.unwrap_or((&empty_code, RowFactors::default()));
        let RowFactors { along, squared_norm, coarse, fine } = factors;

        sections.append(cast_slice(&[along, squared_norm, coarse.scale, coarse.error, fine.scale, fine.error]))?;
        sections.append(code)?;
    }

    Ok(())
}
