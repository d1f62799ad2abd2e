//! Request and response types of the cluster administration and health endpoints.

pub mod events;
pub mod traffic;

use crate::api::index_build::HnswBuild;
use crate::{CatalogVersion, CollectionName, CoordinatorId, Generation, Namespace, ShardId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Response of `GET /v1/admin/cluster`: the cluster's state as seen by the coordinator that served
/// the request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterInfo {
    /// The cluster's unique ID. Null until the cluster is initialized.
    pub cluster_id: Option<String>,
    /// The current Raft leader. Null if this coordinator is not aware of one.
    pub leader: Option<CoordinatorId>,
    /// The current Raft term.
    pub term: u64,
    /// The index of the last Raft log entry that this coordinator has applied.
    pub applied_index: u64,
    /// The latest catalog version on this coordinator.
    pub catalog_version: CatalogVersion,
    /// The current number of shards, including dedicated ones.
    pub shard_count: u32,
    /// The number of groups that must register before shards are first placed.
    pub initial_groups: u32,
    /// The coordinator that served this request.
    pub served_by: CoordinatorId,
    /// The Atoll version that this coordinator runs.
    pub build: String,
    /// All coordinators of the cluster.
    pub coordinators: Vec<CoordinatorInfo>,
}

/// A coordinator and its Raft membership.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CoordinatorInfo {
    /// The coordinator's ID.
    pub id: CoordinatorId,
    /// The base URL of the public API.
    pub http: String,
    /// The base URL of the internal API, used by other coordinators and by agents.
    pub internal: String,
    /// The Raft role: `voter` or `learner`.
    pub role: String,
    /// Whether the coordinator that served the request has recently reached this one.
    pub up: bool,
    /// The Atoll release that the coordinator runs. Null while it is down.
    #[serde(default)]
    pub version: Option<String>,
}

/// Body of `POST /v1/admin/coordinators`, which promotes a coordinator to a Raft voter. The
/// coordinator must already have requested to join.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AddCoordinatorRequest {
    /// The ID of the coordinator to promote.
    pub id: CoordinatorId,
}

/// Response of `GET /v1/admin/workers`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkerList {
    /// All workers of the cluster.
    pub workers: Vec<WorkerInfo>,
}

/// A worker: one PostgreSQL server and its agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkerInfo {
    /// The worker's name.
    pub worker: String,
    /// The name of the worker's group.
    pub group: String,
    /// The replication role: `primary` or `standby`.
    pub role: String,
    /// Whether the agent manages the PostgreSQL server.
    pub mode: WorkerMode,
    /// Whether both the agent and PostgreSQL have responded recently.
    pub up: bool,
    /// The Atoll release that the agent ran when it last registered.
    #[serde(default)]
    pub version: String,
    /// The PostgreSQL version.
    pub postgres: String,
    /// The pgvector version.
    pub pgvector: String,
    /// The size of the worker's database, in bytes. Null for a standby, and until it has been measured.
    pub bytes: Option<u64>,
    /// The size of the data directory's file system. Null for an external server.
    #[serde(default)]
    pub disk_bytes: Option<u64>,
    /// The free space on that file system. Null for an external server, and while the agent is down.
    #[serde(default)]
    pub disk_free_bytes: Option<u64>,
    /// The size of the worker's vector and text indexes. Null for a standby, and while the worker is down.
    #[serde(default)]
    pub index_bytes: Option<u64>,
    /// The worker's share of its machine's memory, after cgroup limits. Searches read from disk if the
    /// indexes in use exceed it. Null if unknown.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    #[serde(default)]
    pub location: WorkerLocation,
    /// Whether the worker archives WAL whenever it is the primary.
    #[serde(default)]
    pub archives: bool,
}

/// A worker's failure domains. Workers that share one can fail together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WorkerLocation {
    /// The name of the worker's machine.
    pub host: String,
    /// The machine's availability zone or rack. Omitted if the agent states none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// Response of `GET /v1/admin/groups`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupList {
    /// All groups of the cluster.
    pub groups: Vec<GroupInfo>,
}

/// A group: a primary and the standbys that replicate it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupInfo {
    /// The group's name.
    pub group: String,
    /// Whether the group accepts shards or is being drained.
    pub state: GroupState,
    /// The fencing token of the primary role. It increases when the primary changes.
    pub generation: Generation,
    /// The name of the primary worker.
    pub primary: String,
    /// The failover phase: `steady`, `handing_over`, `fencing` or `promoting`. Omitted if the
    /// group has always been meant to have one worker.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<String>,
    /// The number of workers that the group should have, including the primary.
    pub replicas: u32,
    /// The number of workers that hold every acknowledged `quorum` write.
    pub write_quorum: u32,
    /// Whether the members or the write quorum do not match `replicas` yet.
    #[serde(default)]
    pub resizing: bool,
    /// The members that are being removed. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leaving: Vec<String>,
    /// The in-sync members, which count towards the write quorum. An individual one may lack the
    /// latest acknowledged writes.
    pub in_sync: Vec<String>,
    /// All members, including the primary.
    pub members: Vec<MemberInfo>,
    /// The number of shards that the group owns.
    pub shards: u32,
    /// The total size of the group's shards, in bytes. Null until every shard has been measured.
    pub bytes: Option<u64>,
}

