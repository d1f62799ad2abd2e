//! A worker's database: its address, its collections and the names of its shards' schemas.

use crate::{CollectionId, CollectionName, CollectionSettings, Generation, ShardId};
use serde::{Deserialize, Serialize};

/// The address of a worker's PostgreSQL server. The password is never sent: each process reads it
/// from its own configuration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PostgresAddress {
    /// A host name or IP address.
    pub host: String,
    pub port: u16,
    /// The database name, normally `atoll`.
    pub database: String,
}

/// A collection whose tables the agent creates or drops.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredCollection {
    pub id: CollectionId,
    /// The name of the collection's tables.
    pub name: CollectionName,
    pub settings: CollectionSettings,
    /// The number of reindex commands so far. An HNSW index that was built at a lower count is
    /// rebuilt.
    pub reindex_epoch: u64,
}

/// Returns the name of the schema that holds a shard's tables, such as `s0007_g3`.
///
/// The name contains the placement's generation, so a statement that was routed by an outdated
/// placement finds no table.
pub fn shard_schema(shard: ShardId, generation: Generation) -> String {
    format!("s{:04}_g{}", shard.0, generation.0)
}
