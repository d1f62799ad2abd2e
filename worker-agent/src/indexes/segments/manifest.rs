//! The file that lists the saved indexes of all tables.
//!
//! The manifest holds the last 2 checkpoints, because a rewind can remove the newer one's marker.

use super::change_feed::Marker;
use crate::state::index_version::Tracking;
use atoll_index::{SavedIndex, StorageError, Store};
use serde::{Deserialize, Serialize};

const FILE_NAME: &str = "manifest";
const MAX_CHECKPOINTS: usize = 2;

/// Checkpoints, newest first.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) checkpoints: Vec<Checkpoint>,
}

/// The indexes of all tables at one time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// A commit that follows everything that these indexes have read. They may be used with a server
    /// that has it.
    pub(super) marker: Marker,
    /// An LSN at or after the marker's commit.
    pub(super) lsn: u64,
    pub(super) tables: Vec<SavedTable>,
}

/// The index of one table.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedTable {
    pub(super) oid: u32,
    pub(super) tracking: Tracking,
    pub(super) files: SavedIndex,
}

impl Manifest {
    /// Reads the manifest. It is empty if the file is missing, unreadable or has another format version.
    pub(super) fn read(store: &Store) -> Result<Self, StorageError> {
        match store.read(FILE_NAME) {
            Ok(manifest) => Ok(manifest.unwrap_or_default()),
            Err(StorageError::Missing { .. } | StorageError::Io { .. }) => Ok(Self::default()),
            Err(error @ StorageError::Damaged(_)) => Err(error),
        }
    }

    /// Writes a manifest that has `newest` before the present checkpoints, and returns it.
    pub(super) fn write_with(&self, newest: Checkpoint, store: &Store) -> Result<Self, StorageError> {
        let checkpoints = [newest].into_iter().chain(self.checkpoints.iter().cloned()).take(MAX_CHECKPOINTS);
        let manifest = Self { checkpoints: checkpoints.collect() };

        store.replace(FILE_NAME, &manifest)?;
        Ok(manifest)
    }

    /// Returns only the newest checkpoint, without the tables that `is_needed` rejects.
    pub(super) fn reduced(&self, is_needed: impl Fn(&SavedTable) -> bool) -> Self {
        let mut newest = self.checkpoints.first().cloned();
        if let Some(newest) = &mut newest {
            newest.tables.retain(is_needed);
        }

        Self { checkpoints: newest.into_iter().collect() }
    }

    /// Returns the tables of the newest checkpoint.
    pub(super) fn tables(&self) -> &[SavedTable] {
        self.checkpoints.first().map_or(&[], |checkpoint| &checkpoint.tables)
    }

    /// Removes the files that neither a checkpoint nor an open index needs.
    pub(super) fn remove_other_files(&self, store: &Store) {
        let tables = self.checkpoints.iter().flat_map(|checkpoint| &checkpoint.tables);

        store.remove_unused(tables.flat_map(|table| table.files.files()));
    }
}
