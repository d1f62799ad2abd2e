//! The Raft snapshot on disk: a single JSON file that is replaced atomically. It contains the
//! catalog, the ID of the last log entry applied to it, and the membership.

use super::FILE_MODE;
use crate::types::SnapshotMeta;
use atoll_common::fs::write_atomically;
use atoll_core::catalog::{Catalog, FORMAT};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::sync::Mutex;

/// The reason why a snapshot could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadSnapshotError {
    #[error(
        "the snapshot was written by a newer version of Atoll (format {found}; this version supports up to \
         {FORMAT})"
    )]
    NewerFormat { found: u32 },
    #[error("failed to parse the snapshot")]
    Malformed(#[source] serde_json::Error),
    #[error("failed to read the snapshot {}", path.display())]
    Io { path: PathBuf, source: std::io::Error },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotContent {
    /// The oldest format version that can express `catalog`, so that older binaries can read it.
    format: u32,
    pub(crate) meta: SnapshotMeta,
    pub(crate) catalog: Catalog,
}

/// A file's format version. Parsed first, because the rest of a newer file may not parse.
#[derive(Deserialize)]
pub(crate) struct FormatHeader {
    pub(crate) format: u32,
}

impl SnapshotContent {
    pub(crate) fn new(meta: SnapshotMeta, catalog: Catalog) -> Self {
        Self { format: catalog.min_format(), meta, catalog }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a catalog consists of plain structs and maps, which always serialize")
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, ReadSnapshotError> {
        let FormatHeader { format: found } = serde_json::from_slice(bytes).map_err(ReadSnapshotError::Malformed)?;
        if found > FORMAT {
            return Err(ReadSnapshotError::NewerFormat { found });
        }
        serde_json::from_slice(bytes).map_err(ReadSnapshotError::Malformed)
    }
}

/// The snapshot file and an in-memory copy of its contents.
pub(crate) struct SnapshotFile {
    path: PathBuf,
    /// Held while the file is replaced, so that a snapshot that was being built cannot overwrite a
    /// newer one that was installed meanwhile.
    write_lock: Mutex<()>,
    /// The latest snapshot's metadata and bytes. Never locked during I/O: the state machine reads
    /// it to send a snapshot to a peer, and cannot apply log entries while it waits.
    current: Mutex<Option<(SnapshotMeta, Vec<u8>)>>,
}

const UNPOISONED: &str = "no code panics while holding this lock";

impl SnapshotFile {
    /// Opens the snapshot file and returns its contents, which are `None` if it does not exist.
    pub(crate) fn open(path: PathBuf) -> Result<(Self, Option<SnapshotContent>), ReadSnapshotError> {
        let (current, content) = match std::fs::read(&path) {
            Ok(bytes) => {
                let content = SnapshotContent::decode(&bytes)?;
                (Some((content.meta.clone(), bytes)), Some(content))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => (None, None),
            Err(source) => return Err(ReadSnapshotError::Io { path, source }),
        };

        let file = Self { path, write_lock: Mutex::new(()), current: Mutex::new(current) };
        Ok((file, content))
    }

    /// Returns the metadata and bytes of the latest snapshot.
    pub(crate) fn current(&self) -> Option<(SnapshotMeta, Vec<u8>)> {
        self.current.lock().expect(UNPOISONED).clone()
    }

    /// Replaces the file unless it already holds a newer snapshot. Blocks until the write is
    /// durable.
    pub(crate) fn replace(&self, meta: SnapshotMeta, bytes: Vec<u8>) -> std::io::Result<()> {
        let _write_guard = self.write_lock.lock().expect(UNPOISONED);
        let stored_log_id = self.current.lock().expect(UNPOISONED).as_ref().and_then(|(meta, _)| meta.last_log_id);
        if stored_log_id > meta.last_log_id {
            return Ok(());
        }

        write_atomically(&self.path, &bytes, FILE_MODE)?;
        *self.current.lock().expect(UNPOISONED) = Some((meta, bytes));
        Ok(())
    }
}
