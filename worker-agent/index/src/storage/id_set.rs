//! A compact set of row IDs.

use super::RowId;
use std::collections::HashSet;
use xxhash_rust::xxh3::xxh3_128;

/// The input of [`TableIndex::retain`](super::TableIndex::retain). It holds a 128-bit hash of each ID.
#[derive(Debug, Default)]
pub struct IdSet(HashSet<u128>);

impl IdSet {
    pub fn insert(&mut self, namespace: &str, key: &str) {
        self.0.insert(xxh3_128(&RowId::new(namespace, key).0));
    }

    pub(super) fn contains(&self, id: &RowId) -> bool {
        self.0.contains(&xxh3_128(&id.0))
    }
}
