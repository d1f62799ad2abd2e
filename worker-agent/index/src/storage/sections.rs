//! A file of named sections, followed by their table of contents and its length.
//!
//! A reader ignores the sections that it does not know, so a segment can gain new ones.

use super::StorageError;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use tantivy::Directory;
use tantivy::directory::error::{DeleteError, OpenReadError, OpenWriteError};
use tantivy::directory::{FileHandle, OwnedBytes, WatchCallback, WatchHandle, WritePtr};

/// Sections start at multiples of a cache line.
const ALIGNMENT: usize = 64;

/// Writes the sections one after the other.
pub(super) struct SectionWriter<W> {
    out: W,
    offset: usize,
    contents: Vec<(String, Range<usize>)>,
}

/// The sections of a mapped file. Tantivy reads them as a directory.
#[derive(Debug, Clone)]
pub(super) struct Sections(Arc<BTreeMap<String, OwnedBytes>>);

impl<W: Write> SectionWriter<W> {
    pub(super) fn new(out: W) -> Self {
        Self { out, offset: 0, contents: Vec::new() }
    }

    /// Ends the current section, and begins the next.
    pub(super) fn begin(&mut self, name: &str) -> io::Result<()> {
        let start = self.offset.next_multiple_of(ALIGNMENT);
        self.out.write_all(&[0; ALIGNMENT][..start - self.offset])?;

        self.offset = start;
        self.contents.push((name.to_owned(), start..start));
        Ok(())
    }

    /// Appends to the current section.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.out.write_all(bytes)?;

        self.offset += bytes.len();
        self.contents.last_mut().expect("a section has begun").1.end = self.offset;
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        let contents = postcard::to_stdvec(&self.contents).map_err(io::Error::other)?;

        self.out.write_all(&contents)?;
        self.out.write_all(&(contents.len() as u32).to_le_bytes())
    }
}

impl Sections {
    pub(super) fn parse(file: &OwnedBytes) -> Result<Self, StorageError> {
        let invalid = || StorageError::Damaged("the table of contents is invalid".to_owned());
        let (before_length, length) = file.split_last_chunk().ok_or_else(invalid)?;
        let start = before_length.len().checked_sub(u32::from_le_bytes(*length) as usize).ok_or_else(invalid)?;

        let mut sections = BTreeMap::new();
        for (name, range) in postcard::from_bytes::<Vec<(String, Range<usize>)>>(&before_length[start..])? {
            file.get(range.clone()).ok_or_else(invalid)?;
            sections.insert(name, file.slice(range));
        }

        Ok(Self(Arc::new(sections)))
    }

    pub(super) fn get(&self, name: &str) -> Result<OwnedBytes, StorageError> {
        self.0.get(name).cloned().ok_or_else(|| StorageError::Damaged(format!("the section {name} is missing")))
    }

    fn file(&self, path: &Path) -> Result<&OwnedBytes, OpenReadError> {
        let section = path.to_str().and_then(|name| self.0.get(name));

        section.ok_or_else(|| OpenReadError::FileDoesNotExist(path.to_owned()))
    }
}

impl Directory for Sections {
    fn get_file_handle(&self, path: &Path) -> Result<Arc<dyn FileHandle>, OpenReadError> {
        Ok(Arc::new(self.file(path)?.clone()))
    }

    fn exists(&self, path: &Path) -> Result<bool, OpenReadError> {
        Ok(self.file(path).is_ok())
    }

    fn atomic_read(&self, path: &Path) -> Result<Vec<u8>, OpenReadError> {
        Ok(self.file(path)?.to_vec())
    }

    fn delete(&self, path: &Path) -> Result<(), DeleteError> {
        Err(DeleteError::IoError { io_error: Arc::new(read_only()), filepath: path.to_owned() })
    }

    fn open_write(&self, path: &Path) -> Result<WritePtr, OpenWriteError> {
        Err(OpenWriteError::wrap_io_error(read_only(), path.to_owned()))
    }

    fn atomic_write(&self, _: &Path, _: &[u8]) -> io::Result<()> {
        Err(read_only())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }

    fn watch(&self, _: WatchCallback) -> tantivy::Result<WatchHandle> {
        Ok(WatchHandle::empty())
    }
}

fn read_only() -> io::Error {
    io::ErrorKind::ReadOnlyFilesystem.into()
}
