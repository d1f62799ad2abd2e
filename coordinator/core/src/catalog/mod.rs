//! The catalog: the cluster metadata that coordinators replicate with Raft.
//!
//! [`Catalog::apply`] is the state machine. It applies a [`CatalogCommand`] and returns a
//! [`CommandOutcome`]. It never fails (a rejection is an outcome), never reads the clock and uses
//! only ordered maps, so coordinators that apply the same log hold byte-identical catalogs.

mod api_key;
mod apply;
mod backup;
mod command;
pub mod embedding;
mod events;
mod layout;
mod losses;
mod members;
pub(crate) mod name_list;
mod queries;
mod recovery;
mod rejection;
mod restore;
mod shard_size;
mod sql_logins;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod vectorchord;
mod versions;

pub use api_key::{ApiKey, KeyDigest};
pub use apply::RegistrationEffect;
pub use command::{CatalogCommand, CommandEnvelope, CommandOutcome, ReshardRequest, ScheduledPlan};
pub use events::{EventLog, Liveness, OutageTracker};
pub use layout::{ReshardedShard, ShardLayout};
pub use losses::{LossCause, WalHistory, WriteLoss};
pub use members::{Coordinator, Group, RemovedGroup, RemovedWorker, Worker};
pub use rejection::CommandRejection;
pub use restore::{PendingRestore, RestorePlan, RestoreRecord, RestoredClusterSettings, RestoredGroup};

use self::embedding::reembed::ReembedJob;
use crate::moves::MoveJob;
use crate::rebalance::{RebalanceRun, ScheduleState};
use atoll_proto::api::api_key::KeyId;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::internal::catalog_history::CatalogHistory;
use atoll_proto::internal::sql_access::SqlLogin;
use atoll_proto::internal::version::PROTOCOL;
use atoll_proto::{
    CatalogVersion, CollectionId, CollectionName, CollectionSettings, CoordinatorId, Generation, GroupId, MoveId,
    ShardId, SqlLoginName, WorkerId,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The newest format of snapshots and commands that this binary can read. A coordinator that finds a
/// newer one stops. Each command and snapshot is written in the oldest format that can express it.
pub const FORMAT: u32 = PROTOCOL;

/// The number of catalog versions and Raft terms to skip after a recovery or a restore. It is assumed
/// to exceed the progress of the lost coordinators, whose versions and IDs may still be in use.
pub const RECOVERY_VERSION_GAP: u64 = 1_000_000;

/// The replicated cluster metadata.
///
/// Each Raft log entry has a *version*, which is its index plus `version_offset`. The ID of a
/// group, worker, collection or move is the version that created it, so these IDs are never reused
/// and sort by age.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Catalog {
    /// The [`FORMAT`] of the binary that created this catalog. Commands do not update it.
    pub format: u32,
    /// The version of the last change, or 0 before the first. Recording restore nonces (which
    /// detect restored data directories), WAL positions or liveness, and renewing a reference copy's
    /// stale mark, do not advance it.
    pub version: CatalogVersion,
    /// The number of versions skipped by [`CatalogCommand::SkipVersions`] and by a restore.
    pub version_offset: u64,
    /// Identifies the changes so far, except those that concern only the coordinators.
    #[serde(default, skip_serializing_if = "CatalogHistory::is_empty")]
    pub history: CatalogHistory,
    /// `None` until the cluster is initialized.
    pub cluster: Option<ClusterParameters>,
    /// The Raft voters and learners.
    pub coordinators: BTreeMap<CoordinatorId, Coordinator>,
    pub workers: BTreeMap<WorkerId, Worker>,
    pub groups: BTreeMap<GroupId, Group>,
    /// All collections. A dropped collection stays until every server has dropped its tables.
    pub collections: BTreeMap<CollectionId, Collection>,
    /// The collection that each alias points to.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub aliases: BTreeMap<CollectionName, CollectionName>,
    /// The owner of each shard. Empty until the initial groups have registered.
    pub placements: BTreeMap<ShardId, Placement>,
    /// The rows that each shard holds.
    pub layout: ShardLayout,
    /// Moves that are in progress or have pending cleanup, and the most recent finished ones.
    pub moves: BTreeMap<MoveId, MoveJob>,
    /// The current or most recent rebalance run.
    pub rebalance: Option<RebalanceRun>,
    /// The automatic rebalancing policy and its progress. `None` until a policy is set.
    pub schedule: Option<ScheduleState>,
    /// Tombstones of removed groups. They never expire, because an agent can return at any time.
    pub removed_groups: BTreeMap<GroupId, RemovedGroup>,
    /// The API keys. Authentication is off while there are none.
    pub keys: BTreeMap<KeyId, ApiKey>,
    /// The restore that created this cluster, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreRecord>,
    /// The recorded WAL positions of the groups without standbys.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub wal_histories: BTreeMap<GroupId, WalHistory>,
    /// The losses of writes that no operator has acknowledged, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub losses: Vec<WriteLoss>,
    /// The read-only SQL logins. An expired one stays until the next login is created.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sql_logins: BTreeMap<SqlLoginName, SqlLogin>,
    /// The recent events, for operators.
    #[serde(default, skip_serializing_if = "EventLog::is_empty")]
    pub events: EventLog,
}

