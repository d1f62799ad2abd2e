//! The layout of a file of inverted lists.
//!
//! A list is a run of *entries*. An entry is a row's number and its 1-bit code. Each list starts a new
//! block, so a scan reads it with one system call.

use super::sections::{Section, SectionReader, SectionWriter, Sections};
use super::store::{ChecksumWriter, OpenFile};
use super::{FileId, StorageError, Store};
use crate::codes::{BLOCK_ROWS, Block, StoredBlock};
use std::io::{self, BufWriter};
use std::sync::Arc;

/// A page for each block: the [`RowNumbers`], and then the [`Block`].
const BLOCKS: &str = "blocks";
/// For each list, the number of its entries.
const LENGTHS: &str = "lengths";
const HEADER: &str = "header";
/// The centroids in full precision, which only an update reads.
const CENTROIDS: &str = "centroids";

type RowNumbers = [u32; BLOCK_ROWS];

/// An open file of inverted lists.
#[derive(Debug)]
pub(crate) struct ListFile {
    file: Arc<OpenFile>,
    sections: Sections,
    blocks: Arc<Section>,
    /// For each list, the number of its entries.
    pub(crate) lengths: Vec<u32>,
    first_blocks: Vec<usize>,
}

/// Reads the lists of a file.
#[derive(Debug)]
pub(crate) struct ListReader<'a> {
    file: &'a ListFile,
    blocks: SectionReader<'a>,
}

/// Up to 32 entries of a list.
#[derive(Debug)]
pub(crate) struct ListBlock<'a> {
    /// A bit for each lane that has an entry.
    pub(crate) lanes: u32,
    pub(crate) codes: StoredBlock<'a>,
    rows: &'a [[u8; size_of::<u32>()]],
}

/// Writes the lists one after the other.
pub(crate) struct ListWriter<'a> {
    sections: SectionWriter<&'a mut BufWriter<ChecksumWriter>>,
    code_bytes: usize,
    rows: RowNumbers,
    codes: Block,
    /// The entries of the current list.
    length: usize,
    lengths: Vec<u32>,
}

impl ListFile {
    /// Writes a file. `code_bytes` is the size of a 4-bit code, and `write_lists` adds the entries.
    pub(crate) fn create(
        store: &Store,
        code_bytes: usize,
        header: &[u8],
        centroids: &[f32],
        write_lists: impl FnOnce(&mut ListWriter<'_>) -> io::Result<()>,
    ) -> Result<Self, StorageError> {
        let file = store.create_lists(|out| {
            let mut sections = SectionWriter::new(out);
            sections.write_bytes(HEADER, header)?;
            sections.write_words(CENTROIDS, bytemuck::cast_slice(centroids))?;

            sections.begin(BLOCKS, size_of::<RowNumbers>() + Block::stored_bytes(code_bytes));
            let codes = Block::new(code_bytes);
            let mut writer =
                ListWriter { sections, code_bytes, rows: RowNumbers::default(), codes, length: 0, lengths: Vec::new() };
            write_lists(&mut writer)?;
            debug_assert_eq!(writer.length, 0, "the last list has been ended");

            writer.sections.write_words(LENGTHS, &writer.lengths)?;
            writer.sections.finish()
        })?;

        Self::parse(file)
    }

    /// Opens a file, and verifies its checksum.
    pub(crate) fn open(store: &Store, id: FileId) -> Result<Self, StorageError> {
        Self::parse(store.open_lists(id)?)
    }

    fn parse(file: OpenFile) -> Result<Self, StorageError> {
        let file = Arc::new(file);
        let sections = Sections::parse(&file)?;
        let lengths = sections.words(LENGTHS)?;

        let mut first_blocks = Vec::with_capacity(lengths.len());
        let mut blocks = 0;
        for length in &lengths {
            first_blocks.push(blocks);
            blocks += (*length as usize).div_ceil(BLOCK_ROWS);
        }

        Ok(Self { file, blocks: sections.get(BLOCKS)?, sections, lengths, first_blocks })
    }

    pub(crate) fn id(&self) -> FileId {
        self.file.id
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    pub(crate) fn header(&self) -> Result<Vec<u8>, StorageError> {
        self.sections.bytes(HEADER)
    }

    pub(crate) fn centroids(&self) -> Result<Vec<f32>, StorageError> {
        Ok(self.sections.words(CENTROIDS)?.into_iter().map(f32::from_bits).collect())
    }

    /// Fails if the file was deleted or modified, or has failed a read.
    pub(crate) fn check_unchanged(&self) -> Result<(), StorageError> {
        self.file.check_unchanged()
    }

    /// Fails if the file was modified, or has failed a read.
    pub(crate) fn reader(&self) -> Result<ListReader<'_>, StorageError> {
        self.file.check_readable()?;

        Ok(ListReader { file: self, blocks: self.blocks.reader() })
    }
}

impl ListReader<'_> {
    /// Returns the number of a list's blocks.
    pub(crate) fn blocks(&self, list: usize) -> usize {
        (self.file.lengths[list] as usize).div_ceil(BLOCK_ROWS)
    }

    /// Returns one of a list's blocks, and reads ahead for its later ones.
    #[inline(always)]
    pub(crate) fn block(&mut self, list: usize, block: usize) -> Result<ListBlock<'_>, StorageError> {
        let entries = (self.file.lengths[list] as usize - block * BLOCK_ROWS).min(BLOCK_ROWS);
        let following = block + 1..self.blocks(list);

        let page = self.blocks.page(self.file.first_blocks[list] + block, following)?;
        let (rows, codes) = page.split_at(size_of::<RowNumbers>());

        Ok(ListBlock {
            lanes: u32::MAX >> (BLOCK_ROWS - entries),
            codes: StoredBlock::new(codes),
            rows: rows.as_chunks().0,
        })
    }
}

impl ListBlock<'_> {
    /// Returns the row number of an entry.
    #[inline(always)]
    pub(crate) fn row(&self, lane: usize) -> u32 {
        u32::from_ne_bytes(self.rows[lane])
    }
}

impl ListWriter<'_> {
    /// Adds an entry to the current list. `set_code` must fill the given lane of the block.
    pub(crate) fn push(&mut self, row: u32, set_code: impl FnOnce(&mut Block, usize)) -> io::Result<()> {
        let lane = self.length % BLOCK_ROWS;
        self.rows[lane] = row;
        set_code(&mut self.codes, lane);
        self.length += 1;

        if lane + 1 == BLOCK_ROWS { self.write_block() } else { Ok(()) }
    }

    /// Ends the current list, and begins the next.
    pub(crate) fn end_list(&mut self) -> io::Result<()> {
        if !self.length.is_multiple_of(BLOCK_ROWS) {
            self.write_block()?;
        }

        self.lengths.push(std::mem::take(&mut self.length) as u32);
        Ok(())
    }

    fn write_block(&mut self) -> io::Result<()> {
        let rows = std::mem::take(&mut self.rows);
        let codes = std::mem::replace(&mut self.codes, Block::new(self.code_bytes));

        self.sections.append(bytemuck::bytes_of(&rows))?;
        codes.as_bytes().into_iter().try_for_each(|part| self.sections.append(part))
    }
}
