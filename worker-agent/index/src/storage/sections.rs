//! A file of named sections, followed by their table of contents and its length.
//!
//! A section is divided into *pages*, and each page has a CRC-32. Every read verifies the pages that
//! it covers in the file, because the kernel can evict a cached page at any time, and a disk can then return other
//! contents without an error. The table of contents holds the checksums, and stays in memory.
//!
//! A reader ignores the sections that it does not know, so a segment can gain new ones.

use super::StorageError;
use super::cache::{CacheSlot, SYSTEM_CALL_BYTES};
use super::store::OpenFile;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;
use tantivy::directory::OwnedBytes;

/// A reader reads ahead by at most this size, which stays in the CPU's cache.
pub(super) const MAX_READ_AHEAD_BYTES: usize = 64 << 10;
/// The page size of a section that is only read as a whole.
const LARGE_PAGE_BYTES: usize = 64 << 10;

/// Writes the sections one after the other.
pub(super) struct SectionWriter<W> {
    out: W,
    offset: usize,
    contents: Vec<(String, Layout)>,
}

/// The sections of a file, by name.
#[derive(Debug, Clone)]
pub(super) struct Sections(BTreeMap<String, Arc<Section>>);

/// One section of a file.
#[derive(Debug)]
pub(super) struct Section {
    file: Arc<OpenFile>,
    layout: Layout,
    pub(super) slot: CacheSlot,
}

/// Reads a section through a buffer, so that one system call can serve neighbouring reads.
#[derive(Debug)]
pub(super) struct SectionReader<'a> {
    section: &'a Arc<Section>,
    /// The whole section, if it is cached. The buffer is then unused.
    cached: Option<OwnedBytes>,
    buffer: Vec<u8>,
    /// The offsets in the section of the verified bytes at the start of `buffer`.
    buffered: Range<usize>,
    /// The end of the last read, and the cost that all reads would have without the cache.
    position: usize,
    cost_bytes: usize,
}

/// A section's entry in the table of contents.
#[derive(Debug, Serialize, Deserialize)]
struct Layout {
    /// The offsets in the file.
    bytes: Range<usize>,
    /// Only the last page can be shorter.
    page_bytes: usize,
    checksums: Vec<u32>,
}

impl<W: Write> SectionWriter<W> {
    pub(super) fn new(out: W) -> Self {
        Self { out, offset: 0, contents: Vec::new() }
    }

    /// Ends the current section, and begins the next. `page_bytes` should be the size of a typical read.
    pub(super) fn begin(&mut self, name: &str, page_bytes: usize) {
        assert!(page_bytes > 0);
        debug_assert!(self.contents.iter().all(|(other, _)| other != name), "the sections have distinct names");

        let bytes = self.offset..self.offset;
        self.contents.push((name.to_owned(), Layout { bytes, page_bytes, checksums: Vec::new() }));
    }

    /// Appends to the current section.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;

        self.offset += bytes.len();
        self.contents.last_mut().expect("a section has begun").1.append(bytes);
        Ok(())
    }

    /// Writes a section that [`Sections::bytes`] reads.
    pub(super) fn write_bytes(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.begin(name, LARGE_PAGE_BYTES);

        self.append(bytes)
    }

    /// Writes a section that [`Sections::words`] reads.
    pub(super) fn write_words(&mut self, name: &str, words: &[u32]) -> io::Result<()> {
        self.write_bytes(name, bytemuck::cast_slice(words))
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        let contents = postcard::to_vec(&self.contents).map_err(io::Error::other)?;

        self.out.write_all(&contents)?;
        self.out.write_all(&(contents.len() as u32).to_le_bytes())
    }
}

impl Layout {
    fn append(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let filled = self.bytes.len() % self.page_bytes;
            let (in_page, rest) = bytes.split_at(bytes.len().min(self.page_bytes - filled));

            let so_far = if filled > 0 { self.checksums.pop() } else { None };
            let mut hasher = crc32fast::Hasher::new_with_initial(so_far.unwrap_or_default());
            hasher.update(in_page);
            self.checksums.push(hasher.finalize());

            self.bytes.end += in_page.len();
            bytes = rest;
        }
    }

    fn fits(&self, file_bytes: usize) -> bool {
        self.bytes.start <= self.bytes.end
            && self.bytes.end <= file_bytes
            && self.page_bytes > 0
            && self.checksums.len() == self.bytes.len().div_ceil(self.page_bytes)
    }
}

impl Sections {
    pub(super) fn parse(file: &Arc<OpenFile>) -> Result<Self, StorageError> {
        let invalid = || StorageError::Damaged("the table of contents is invalid".to_owned());

        let mut length = [0; size_of::<u32>()];
        let end = file.content_bytes().checked_sub(length.len()).ok_or_else(invalid)?;
        file.read_at(&mut length, end)?;

        let start = end.checked_sub(u32::from_le_bytes(length) as usize).ok_or_else(invalid)?;
        let mut contents = vec![0; end - start];
        file.read_at(&mut contents, start)?;

        let mut sections = BTreeMap::new();
        for (name, layout) in postcard::from_bytes::<Vec<(String, Layout)>>(&contents)? {
            if !layout.fits(start) {
                return Err(invalid());
            }
            sections.insert(name, Arc::new(Section { file: Arc::clone(file), layout, slot: CacheSlot::default() }));
        }

        Ok(Self(sections))
    }

