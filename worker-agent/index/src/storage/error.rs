//! The errors of the index's files.

use postcard::{DeserializerError, SerializerError, UnexpectedEnd};
use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};

/// An index's file could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The file system failed, or has too little space. The index is intact, and a retry may succeed.
    #[error("failed to access {}", path.display())]
    Io { path: PathBuf, source: io::Error },
    /// A file was deleted. An index that has it open remains usable, but cannot be saved.
    #[error("{} is missing", path.display())]
    Missing { path: PathBuf },
    /// A file does not have the contents that were written. The index must be rebuilt.
    #[error("an index file is damaged: {0}")]
    Damaged(String),
}

impl StorageError {
    /// Returns a closure for `map_err` that classifies an error of the file system.
    pub(super) fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| {
            if source.kind() == io::ErrorKind::NotFound {
                Self::Missing { path: path.to_owned() }
            } else {
                Self::Io { path: path.to_owned(), source }
            }
        }
    }
}

/// Tantivy returns a failed read of a section unchanged. Its own I/O errors mean invalid contents.
impl From<io::Error> for StorageError {
    fn from(error: io::Error) -> Self {
        error.downcast().unwrap_or_else(|error| Self::Damaged(error.to_string()))
    }
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        Self::other(error)
    }
}

impl From<tantivy::TantivyError> for StorageError {
    fn from(error: tantivy::TantivyError) -> Self {
        Self::Damaged(error.to_string())
    }
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for StorageError {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        Self::Damaged(error.to_string())
    }
}

impl From<SerializerError<Infallible, Infallible>> for StorageError {
    fn from(error: SerializerError<Infallible, Infallible>) -> Self {
        Self::Damaged(error.to_string())
    }
}
