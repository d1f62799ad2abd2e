//! Consistent hashing of namespaces to ring points. Each of a cluster's initial shards owns
//! [`RING_POINTS`] points (virtual nodes), and a split gives half of them to a new shard.
//!
//! The mapping must never change, because existing clusters store their data by it. Golden tests
//! pin the hash function, the hashed bytes and the number of virtual nodes.

use crate::ShardId;
use hashring::HashRing;
use std::hash::{BuildHasher, Hash, Hasher};
use xxhash_rust::xxh3::Xxh3;

/// Identifies the hashing scheme. Each cluster records it in its catalog.
pub const HASH_FUNCTION: &str = "xxh3-64/v1";
/// With 256 virtual nodes per shard, 100,000 namespaces spread over 12 shards with a standard
/// deviation of about 6%.
pub const RING_POINTS: u32 = 256;

/// Maps names to ring points. The mapping depends only on the initial shard count.
#[derive(Clone)]
pub struct ShardRing {
    ring: HashRing<RingPoint, Xxh3BuildHasher>,
    shard_count: u32,
}

impl ShardRing {
    /// Builds the ring for `shard_count` shards. A count of 0 is treated as 1.
    pub fn new(shard_count: u32) -> Self {
        let shard_count = shard_count.max(1);
        let vnodes = (0..shard_count)
            .flat_map(|shard| (0..RING_POINTS).map(move |index| RingPoint { origin: ShardId(shard), index }));

        let mut ring = HashRing::with_hasher(Xxh3BuildHasher);
        ring.batch_add(vnodes.collect());

        Self { ring, shard_count }
    }

    pub fn shard_count(&self) -> u32 {
        self.shard_count
    }

    /// Returns the point that a namespace or an idempotency key hashes to.
    pub fn point_of(&self, name: &str) -> RingPoint {
        *self.ring.get(&RoutingKey(name.as_bytes())).expect("a ring of at least one shard is never empty")
    }
}

impl std::fmt::Debug for ShardRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ShardRing({} shards, {HASH_FUNCTION})", self.shard_count)
    }
}

/// A virtual node of the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RingPoint {
    /// The initial shard that the point belongs to.
    pub origin: ShardId,
    /// The point's number within that shard, below [`RING_POINTS`].
    pub index: u32,
}

impl Hash for RingPoint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // Write explicit bytes once, so the hash does not depend on how `std` hashes integers or
        // tuples.
        let mut bytes = [0; 8];
        bytes[..4].copy_from_slice(&self.origin.0.to_le_bytes());
        bytes[4..].copy_from_slice(&self.index.to_le_bytes());
        state.write(&bytes);
    }
}

struct RoutingKey<'a>(&'a [u8]);

impl Hash for RoutingKey<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(self.0);
    }
}

#[derive(Clone, Copy)]
struct Xxh3BuildHasher;

impl BuildHasher for Xxh3BuildHasher {
    type Hasher = Xxh3;
    fn build_hasher(&self) -> Xxh3 {
        Xxh3::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn shard(ring: &ShardRing, name: &str) -> u32 {
        ring.point_of(name).origin.0
    }

    #[test]
    fn keys_and_virtual_nodes_hash_with_xxh3_64() {
        assert_eq!(xxhash_rust::xxh3::xxh3_64(b"tenant-1"), 0x6201_1ddf_6cec_20c3);
        assert_eq!(Xxh3BuildHasher.hash_one(RoutingKey(b"tenant-1")), 0x6201_1ddf_6cec_20c3);
        let vnode = RingPoint { origin: ShardId(7), index: 3 };
        assert_eq!(Xxh3BuildHasher.hash_one(vnode), xxhash_rust::xxh3::xxh3_64(&[7, 0, 0, 0, 3, 0, 0, 0]));
    }

    /// These values must never change, because existing clusters store their data by them.
    #[test]
    fn golden_vectors() {
        let names =
            ["a", "b", "tenant-1", "tenant-2", "noun.animal", "noun.Tops", "verb.weather", "team-a:x", "user_42", "0"];
        let golden = |shards| names.map(|name| shard(&ShardRing::new(shards), name));
        assert_eq!(golden(12), GOLDEN_12);
        assert_eq!(golden(64), GOLDEN_64);
        assert_eq!(golden(1), [0; 10]);
    }

    const GOLDEN_12: [u32; 10] = [9, 1, 1, 0, 6, 9, 1, 7, 6, 7];
    const GOLDEN_64: [u32; 10] = [37, 1, 39, 0, 13, 14, 53, 7, 45, 51];

    #[test]
    fn namespaces_spread_evenly() {
        let ring = ShardRing::new(12);
        let mut counts = [0_u32; 12];
        for i in 0..20_000 {
            counts[shard(&ring, &format!("tenant-{i}")) as usize] += 1;
        }
        let mean = 20_000.0 / 12.0;
        for count in counts {
            assert!((f64::from(count) / mean - 1.0).abs() < 0.25, "{counts:?}");
        }
    }

    proptest! {
        #[test]
        fn routing_is_total_and_stable(name in "\\PC{1,64}", shards in 1_u32..40) {
            let first = ShardRing::new(shards).point_of(&name).origin;
            prop_assert!(first.0 < shards);
            prop_assert_eq!(first, ShardRing::new(shards).point_of(&name).origin);
        }

        #[test]
        fn adding_a_shard_only_moves_namespaces_to_it(name in "[a-z]{1,20}", shards in 1_u32..40) {
            let before = ShardRing::new(shards).point_of(&name).origin;
            let after = ShardRing::new(shards + 1).point_of(&name).origin;
            prop_assert!(after == before || after.0 == shards);
        }
    }
}