/// The parameters that are fixed when the cluster is initialized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterParameters {
    /// A random ID that distinguishes this cluster from others.
    pub id: String,
    /// The function that maps namespaces to shards. See [`atoll_proto::types::ring::HASH_FUNCTION`].
    pub hash: String,
    /// The initial number of shards, which defines the hash ring.
    pub shard_count: u32,
    /// The number of groups to wait for before shards are first placed.
    pub initial_groups: u32,
    /// The number of workers in a new group.
    pub replicas: u32,
}

/// A distributed table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collection {
    pub name: CollectionName,
    pub settings: CollectionSettings,
    pub state: CollectionState,
    /// The version of the collection's last change.
    pub changed_at: CatalogVersion,
    /// Whether every group has applied a catalog at least as new as `changed_at`.
    pub converged: bool,
    /// The number of reindex commands so far.
    pub reindex_epoch: u64,
    /// The recorded state of each group's copy. Used only by reference collections, which have a
    /// full copy in every group.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<GroupId, ReferenceCopyState>,
    /// The name that re-embedding has given the collection's tables.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<CollectionName>,
    /// The ID that the collection had before it was first re-embedded. Its idempotency records still use it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original_id: Option<CollectionId>,
    /// The re-embedding job in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reembed: Option<Box<ReembedJob>>,
}

impl Collection {
    /// Returns the name of the collection's tables, which is also its name in the agents' reports.
    pub fn table_name(&self) -> &CollectionName {
        self.table.as_ref().unwrap_or(&self.name)
    }
}

/// The current owner of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub group: GroupId,
    /// A fencing token that increases with each change of owner. It is part of the name of the
    /// shard's PostgreSQL schema.
    pub generation: Generation,
}

/// The last recorded state of one group's copy of a reference collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReferenceCopyState {
    /// The copy may differ from the authoritative one. Holds the version of the latest stale mark.
    Stale(CatalogVersion),
    /// The copy matched the authoritative one when its last repair finished.
    InSync,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            format: FORMAT,
            version: CatalogVersion(0),
            version_offset: 0,
            history: CatalogHistory::default(),
            cluster: None,
            coordinators: BTreeMap::new(),
            workers: BTreeMap::new(),
            groups: BTreeMap::new(),
            collections: BTreeMap::new(),
            aliases: BTreeMap::new(),
            placements: BTreeMap::new(),
            layout: ShardLayout::default(),
            moves: BTreeMap::new(),
            rebalance: None,
            schedule: None,
            removed_groups: BTreeMap::new(),
            keys: BTreeMap::new(),
            restore: None,
            wal_histories: BTreeMap::new(),
            losses: Vec::new(),
            sql_logins: BTreeMap::new(),
            events: EventLog::default(),
        }
    }
}

#[cfg(test)]
#[path = "formats_tests.rs"]
mod tests;
