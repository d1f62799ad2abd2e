//! Collects the indexes that a collection's inverted lists cover.

use crate::state::worker::WorkerContext;
use atoll_index::TableIndex;
use atoll_proto::CollectionId;
use std::collections::HashMap;

/// The indexes of one collection's tables that have vectors.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) indexes: Vec<TableIndex>,
    /// True if a further table is being built.
    pub(super) is_incomplete: bool,
}

impl Tables {
    /// Returns `None` while the tables are unknown, or saved indexes are being opened.
    pub(super) fn of(worker: &WorkerContext, collection: CollectionId) -> Option<Self> {
        let published = worker.indexes.read();
        if !published.is_listed || published.disconnected {
            return None;
        }

        let mut tables = Self { indexes: Vec::new(), is_incomplete: false };
        for handle in published.tables.get(&collection).into_iter().flat_map(HashMap::values) {
            let table = handle.published.borrow();
            if table.is_loading {
                return None;
            }

            match table.version.as_ref().filter(|version| version.tracking.definition.vectors.is_some()) {
                Some(version) => tables.indexes.push(version.index.clone()),
                None => tables.is_incomplete |= table.built.rows > 0,
            }
        }

        Some(tables)
    }
}
