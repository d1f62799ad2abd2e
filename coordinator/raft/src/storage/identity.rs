//! The identity file, which stores this coordinator's cluster ID and coordinator ID.
//!
//! The file is written once, before Raft first starts, and never changes. An ID must stay tied to
//! its log: a node that votes after losing its log could help elect two leaders.

use super::FILE_MODE;
use super::snapshot_file::FormatHeader;
use atoll_common::fs::write_atomically;
use atoll_proto::CoordinatorId;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// Format version of the identity file.
const FORMAT: u32 = 1;

/// Contents of the identity file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CoordinatorIdentity {
    format: u32,
    pub(crate) cluster_id: String,
    pub(crate) id: CoordinatorId,
}

/// The reason why the identity file could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum IdentityFileError {
    #[error(
        "{} was written by a newer version of Atoll (format {found}; this version supports up to {FORMAT})",
        path.display()
    )]
    NewerFormat { path: PathBuf, found: u32 },
    #[error("failed to parse {}", path.display())]
    Malformed { path: PathBuf, source: serde_json::Error },
    #[error("failed to read or write {}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
}

impl CoordinatorIdentity {
    pub(crate) fn new(cluster_id: String, id: CoordinatorId) -> Self {
        Self { format: FORMAT, cluster_id, id }
    }

    /// Reads the identity file. Returns `None` if it does not exist.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>, IdentityFileError> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(IdentityFileError::Io { path: path.to_path_buf(), source }),
        };

        let malformed = |source| IdentityFileError::Malformed { path: path.to_path_buf(), source };
        let FormatHeader { format: found } = serde_json::from_slice(&bytes).map_err(malformed)?;
        if found > FORMAT {
            return Err(IdentityFileError::NewerFormat { path: path.to_path_buf(), found });
        }

        serde_json::from_slice(&bytes).map(Some).map_err(malformed)
    }

    /// Writes the identity file atomically and durably.
    pub(crate) fn write(&self, path: &Path) -> Result<(), IdentityFileError> {
        let bytes = serde_json::to_vec_pretty(self).expect("a plain struct always serializes");
        write_atomically(path, &bytes, FILE_MODE)
            .map_err(|source| IdentityFileError::Io { path: path.to_path_buf(), source })
    }
}
