//! Presents a segment's sections to Tantivy as a read-only directory.

use super::cache::SYSTEM_CALL_BYTES;
use super::sections::{Section, Sections};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use tantivy::directory::error::{DeleteError, OpenReadError, OpenWriteError};
use tantivy::directory::{FileHandle, OwnedBytes, WatchCallback, WatchHandle, WritePtr};
use tantivy::{Directory, HasLen};

/// The pages of a longer read are not retained, which bounds the memory of an open segment.
const MAX_RETAINED_READ_BYTES: usize = 512;

/// The directory of one segment.
#[derive(Debug, Clone)]
pub(super) struct SectionDirectory {
    pub(super) sections: Sections,
    /// Each read of the file covers at least this size.
    pub(super) read_ahead_bytes: usize,
}

/// One of Tantivy's files. Merges and range filters read the short postings of consecutive terms, so the
/// pages of the last read are retained.
#[derive(Debug)]
struct SectionFile {
    section: Arc<Section>,
    read_ahead_bytes: usize,
    last_read: Mutex<Option<Pages>>,
}

/// Verified bytes of a section.
#[derive(Debug)]
struct Pages {
    offsets: Range<usize>,
    bytes: OwnedBytes,
}

impl Directory for SectionDirectory {
    fn get_file_handle(&self, path: &Path) -> Result<Arc<dyn FileHandle>, OpenReadError> {
        let section = path.to_str().and_then(|name| self.sections.get(name).ok());
        let section = section.ok_or_else(|| OpenReadError::FileDoesNotExist(path.to_owned()))?;

        Ok(Arc::new(SectionFile { section, read_ahead_bytes: self.read_ahead_bytes, last_read: Mutex::default() }))
    }

    fn exists(&self, path: &Path) -> Result<bool, OpenReadError> {
        Ok(self.get_file_handle(path).is_ok())
    }

    fn atomic_read(&self, path: &Path) -> Result<Vec<u8>, OpenReadError> {
        let bytes = self.open_read(path)?.read_bytes();

        Ok(bytes.map_err(|error| OpenReadError::wrap_io_error(error, path.to_owned()))?.to_vec())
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

impl FileHandle for SectionFile {
    fn read_bytes(&self, range: Range<usize>) -> io::Result<OwnedBytes> {
        if let Some(bytes) = self.last_read().as_ref().and_then(|pages| pages.get(&range)) {
            return Ok(bytes);
        }

        self.section.record_reads(range.len() + SYSTEM_CALL_BYTES);
        if let Some(cached) = self.section.slot.get().filter(|cached| cached.get(range.clone()).is_some()) {
            return Ok(cached.slice(range));
        }

        let end = (range.start + self.read_ahead_bytes).min(self.len()).max(range.end);
        let mut buffer = Vec::new();
        let offsets = self.section.read_pages(range.start..end, &mut buffer)?;

        let pages = Pages { offsets, bytes: OwnedBytes::new(buffer) };
        let bytes = pages.get(&range).expect("the pages cover the range");
        if range.len() <= MAX_RETAINED_READ_BYTES {
            *self.last_read() = Some(pages);
        }

        Ok(bytes)
    }
}

impl HasLen for SectionFile {
    fn len(&self) -> usize {
        self.section.len()
    }
}

impl SectionFile {
    fn last_read(&self) -> MutexGuard<'_, Option<Pages>> {
        self.last_read.lock()
    }
}

impl Pages {
    /// Returns the bytes at a range of offsets in the section, if the pages cover it.
    fn get(&self, range: &Range<usize>) -> Option<OwnedBytes> {
        let Range { start, end } = self.offsets;

        (start <= range.start && range.end <= end).then(|| self.bytes.slice(range.start - start..range.end - start))
    }
}

fn read_only() -> io::Error {
    io::ErrorKind::ReadOnlyFilesystem.into()
}
