//! Saves and loads the state of an index that is not in its segments: the list of segments with
//! their deleted rows, the buffer, and the quantizer.

use super::{FileId, Row, Segment, StorageError, Store, TableIndex};
use crate::codes::{Quantizer, SavedQuantizer};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The files of a saved index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedIndex {
    state: FileId,
    segments: Vec<FileId>,
}

#[derive(Serialize, Deserialize)]
struct State {
    quantizer: Option<SavedQuantizer>,
    /// For each segment, the differences between the numbers of its deleted rows.
    deleted_rows: Vec<Vec<usize>>,
    buffer: Vec<Arc<Row>>,
}

impl SavedIndex {
    /// Iterates over the files that [`TableIndex::load`] needs.
    pub fn files(&self) -> impl Iterator<Item = FileId> {
        self.segments.iter().copied().chain([self.state])
    }
}

impl TableIndex {
    /// Returns true if this state of the index has been saved or loaded.
    pub fn is_saved(&self) -> bool {
        self.saved_as.try_lock().is_some_and(|state| state.is_some())
    }

    /// Makes the index durable. An unchanged index writes nothing.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written, or if a segment's file was deleted or modified.
    pub fn save(&self, store: &Store) -> Result<SavedIndex, StorageError> {
        self.check_files()?;
        let segments = self.segments.iter().map(|segment| segment.contents.file.id).collect();

        let mut saved_as = self.saved_as.lock();
        if let Some(state) = saved_as.filter(|state| store.path_of(*state).exists()) {
            return Ok(SavedIndex { state, segments });
        }

        self.segments.iter().try_for_each(|segment| segment.contents.file.sync())?;
        let state = FileId::random();
        store.replace(&state.to_string(), &self.to_state())?;

        *saved_as = Some(state);
        Ok(SavedIndex { state, segments })
    }

    /// Opens a saved index, and verifies the checksums of its files. Returns `None` if another version
    /// of the format or of the quantizer wrote it.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing, unreadable or damaged.
    pub fn load(store: &Store, saved: &SavedIndex) -> Result<Option<Self>, StorageError> {
        let Some(state) = store.read::<State>(&saved.state.to_string())? else { return Ok(None) };
        let quantizer = match state.quantizer.map(Quantizer::restore) {
            Some(None) => return Ok(None),
            restored => restored.flatten().map(Arc::new),
        };

        let mut segments = Vec::new();
        for (id, differences) in saved.segments.iter().zip(state.deleted_rows) {
            let mut segment = Segment::new(store.open_segment(*id)?);
            let mut row = 0;
            for difference in differences {
                row += difference;
                segment.delete_row(row);
            }
            segments.push(segment);
        }

        let saved_as = Arc::new(Mutex::new(Some(saved.state)));
        Ok(Some(Self { quantizer, segments, buffer: state.buffer, saved_as }))
    }

    fn to_state(&self) -> State {
        let differences = |segment: &Segment| {
            let deleted = segment.deleted_rows(segment.all_rows());
            deleted.scan(0, |previous, row| Some(row - std::mem::replace(previous, row))).collect()
        };

        State {
            quantizer: self.quantizer().map(Quantizer::to_saved),
            deleted_rows: self.segments.iter().map(differences).collect(),
            buffer: self.buffer.clone(),
        }
    }
}
