//! Maps an entry to its shard, given the range of rows that each shard holds.
//!
//! Coordinators route requests with this map, and agents use it to select the rows that a
//! resharding job copies. See `docs/explanation/resharding.md`.

use super::ring::{RING_POINTS, RingPoint, ShardRing};
use crate::{Namespace, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// The number of buckets that the keys of a namespace hash to.
pub const KEY_BUCKETS: u32 = 256;

/// The rows that a shard holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShardRange {
    /// The namespaces that hash to some ring points, except those that have dedicated shards.
    Ring {
        /// The initial shard that the points belonged to.
        origin: ShardId,
        points: Range<u32>,
    },
    /// The keys of one namespace that hash to `buckets`. Such a shard is *dedicated*.
    Namespace { namespace: Namespace, buckets: Range<u32> },
}

impl ShardRange {
    /// Returns the range of a shard that was never resharded.
    pub fn initial(shard: ShardId) -> Self {
        Self::Ring { origin: shard, points: 0..RING_POINTS }
    }

    /// Returns the ranges of `count` dedicated shards that hold a namespace in nearly equal parts.
    /// `count` must be 1 to [`KEY_BUCKETS`].
    pub fn spread(namespace: &Namespace, count: u32) -> Vec<Self> {
        debug_assert!((1..=KEY_BUCKETS).contains(&count), "each shard needs at least 1 key bucket");

        let start = |part: u32| part * KEY_BUCKETS / count;
        let part = |part| Self::Namespace { namespace: namespace.clone(), buckets: start(part)..start(part + 1) };
        (0..count).map(part).collect()
    }

    /// Splits the range in half. Returns `None` if it has only one ring point or key bucket.
    pub fn halves(&self) -> Option<[Self; 2]> {
        let (Self::Ring { points: range, .. } | Self::Namespace { buckets: range, .. }) = self;
        if range.len() <= 1 {
            return None;
        }

        let middle = range.start.midpoint(range.end);
        let with_range = |range| match self {
            Self::Ring { origin, .. } => Self::Ring { origin: *origin, points: range },
            Self::Namespace { namespace, .. } => Self::Namespace { namespace: namespace.clone(), buckets: range },
        };
        Some([range.start..middle, middle..range.end].map(with_range))
    }

    /// Returns the namespace of a dedicated shard.
    pub fn namespace(&self) -> Option<&Namespace> {
        match self {
            Self::Ring { .. } => None,
            Self::Namespace { namespace, .. } => Some(namespace),
        }
    }

    /// Returns the key buckets that the shard holds of each of its namespaces.
    pub fn buckets(&self) -> Range<u32> {
        match self {
            Self::Ring { .. } => 0..KEY_BUCKETS,
            Self::Namespace { buckets, .. } => buckets.clone(),
        }
    }
}

/// Returns the bucket of an entry's key. This mapping must never change.
pub fn key_bucket(key: &str) -> u32 {
    u32::from(xxh3_64(key.as_bytes()).to_be_bytes()[0])
}

/// An index of shard ranges. The ranges must not overlap, but they need not cover all rows.
#[derive(Debug, Clone)]
pub struct ShardMap {
    ring: Arc<ShardRing>,
    /// The ring points of each shard, by the initial shard that they belonged to.
    ring_shards: HashMap<ShardId, Vec<(Range<u32>, ShardId)>>,
    /// The key buckets of each dedicated shard, by namespace.
    dedicated: HashMap<String, Vec<(Range<u32>, ShardId)>>,
}

impl ShardMap {
    pub fn new(ring: Arc<ShardRing>, ranges: impl IntoIterator<Item = (ShardId, ShardRange)>) -> Self {
        let mut map = Self { ring, ring_shards: HashMap::new(), dedicated: HashMap::new() };
        for (shard, range) in ranges {
            match range {
                ShardRange::Ring { origin, points } => map.ring_shards.entry(origin).or_default().push((points, shard)),
                ShardRange::Namespace { namespace, buckets } => {
                    map.dedicated.entry(namespace.to_string()).or_default().push((buckets, shard));
                }
            }
        }

        map
    }

    pub fn ring(&self) -> &Arc<ShardRing> {
        &self.ring
    }

    /// Returns the shard that holds an entry, or `None` if no range covers it.
    pub fn shard_of(&self, namespace: &str, key: &str) -> Option<ShardId> {
        match self.dedicated.get(namespace) {
            Some(shards) => find(shards, key_bucket(key)),
            None => self.ring_shard_of(namespace),
        }
    }

    /// Returns the shard that owns the ring point of `name`, regardless of dedicated shards. The name
    /// is a namespace or an idempotency key.
    pub fn ring_shard_of(&self, name: &str) -> Option<ShardId> {
        let RingPoint { origin, index } = self.ring.point_of(name);
        find(self.ring_shards.get(&origin)?, index)
    }
}

fn find(shards: &[(Range<u32>, ShardId)], position: u32) -> Option<ShardId> {
    shards.iter().find(|(range, _)| range.contains(&position)).map(|(_, shard)| *shard)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn map(ranges: impl IntoIterator<Item = (u32, ShardRange)>) -> ShardMap {
        ShardMap::new(Arc::new(ShardRing::new(2)), ranges.into_iter().map(|(id, range)| (ShardId(id), range)))
    }

    fn initial(shard: u32) -> (u32, ShardRange) {
        (shard, ShardRange::initial(ShardId(shard)))
    }

    #[test]
    fn key_bucket_is_the_top_byte_of_xxh3_64() {
        assert_eq!(key_bucket("tenant-1"), 0x62);
    }

    #[test]
    fn split_moves_about_half_of_one_shard_and_nothing_else() {
        let [kept, given] = initial(1).1.halves().unwrap();
        let before = map([initial(0), initial(1)]);
        let after = map([initial(0), (1, kept), (2, given)]);
        let mut counts = [0; 3];
        for namespace in (0..4_000).map(|number| format!("tenant-{number}")) {
            let [old, new] = [&before, &after].map(|map| map.shard_of(&namespace, "key").unwrap().0);
            assert!(old == new || (old, new) == (1, 2), "{namespace} moved from {old} to {new}");
            counts[new as usize] += 1;
        }
        assert!(counts[1..].iter().all(|count| (750..1_250).contains(count)), "{counts:?}");
    }

    #[test]
    fn spread_namespace_is_distributed_by_key() {
        let parts = ShardRange::spread(&Namespace::parse("large").unwrap(), 3);
        assert_eq!(parts.iter().map(ShardRange::buckets).collect::<Vec<_>>(), [0..85, 85..170, 170..256]);
        let map = map([initial(0), initial(1)].into_iter().chain((2..).zip(parts)));
        let mut counts = [0; 5];
        for key in 0..3_000 {
            counts[map.shard_of("large", &key.to_string()).unwrap().0 as usize] += 1;
        }
        assert!(counts[..2] == [0, 0] && counts[2..].iter().all(|count| *count > 850), "{counts:?}");
        assert!(map.shard_of("larger", "key").unwrap().0 < 2);
    }

    #[test]
    fn range_of_one_point_cannot_be_split() {
        let ranges = std::iter::successors(Some(initial(0).1), |range| Some(range.halves()?[1].clone()));
        assert_eq!(ranges.last(), Some(ShardRange::Ring { origin: ShardId(0), points: 255..256 }));
    }
}
