//! Computes a shard's size from the sizes of its tables.

use super::Catalog;
use crate::rebalance::ShardSize;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::{CollectionName, Distribution};

impl Catalog {
    /// Returns a shard's size over all active sharded collections. `table_size` returns the rows
    /// and bytes of a collection's table.
    ///
    /// Returns `None` if any table's size is unknown, because a shard that was just created or
    /// moved would otherwise appear smaller than it is.
    pub fn shard_size(&self, table_size: impl Fn(&CollectionName) -> Option<(u64, u64)>) -> Option<ShardSize> {
        let sharded = self.collections.values().filter(|collection| {
            collection.state == CollectionState::Active && collection.settings.distribution == Distribution::Hash
        });

        let mut size = ShardSize::default();
        for collection in sharded {
            let (rows, bytes) = table_size(collection.table_name())?;
            size.rows += rows;
            size.bytes += bytes;
        }
        Some(size)
    }
}