/// The party that operates a worker's PostgreSQL server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum WorkerMode {
    /// The agent initializes, configures, starts and stops the server.
    Managed,
    /// The server is operated outside Atoll. The agent only connects to it.
    External,
}

/// The administrative state of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Default)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum GroupState {
    /// The group owns shards and accepts more.
    #[default]
    Active,
    /// The group accepts no new shards, and its shards are to be moved to other groups.
    Draining,
}

impl fmt::Display for GroupState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Draining => "draining",
        })
    }
}

/// The replication status of one group member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MemberInfo {
    /// The worker's name.
    pub worker: String,
    /// The replication role: `primary` or `standby`.
    pub role: String,
    /// Whether the worker has responded recently.
    pub up: bool,
    /// The bytes of the primary's WAL that the member has not replayed yet. Null if the primary's
    /// agent cannot measure the lag.
    pub lag_bytes: Option<u64>,
    /// The age of the oldest WAL that the member has not replayed yet, in seconds. Null if the
    /// primary's agent cannot measure the lag.
    #[serde(default)]
    pub lag_seconds: Option<f64>,
    /// The end of the member's WAL, as last reported by its agent. Null if unknown, or if the
    /// group has no `phase`.
    #[serde(default)]
    pub position: Option<WalPositionInfo>,
    /// The seconds since this coordinator last received a report from the member's agent. Null if
    /// unknown.
    #[serde(default)]
    pub last_seen_seconds_ago: Option<u64>,
    /// Whether the member's data directory was restored from an older snapshot or backup. Such a
    /// member is not used, and is rebuilt from the primary once one is serving.
    #[serde(default)]
    pub restored: bool,
}

/// The end of a member's WAL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct WalPositionInfo {
    /// The latest group generation recorded in the WAL. It increases when the primary changes. When
    /// comparing members, a higher generation is further ahead, regardless of `lsn`.
    pub generation: Generation,
    /// The LSN in PostgreSQL's notation, such as `16/B374D848`.
    pub lsn: String,
}

/// Body of `PATCH /v1/admin/groups/{group}`, which changes the number of a group's workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct ResizeGroupRequest {
    /// The number of workers, including the primary: 1 to 5.
    pub replicas: u32,
    /// The members to remove permanently. If more than `replicas` remain, further standbys are
    /// removed: first those that are down or not in sync, and then the newest.
    #[serde(default)]
    pub remove: Vec<String>,
}

/// Body of `POST /v1/admin/groups/{group}/failover`, which makes a standby the primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SwitchoverRequest {
    /// The worker to promote. Defaults to the standby with the least WAL left to replay.
    #[serde(default)]
    pub to: Option<String>,
}

/// Body of `POST /v1/admin/groups/{group}/accept-loss`, which recovers a group at the risk of
/// losing acknowledged writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AcceptLossRequest {
    /// The worker whose data becomes authoritative. Writes that it has not received are lost.
    pub survivor: String,
}

/// Response of `GET /v1/admin/shards`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardList {
    /// All shards that are placed on a group.
    pub shards: Vec<ShardInfo>,
}

/// The placement and size of a shard.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardInfo {
    /// The shard's ID.
    pub shard: ShardId,
    /// The group that owns the shard.
    pub group: String,
    /// The fencing token of the shard's assignment to its group. It increases when the shard moves
    /// or is resharded.
    pub generation: Generation,
    /// The PostgreSQL schema that contains the shard's tables.
    pub schema: String,
    /// The namespace that the shard is dedicated to. Null for a shared shard.
    pub namespace: Option<Namespace>,
    /// The number of hash ring points that a shared shard owns: 256 at first, and half as many after
    /// each split. Null for a dedicated shard.
    pub ring_points: Option<u32>,
    /// The rows in the shard's tables at the last count. Null until every table has been counted.
    pub rows: Option<u64>,
    /// The size of the shard's tables and idempotency records, in bytes. Null until every table has been counted.
    pub bytes: Option<u64>,
    /// The estimated part of `bytes` that a compaction would free. Null until every table has been counted.
    pub reclaimable_bytes: Option<u64>,
    /// The ID of the shard's move or resharding job in progress, if any.
    #[serde(rename = "move")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub move_id: Option<u64>,
}

/// Response of `GET /v1/admin/embedders`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EmbedderList {
    /// The embedders of the coordinator that served the request, sorted by name.
    pub embedders: Vec<EmbedderInfo>,
}

/// An endpoint that computes vectors from text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EmbedderInfo {
    /// The name for a collection's `embedder` setting.
    pub name: String,
    /// The model that is requested from the endpoint.
    pub model: String,
    /// The collections that use the embedder.
    pub collections: Vec<CollectionName>,
}

/// Response of `GET /v1/admin/builds`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IndexBuildList {
    /// The running and queued HNSW index builds, the running ones first.
    pub builds: Vec<HnswBuild>,
    /// The workers whose agents did not respond. Their builds are missing from `builds`.
    pub unresponsive_workers: Vec<String>,
}

/// Response of `GET /version`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct VersionInfo {
    /// The name of the server software.
    pub name: String,
    /// The version of the server software.
    pub version: String,
}

/// Response of `GET /readyz`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReadinessResponse {
    /// Whether a load balancer should send requests to this coordinator.
    pub ready: bool,
    /// The reasons why the coordinator cannot serve all requests. A ready coordinator can have some, if
    /// no other coordinator would serve better.
    pub reasons: Vec<String>,
}
