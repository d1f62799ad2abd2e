//! A file of named sections, followed by their table of contents and its length.
//!
//! A section is divided into *pages*, and each page has a CRC-32. Every read verifies the pages that
//! it covers, because the kernel can evict a mapped page at any time, and a disk can then return other
//! contents without an error. The table of contents holds the checksums, and stays in memory.
//!
//! A reader ignores the sections that it does not know, so a segment can gain new ones.

use super::StorageError;
use super::store::{Access, MappedFile};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::sync::Arc;

/// Sections start at multiples of a cache line.
const ALIGNMENT: usize = 64;
/// The page size of a section that is only read as a whole.
const LARGE_PAGE_BYTES: usize = 64 << 10;

/// Writes the sections one after the other.
pub(super) struct SectionWriter<W> {
    out: W,
    offset: usize,
    contents: Vec<(String, Layout)>,
}

/// The sections of a mapped file, by name.
#[derive(Debug, Clone)]
pub(super) struct Sections(BTreeMap<String, Arc<Section>>);

/// One section of a mapped file.
#[derive(Debug)]
pub(super) struct Section {
    file: Arc<MappedFile>,
    layout: Layout,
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
    pub(super) fn begin(&mut self, name: &str, page_bytes: usize) -> io::Result<()> {
        assert!(page_bytes > 0);

        let start = self.offset.next_multiple_of(ALIGNMENT);
        self.out.write_all(&[0; ALIGNMENT][..start - self.offset])?;

        self.offset = start;
        self.contents.push((name.to_owned(), Layout { bytes: start..start, page_bytes, checksums: Vec::new() }));
        Ok(())
    }

    /// Appends to the current section.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;

        self.offset += bytes.len();
        self.contents.last_mut().expect("a section has begun").1.append(bytes);
        Ok(())
    }

    /// Writes a section that [`Sections::words`] reads.
    pub(super) fn write_words(&mut self, name: &str, words: &[u32]) -> io::Result<()> {
        self.begin(name, LARGE_PAGE_BYTES)?;

        self.append(bytemuck::cast_slice(words))
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        let contents = postcard::to_stdvec(&self.contents).map_err(io::Error::other)?;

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

    fn fits(&self, file: &[u8]) -> bool {
        file.get(self.bytes.clone()).is_some()
            && self.page_bytes > 0
            && self.checksums.len() == self.bytes.len().div_ceil(self.page_bytes)
    }
}

impl Sections {
    pub(super) fn parse(file: &Arc<MappedFile>) -> Result<Self, StorageError> {
        let bytes = file.contents(Access::Sequential);
        let invalid = || StorageError::Damaged("the table of contents is invalid".to_owned());
        let (before_length, length) = bytes.split_last_chunk().ok_or_else(invalid)?;
        let start = before_length.len().checked_sub(u32::from_le_bytes(*length) as usize).ok_or_else(invalid)?;

        let mut sections = BTreeMap::new();
        for (name, layout) in postcard::from_bytes::<Vec<(String, Layout)>>(&before_length[start..])? {
            if !layout.fits(bytes) {
                return Err(invalid());
            }
            sections.insert(name, Arc::new(Section { file: Arc::clone(file), layout }));
        }

        Ok(Self(sections))
    }

    pub(super) fn get(&self, name: &str) -> Result<Arc<Section>, StorageError> {
        self.0.get(name).cloned().ok_or_else(|| StorageError::Damaged(format!("the section {name} is missing")))
    }

    /// Copies a section of 32-bit numbers into memory.
    pub(super) fn words(&self, name: &str) -> Result<Vec<u32>, StorageError> {
        let section = self.get(name)?;
        let bytes = section.read(0..section.len(), Access::Sequential)?;

        Ok(bytes.as_chunks().0.iter().copied().map(u32::from_ne_bytes).collect())
    }
}

impl Section {
    pub(super) fn len(&self) -> usize {
        self.layout.bytes.len()
    }

    pub(super) fn page_bytes(&self) -> usize {
        self.layout.page_bytes
    }

    /// Returns the verified bytes in a range. The caller must use or copy them at once.
    pub(super) fn read(&self, range: Range<usize>, access: Access) -> Result<&[u8], StorageError> {
        for number in range.start / self.page_bytes()..range.end.div_ceil(self.page_bytes()) {
            self.page(number, access)?;
        }

        self.unverified(access).get(range).ok_or_else(|| self.file.mark_corrupt())
    }

    /// Like [`Self::read`], for one page.
    #[inline]
    pub(super) fn page(&self, number: usize, access: Access) -> Result<&[u8], StorageError> {
        let page = self.unverified_page(number, access);

        match self.layout.checksums.get(number) == Some(&crc32fast::hash(page)) {
            true => Ok(page),
            false => Err(self.file.mark_corrupt()),
        }
    }

    /// Brings a page into the CPU's cache. It uses plain loads, because prefetch instructions are `unsafe`.
    #[inline]
    pub(super) fn prefetch(&self, number: usize) {
        let page = self.unverified_page(number, Access::Random);
        let cache_lines = page.iter().step_by(ALIGNMENT).chain(page.last());

        std::hint::black_box(cache_lines.fold(0, |sum, byte| sum | byte));
    }

    #[inline]
    fn unverified_page(&self, number: usize, access: Access) -> &[u8] {
        let rest = self.unverified(access).get(number * self.page_bytes()..).unwrap_or_default();

        &rest[..rest.len().min(self.page_bytes())]
    }

    #[inline]
    fn unverified(&self, access: Access) -> &[u8] {
        &self.file.contents(access)[self.layout.bytes.clone()]
    }
}
