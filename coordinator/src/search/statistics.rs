//! The planner's interface to the statistics that agents report.

use crate::agents::AgentStatusCache;
use atoll_proto::{CollectionName, Namespace, ShardId, WorkerId};

/// The statistics that agents report. A table is identified by its collection and its shard, which
/// is `None` for a reference collection (one full copy per group).
pub trait PlannerStatistics: Send + Sync {
    /// Returns a table's row count, or an upper estimate for the given namespaces. Returns `None`
    /// until the table has been counted.
    fn rows(
        &self,
        shard: Option<ShardId>,
        collection: &CollectionName,
        namespaces: Option<&[Namespace]>,
    ) -> Option<u64>;

    /// Returns true if a table has a valid `hnsw` or `vchordrq` index.
    fn has_hnsw_index(&self, shard: Option<ShardId>, collection: &CollectionName) -> bool;

    /// Returns the age of a worker's row counts, or `None` if it is unknown.
    fn statistics_age_seconds(&self, worker: WorkerId) -> Option<u64>;
}

impl PlannerStatistics for AgentStatusCache {
    fn rows(
        &self,
        shard: Option<ShardId>,
        collection: &CollectionName,
        namespaces: Option<&[Namespace]>,
    ) -> Option<u64> {
        match namespaces {
            Some(namespaces) => self.max_namespace_rows(shard, collection, namespaces),
            None => AgentStatusCache::rows(self, shard, collection),
        }
    }

    fn has_hnsw_index(&self, shard: Option<ShardId>, collection: &CollectionName) -> bool {
        self.hnsw_ready(shard, collection)
    }

    fn statistics_age_seconds(&self, worker: WorkerId) -> Option<u64> {
        self.row_count_age_seconds(worker)
    }
}
