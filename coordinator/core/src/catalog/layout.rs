//! The shard layout: the rows that each shard holds. Only a resharding job changes it.

use super::Catalog;
use atoll_proto::types::ring::{RING_POINTS, ShardRing};
use atoll_proto::types::shard_map::{KEY_BUCKETS, ShardMap, ShardRange};
use atoll_proto::{CatalogVersion, Namespace, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// The differences from the initial layout, in which each shard owns its own ring points.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardLayout {
    /// The shards that a resharding job has created or rewritten.
    pub resharded: BTreeMap<ShardId, ReshardedShard>,
    /// The number of shard IDs that jobs have allocated. An ID is never reused, because a stale
    /// route could still name it.
    pub allocated_ids: u32,
}

/// A shard that a resharding job has created or rewritten.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReshardedShard {
    pub range: ShardRange,
    /// The catalog version at which the job switched.
    pub changed_at: CatalogVersion,
}

impl Catalog {
    /// Returns the rows that a placed shard holds.
    pub fn shard_range(&self, shard: ShardId) -> ShardRange {
        self.layout.resharded.get(&shard).map_or_else(|| ShardRange::initial(shard), |found| found.range.clone())
    }

    /// Returns the version at which a shard last gained or lost rows by resharding, or 0 if it never
    /// did.
    pub fn range_version(&self, shard: ShardId) -> CatalogVersion {
        self.layout.resharded.get(&shard).map_or(CatalogVersion(0), |found| found.changed_at)
    }

    /// Returns the version at which the last resharding job switched, or 0 if none has.
    pub fn layout_version(&self) -> CatalogVersion {
        self.layout.resharded.values().map(|shard| shard.changed_at).max().unwrap_or(CatalogVersion(0))
    }

    /// Returns the shards that are dedicated to a namespace, in ID order.
    pub fn dedicated_shards(&self, namespace: &Namespace) -> Vec<ShardId> {
        let shards = self.layout.resharded.iter().filter(|(_, shard)| shard.range.namespace() == Some(namespace));
        shards.map(|(id, _)| *id).collect()
    }

    /// Returns the namespaces that have more than one shard.
    pub fn spread_namespaces(&self) -> BTreeSet<Namespace> {
        let mut seen = BTreeSet::new();
        let dedicated = self.layout.resharded.values().filter_map(|shard| shard.range.namespace());
        dedicated.filter(|namespace| !seen.insert(*namespace)).cloned().collect()
    }

    /// Returns the number of shards that the cluster started with, which defines the hash ring.
    pub fn initial_shard_count(&self) -> u32 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.shard_count)
    }

    /// Indexes the ranges of all placed shards. Reuses `ring` if it is this cluster's.
    pub fn shard_map(&self, ring: Option<&Arc<ShardRing>>) -> ShardMap {
        let count = self.initial_shard_count();
        let ring = ring.filter(|ring| ring.shard_count() == count).cloned();
        let ring = ring.unwrap_or_else(|| Arc::new(ShardRing::new(count)));

        ShardMap::new(ring, self.placements.keys().map(|shard| (*shard, self.shard_range(*shard))))
    }

    /// Returns true if every row belongs to exactly one placed shard.
    pub(super) fn ranges_partition_rows(&self) -> bool {
        let mut points_by_origin: BTreeMap<ShardId, Vec<Range<u32>>> = BTreeMap::new();
        let mut buckets_by_namespace: BTreeMap<Namespace, Vec<Range<u32>>> = BTreeMap::new();
        for shard in self.placements.keys() {
            match self.shard_range(*shard) {
                ShardRange::Ring { origin, points } => points_by_origin.entry(origin).or_default().push(points),
                ShardRange::Namespace { namespace, buckets } => {
                    buckets_by_namespace.entry(namespace).or_default().push(buckets);
                }
            }
        }

        let has_all_origins = points_by_origin.keys().copied().eq((0..self.initial_shard_count()).map(ShardId));
        has_all_origins
            && points_by_origin.into_values().all(|points| is_partition(points, RING_POINTS))
            && buckets_by_namespace.into_values().all(|buckets| is_partition(buckets, KEY_BUCKETS))
    }
}

/// Returns true if the ranges cover `0..end` without a gap or an overlap.
fn is_partition(mut ranges: Vec<Range<u32>>, end: u32) -> bool {
    ranges.sort_by_key(|range| range.start);

    let mut covered = 0;
    for range in ranges {
        if range.start != covered {
            return false;
        }
        covered = range.end;
    }
    covered == end
}
