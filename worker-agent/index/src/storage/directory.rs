//! Presents a segment's sections to Tantivy as a read-only directory.

use super::sections::{Section, Sections};
use super::store::Access;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use tantivy::directory::error::{DeleteError, OpenReadError, OpenWriteError};
use tantivy::directory::{FileHandle, OwnedBytes, WatchCallback, WatchHandle, WritePtr};
use tantivy::{Directory, HasLen};

/// A read of this size or more uses the kernel's read-ahead.
const MIN_SEQUENTIAL_BYTES: usize = 32 << 10;

impl Directory for Sections {
    fn get_file_handle(&self, path: &Path) -> Result<Arc<dyn FileHandle>, OpenReadError> {
        let section = path.to_str().and_then(|name| self.get(name).ok());

        Ok(section.ok_or_else(|| OpenReadError::FileDoesNotExist(path.to_owned()))?)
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

impl FileHandle for Section {
    /// Returns a copy, because Tantivy holds some of its reads for as long as the segment is open.
    fn read_bytes(&self, range: Range<usize>) -> io::Result<OwnedBytes> {
        let access = if range.len() >= MIN_SEQUENTIAL_BYTES { Access::Sequential } else { Access::Random };
        let bytes = self.read(range, access).map_err(io::Error::other)?;

        Ok(OwnedBytes::new(bytes.to_vec()))
    }
}

impl HasLen for Section {
    fn len(&self) -> usize {
        Section::len(self)
    }
}

fn read_only() -> io::Error {
    io::ErrorKind::ReadOnlyFilesystem.into()
}
