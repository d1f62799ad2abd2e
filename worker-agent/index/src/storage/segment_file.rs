//! The immutable contents of a segment, and their layout in its file.
//!
//! A *block* is 32 consecutive rows, which are scanned together. A scan reads the 1-bit codes of all
//! rows and the 4-bit codes of few, so the two are in separate sections. Numbers have the machine's
//! byte order.

use super::column::{Column, ColumnReader, SortedColumn};
use super::inverted::{InvertedIndex, NewInvertedIndex};
use super::sections::{Section, SectionReader, SectionWriter, Sections};
use super::store::{FileId, OpenFile, Store};
use super::{Row, RowId, StorageError};
use crate::codes::{BLOCK_ROWS, Block, Calibration, EncodedVector, RowFactors, StoredBlock};
use bytemuck::cast_slice;
use std::io::{self, Write};
use std::sync::Arc;

/// A page for each [`Block`].
const BLOCKS: &str = "blocks";
/// A page for each row: its [`RowFactors`] and then its 4-bit code.
const CODES: &str = "codes";
/// For each block, a word with a bit for each row that has a vector.
const VECTOR_ROWS: &str = "vector_rows";
/// For each row, the length of its text.
const LENGTHS: &str = "lengths";
/// For each row, its encoded ID.
const IDS: &str = "ids";
/// For each row, the strings that filters search in full.
const STORED_STRINGS: &str = "stored_strings";
/// A keyword search reads the strings of single rows. Smaller pages would need more memory for checksums.
const STRING_PAGE_BYTES: usize = 1 << 10;

/// An open segment file.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(super) file: Arc<OpenFile>,
    pub(crate) inverted: InvertedIndex,
    /// A word for each block, with a bit for each row that has a vector.
    pub(crate) vector_rows: Vec<u32>,
    /// The length of each row's text, which is 0 if the row has no terms.
    pub(crate) lengths: Vec<u32>,
    ids: SortedColumn,
    stored_strings: Column,
    blocks: Arc<Section>,
    codes: Arc<Section>,
}

/// Reads the codes of a segment.
#[derive(Debug)]
pub(crate) struct CodeReader<'a> {
    blocks: SectionReader<'a>,
    codes: SectionReader<'a>,
}

/// A row of a new segment. A merge reads each large value only when it writes it.
#[derive(Debug)]
pub(super) enum SourceRow<'a> {
    Buffered(&'a Row),
    Stored { segment: &'a SegmentFile, row: usize, id: RowId },
}

impl SegmentFile {
    /// Writes a segment. `rows` are in ID order, like the documents of `inverted`. `code_bytes` is the size
    /// of a 4-bit code, and 0 if the index has no vectors.
    pub(super) fn create(
        store: &Store,
        code_bytes: usize,
        rows: &[SourceRow<'_>],
        inverted: &NewInvertedIndex,
    ) -> Result<Arc<Self>, StorageError> {
        assert!(!rows.is_empty());

        store.create_segment(|out| {
            let mut sections = SectionWriter::new(out);
            inverted.write(&mut sections)?;

            SortedColumn::write(&mut sections, IDS, &rows.iter().map(SourceRow::id).collect::<Vec<_>>())?;
            sections.write_words(LENGTHS, &rows.iter().map(SourceRow::length).collect::<Vec<_>>())?;

            write_blocks(&mut sections, code_bytes, rows)?;
            write_codes(&mut sections, code_bytes, rows)?;

            let strings = rows.iter().map(SourceRow::stored_strings);
            Column::write(&mut sections, STORED_STRINGS, STRING_PAGE_BYTES, strings)?;
            sections.finish()
        })
    }

    pub(super) fn open(file: OpenFile) -> Result<Self, StorageError> {
        let file = Arc::new(file);
        let sections = Sections::parse(&file)?;

        let segment = Self {
            file,
            vector_rows: sections.words(VECTOR_ROWS)?,
            lengths: sections.words(LENGTHS)?,
            ids: SortedColumn::open(&sections, IDS)?,
            stored_strings: Column::open(&sections, STORED_STRINGS)?,
            blocks: sections.get(BLOCKS)?,
            codes: sections.get(CODES)?,
            inverted: InvertedIndex::open(sections)?,
        };

        let row_counts = [segment.lengths.len(), segment.stored_strings.rows(), segment.inverted.rows()];
        if row_counts != [segment.rows(); 3] {
            return Err(StorageError::Damaged("the sections have different numbers of rows".to_owned()));
        }
        Ok(segment)
    }

    pub(crate) fn file_id(&self) -> FileId {
        self.file.id
    }

    pub(crate) fn rows(&self) -> usize {
        self.ids.values.rows()
    }

    pub(crate) fn id(&self, row: usize) -> Result<RowId, StorageError> {
        self.ids.values.get(row).map(RowId)
    }

    /// Returns a reader of the encoded IDs.
    pub(super) fn id_reader(&self) -> ColumnReader<'_> {
        self.ids.values.reader()
    }

    /// Returns the number of the row with this ID.
    pub(super) fn find(&self, id: &RowId) -> Result<Option<usize>, StorageError> {
        Ok(self.ids.search(&id.0)?.ok())
    }

    /// Returns the number of rows whose encoded ID is less than `bound`.
    pub(super) fn rows_before(&self, bound: &[u8]) -> Result<usize, StorageError> {
        let (Ok(rows) | Err(rows)) = self.ids.search(bound)?;

        Ok(rows)
    }

    pub(crate) fn string_reader(&self) -> ColumnReader<'_> {
        self.stored_strings.reader()
    }

    pub(crate) fn code_reader(&self) -> CodeReader<'_> {
        CodeReader { blocks: self.blocks.reader(), codes: self.codes.reader() }
    }

    /// Returns the size of a 4-bit code, which is 0 if the index has no vectors.
    pub(super) fn code_bytes(&self) -> usize {
        self.codes.page_bytes() - RowFactors::BYTES
    }

    pub(super) fn has_vector(&self, row: usize) -> bool {
        self.vector_rows[row / BLOCK_ROWS] >> (row % BLOCK_ROWS) & 1 == 1
    }

    /// Returns the size of the sections that only vector searches read.
    pub(super) fn vector_bytes(&self) -> u64 {
        (self.blocks.len() + self.codes.len()) as u64
    }
}

