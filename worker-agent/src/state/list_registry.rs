//! The inverted lists of each collection, and the searches that could use them.

use atoll_index::InvertedLists;
use atoll_proto::CollectionId;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Connects the searches with the task that maintains the lists.
#[derive(Debug, Default)]
pub(crate) struct ListRegistry(Mutex<HashMap<CollectionId, CollectionLists>>);

#[derive(Debug, Default)]
struct CollectionLists {
    lists: Option<Arc<InvertedLists>>,
    /// The query of the last wide search, until the calibration takes it.
    query: Option<Vec<f32>>,
    searched_at: Option<Instant>,
}

impl ListRegistry {
    pub(crate) fn get(&self, collection: CollectionId) -> Option<Arc<InvertedLists>> {
        self.lock().get(&collection)?.lists.clone()
    }

    pub(crate) fn set(&self, collection: CollectionId, lists: Arc<InvertedLists>) {
        self.lock().entry(collection).or_default().lists = Some(lists);
    }

    /// Forgets a collection's lists and its last search.
    pub(crate) fn remove(&self, collection: CollectionId) {
        self.lock().remove(&collection);
    }

    /// Returns the collections that have lists or a recorded search.
    pub(crate) fn collections(&self) -> Vec<CollectionId> {
        self.lock().keys().copied().collect()
    }

    /// Records a search that covered enough rows to gain from lists.
    pub(crate) fn record_search(&self, collection: CollectionId, query: &[f32]) {
        let mut collections = self.lock();
        let entry = collections.entry(collection).or_default();

        query.clone_into(entry.query.get_or_insert_default());
        entry.searched_at = Some(Instant::now());
    }

    /// Returns the time of the last recorded search.
    pub(crate) fn searched_at(&self, collection: CollectionId) -> Option<Instant> {
        self.lock().get(&collection)?.searched_at
    }

    /// Takes the query of the last recorded search.
    pub(crate) fn take_query(&self, collection: CollectionId) -> Option<Vec<f32>> {
        self.lock().get_mut(&collection)?.query.take()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<CollectionId, CollectionLists>> {
        self.0.lock()
    }
}
