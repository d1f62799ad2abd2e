//! The progress of builds of the index kinds `hnsw` and `vchordrq`.

use crate::{CollectionName, ShardId};
use serde::{Deserialize, Serialize};

/// The build of one table's `hnsw` or `vchordrq` index.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HnswBuild {
    /// The table's shard. Null for a reference collection, which is not sharded.
    pub shard: Option<ShardId>,
    /// The table's collection.
    pub collection: CollectionName,
    /// The number of rows in the table at the last count.
    pub rows: u64,
    /// The state of the build.
    pub state: HnswBuildState,
    /// The phase from `pg_stat_progress_create_index`. Null unless the build is running.
    pub phase: Option<String>,
    /// The fraction of the rows that is indexed, 0 to 1. Null unless the build is running.
    pub progress: Option<f64>,
    /// The seconds since the build started. Null unless the build is running.
    pub seconds: Option<u64>,
    /// The transaction that blocks the build, if any.
    pub waits_for: Option<BlockingTransaction>,
}

/// The state of a build.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum HnswBuildState {
    /// `CREATE INDEX CONCURRENTLY` is running.
    Building,
    /// The build is queued. A worker builds one index at a time.
    Waiting,
    /// The last attempt failed. The agent logged the error and will retry.
    Failed,
}

/// An open transaction that an operation is waiting for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BlockingTransaction {
    /// The process ID of the PostgreSQL backend that runs the transaction.
    pub pid: u32,
    /// The transaction's age in seconds. Null if PostgreSQL does not expose it.
    pub seconds: Option<u64>,
    /// The session's `application_name`.
    pub application: String,
}
