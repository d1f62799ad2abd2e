//! Keeps a sample of recent query vectors for recall measurement. Real queries can have a much
//! lower recall than stored vectors used as queries.

use crate::routing::scope::CollectionScope;
use atoll_postgres::sql::knn::SearchScope;
use atoll_proto::{CollectionId, Vector};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::num::NonZeroUsize;

const QUERIES_PER_COLLECTION: usize = 128;
const MAX_COLLECTIONS: NonZeroUsize = NonZeroUsize::new(64).expect("64 is not zero");
/// Queries that list more namespaces are not recorded, to bound memory use.
const MAX_NAMESPACES: usize = 32;
/// Once a collection's buffer is full, a new query replaces the oldest with a probability of 1 in
/// this many.
const REPLACEMENT_ODDS: u32 = 16;

/// The recent queries of the most recently searched collections.
pub(super) struct RecentQueries(Mutex<LruCache<CollectionId, VecDeque<RecentQuery>>>);

/// A query that a client sent.
#[derive(Debug, Clone)]
pub(super) struct RecentQuery {
    pub(super) vector: Vector,
    pub(super) search_scope: SearchScope,
}

impl Default for RecentQueries {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_COLLECTIONS)))
    }
}

impl RecentQueries {
    /// Offers a query to the sample. Duplicate vectors are ignored.
    pub(super) fn record(&self, scope: &CollectionScope, vector: &Vector, search_scope: &SearchScope) {
        let is_large = matches!(search_scope, SearchScope::Namespaces(names) if names.len() > MAX_NAMESPACES);
        let Some(collection) = scope.collection_id().filter(|_| !is_large) else { return };

        let mut collections = self.lock();
        let queries = collections.get_or_insert_mut(collection, VecDeque::new);
        let is_full = queries.len() >= QUERIES_PER_COLLECTION;
        let is_skipped = is_full && !rand::random_ratio(1, REPLACEMENT_ODDS);
        if is_skipped || queries.iter().any(|query| query.vector == *vector) {
            return;
        }

        queries.truncate(QUERIES_PER_COLLECTION - 1);
        queries.push_front(RecentQuery { vector: vector.clone(), search_scope: search_scope.clone() });
    }

    /// Returns up to `limit` queries whose scope is accepted, newest first.
    pub(super) fn newest(
        &self,
        scope: &CollectionScope,
        limit: usize,
        accepts: impl Fn(&SearchScope) -> bool,
    ) -> Vec<RecentQuery> {
        let collections = self.lock();
        let queries = scope.collection_id().and_then(|collection| collections.peek(&collection)).into_iter().flatten();
        queries.filter(|query| accepts(&query.search_scope)).take(limit).cloned().collect()
    }

    fn lock(&self) -> MutexGuard<'_, LruCache<CollectionId, VecDeque<RecentQuery>>> {
        self.0.lock()
    }
}