    pub(super) fn get(&self, name: &str) -> Result<Arc<Section>, StorageError> {
        self.0.get(name).cloned().ok_or_else(|| StorageError::Damaged(format!("the section {name} is missing")))
    }

    /// Copies a section into memory.
    pub(super) fn bytes(&self, name: &str) -> Result<Vec<u8>, StorageError> {
        self.get(name)?.read_all()
    }

    /// Copies a section of 32-bit numbers into memory.
    pub(super) fn words(&self, name: &str) -> Result<Vec<u32>, StorageError> {
        Ok(self.bytes(name)?.as_chunks().0.iter().copied().map(u32::from_ne_bytes).collect())
    }
}

impl Section {
    pub(super) fn len(&self) -> usize {
        self.layout.bytes.len()
    }

    pub(super) fn page_bytes(&self) -> usize {
        self.layout.page_bytes
    }

    pub(super) fn reader(self: &Arc<Self>) -> SectionReader<'_> {
        let cached = self.slot.get();

        SectionReader { section: self, cached, buffer: Vec::new(), buffered: 0..0, position: usize::MAX, cost_bytes: 0 }
    }

    /// Reports reads to the cache, with the cost that they would have without it.
    pub(super) fn record_reads(self: &Arc<Self>, cost_bytes: usize) {
        self.file.cache.record(self, cost_bytes);
    }

    /// Reads the whole section from the file, and verifies it.
    pub(super) fn read_all(&self) -> Result<Vec<u8>, StorageError> {
        let mut bytes = vec![0; self.len()];
        self.read_pages(0..self.len(), &mut bytes)?;

        Ok(bytes)
    }

    /// Reads the pages that cover `range` to the start of `buffer`, and verifies them. Returns their offsets
    /// in the section.
    pub(super) fn read_pages(&self, range: Range<usize>, buffer: &mut Vec<u8>) -> Result<Range<usize>, StorageError> {
        if range.start > range.end || range.end > self.len() {
            return Err(self.file.mark_damaged("has an invalid offset"));
        }

        let first_page = range.start / self.page_bytes();
        let covered = first_page * self.page_bytes()..range.end.next_multiple_of(self.page_bytes()).min(self.len());
        buffer.resize(buffer.len().max(covered.len()), 0);

        let bytes = &mut buffer[..covered.len()];
        self.file.read_at(bytes, self.layout.bytes.start + covered.start)?;

        let mut pages = bytes.chunks(self.page_bytes()).zip(&self.layout.checksums[first_page..]);
        if pages.all(|(page, checksum)| crc32fast::hash(page) == *checksum) {
            Ok(covered)
        } else {
            Err(self.file.mark_damaged("has a wrong checksum"))
        }
    }
}

impl SectionReader<'_> {
    /// Returns the verified bytes in a range. If they are not buffered, the reader also reads ahead to the
    /// offset that `read_ahead_end` returns.
    #[inline]
    pub(super) fn read(
        &mut self,
        range: Range<usize>,
        read_ahead_end: impl FnOnce() -> usize,
    ) -> Result<&[u8], StorageError> {
        if range.is_empty() {
            return Ok(&[]);
        }

        self.cost_bytes += range.len() + if range.start == self.position { 0 } else { SYSTEM_CALL_BYTES };
        self.position = range.end;
        if let Some(cached) = &self.cached {
            return cached.get(range).ok_or_else(|| self.section.file.mark_damaged("has an invalid offset"));
        }

        if range.start < self.buffered.start || range.end > self.buffered.end {
            let end = read_ahead_end().min(range.start + MAX_READ_AHEAD_BYTES).max(range.end);
            // A failed read leaves unverified bytes in the buffer.
            self.buffered = 0..0;
            self.buffered = self.section.read_pages(range.start..end, &mut self.buffer)?;
        }

        Ok(&self.buffer[range.start - self.buffered.start..][..range.len()])
    }

    /// Returns a full page. `following` has an item for each of the next pages that the caller will read.
    #[inline]
    pub(super) fn page(&mut self, number: usize, following: impl Iterator) -> Result<&[u8], StorageError> {
        let page_bytes = self.section.page_bytes();
        let range = number * page_bytes..(number + 1) * page_bytes;
        let max_following = (MAX_READ_AHEAD_BYTES / page_bytes).saturating_sub(1);

        self.read(range.clone(), || range.end + following.take(max_following).count() * page_bytes)
    }
}

impl Drop for SectionReader<'_> {
    fn drop(&mut self) {
        self.section.record_reads(self.cost_bytes);
    }
}