impl CodeReader<'_> {
    /// Returns a block's 1-bit codes and factors. `following` has an item for each of the next blocks that the
    /// caller will read.
    #[inline(always)]
    pub(crate) fn block(&mut self, block: usize, following: impl Iterator) -> Result<StoredBlock<'_>, StorageError> {
        self.blocks.page(block, following).map(StoredBlock::new)
    }

    /// Returns a row's 4-bit code and factors. `following` has an item for each of the next rows to read ahead.
    #[inline(always)]
    pub(crate) fn code(&mut self, row: usize, following: impl Iterator) -> Result<(&[u8], RowFactors), StorageError> {
        let (factors, code) = self.codes.page(row, following)?.split_at(RowFactors::BYTES);
        let [along, squared_norm, coarse_scale, coarse_error, scale, error] = bytemuck::pod_read_unaligned(factors);

        let coarse = Calibration { scale: coarse_scale, error: coarse_error };
        Ok((code, RowFactors { along, squared_norm, coarse, fine: Calibration { scale, error } }))
    }
}

impl SourceRow<'_> {
    /// Returns the encoded ID.
    pub(super) fn id(&self) -> &[u8] {
        match self {
            Self::Buffered(row) => &row.id.0,
            Self::Stored { id, .. } => &id.0,
        }
    }

    fn length(&self) -> u32 {
        match self {
            Self::Buffered(row) => row.document.length(),
            Self::Stored { segment, row, .. } => segment.lengths[*row],
        }
    }

    fn stored_strings(&self) -> Result<Vec<u8>, StorageError> {
        match self {
            Self::Buffered(row) => Ok(row.attributes.stored_strings().to_vec()),
            Self::Stored { segment, row, .. } => segment.stored_strings.get(*row),
        }
    }

    fn vector(&self) -> Result<Option<EncodedVector>, StorageError> {
        match self {
            Self::Buffered(row) => Ok(row.vector.clone()),
            Self::Stored { segment, row, .. } if !segment.has_vector(*row) => Ok(None),
            Self::Stored { segment, row, .. } => {
                let mut reader = segment.code_reader();
                let (code, factors) = reader.code(*row, 0..0)?;

                Ok(Some(EncodedVector { code: code.to_vec(), factors }))
            }
        }
    }
}

/// Writes the sections `BLOCKS` and `VECTOR_ROWS`.
fn write_blocks(sections: &mut SectionWriter<impl Write>, code_bytes: usize, rows: &[SourceRow<'_>]) -> io::Result<()> {
    let mut vector_rows = Vec::new();

    sections.begin(BLOCKS, Block::stored_bytes(code_bytes));
    for block in rows.chunks(BLOCK_ROWS) {
        let mut codes = Block::new(code_bytes);
        let mut present = 0;
        for (lane, row) in block.iter().enumerate() {
            let Some(vector) = row.vector()? else { continue };
            codes.set(lane, &vector);
            present |= 1 << lane;
        }

        vector_rows.push(present);
        if code_bytes > 0 {
            codes.as_bytes().into_iter().try_for_each(|part| sections.append(part))?;
        }
    }

    sections.write_words(VECTOR_ROWS, &vector_rows)
}

fn write_codes(sections: &mut SectionWriter<impl Write>, code_bytes: usize, rows: &[SourceRow<'_>]) -> io::Result<()> {
    sections.begin(CODES, RowFactors::BYTES + code_bytes);
    for row in rows.iter().filter(|_| code_bytes > 0) {
        let EncodedVector { code, factors } = row.vector()?.unwrap_or_else(|| EncodedVector::zero(code_bytes));
        let RowFactors { along, squared_norm, coarse, fine } = factors;

        sections.append(cast_slice(&[along, squared_norm, coarse.scale, coarse.error, fine.scale, fine.error]))?;
        sections.append(&code)?;
    }

    Ok(())
}
