//! Worker registration, desired state and agent status. Messages are JSON over HTTP, authenticated
//! with `Authorization: Bearer <cluster secret>`.
//!
//! The protocol is level-triggered, like a Kubernetes controller: a coordinator sends the complete
//! desired state, and the agent reconciles its server with it. Applying a state is idempotent. The
//! agent rejects an older catalog version, so a delayed message cannot recreate a dropped table.
//! Agents re-register every few seconds and receive the desired state in the response, which
//! repairs a lost push.

use crate::api::admin::{WorkerLocation, WorkerMode};
use crate::api::archive::ArchiveStatus;
use crate::api::index_build::HnswBuild;
use crate::api::problem::Problem;
use crate::internal::archive::Stanza;
use crate::internal::catalog_copy::CatalogCopy;
use crate::internal::catalog_history::CatalogPosition;
use crate::internal::index::AgentIndexStatus;
use crate::internal::moves::MoveProgress;
use crate::internal::replication::{Incarnation, MemberStatus};
use crate::internal::server_issue::ServerIssue;
use crate::internal::sql_access::SqlLogin;
use crate::internal::version::MemberVersion;
use crate::internal::wal_report::WalReport;
use crate::{
    CatalogVersion, CollectionId, CollectionName, Generation, GroupId, GroupName, Lsn, MoveId, Namespace, ShardId,
    SqlLoginName, WorkerId, WorkerName,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

pub use crate::internal::worker_database::{DesiredCollection, PostgresAddress, shard_schema};

/// Agent endpoint: `GET` returns [`AgentStatus`].
pub const STATUS_PATH: &str = "/agent/v1/status";
/// A query parameter of [`STATUS_PATH`], followed by an [`AgentStatus::tables_id`]. If that ID is still current, the
/// response has no tables.
pub const KNOWN_TABLES_QUERY: &str = "known_tables=";
/// Like [`KNOWN_TABLES_QUERY`], for [`AgentStatus::indexes_id`] and the quantized and text indexes.
pub const KNOWN_INDEXES_QUERY: &str = "known_indexes=";
/// Agent endpoint: `GET` recounts the changed tables, replans the HNSW indexes and returns
/// [`AgentStatus`]. After [`FRESH_STATUS_TIMEOUT`] it returns the previous figures.
pub const FRESH_STATUS_PATH: &str = "/agent/v1/status/fresh";
/// The longest time that an agent delays its response to [`FRESH_STATUS_PATH`].
pub const FRESH_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Agent endpoint: `PUT` takes a [`DesiredState`] and returns a [`DesiredStateAck`].
pub const DESIRED_STATE_PATH: &str = "/agent/v1/desired";
/// Internal coordinator endpoint: `POST` takes a [`RegistrationRequest`] and returns a
/// [`RegistrationResponse`].
pub const REGISTER_PATH: &str = "/internal/v1/workers/register";

/// The custom PostgreSQL setting that holds a managed server's worker name. Coordinators read it to
/// check which server a pooler leads to.
pub const WORKER_NAME_SETTING: &str = "atoll.worker_name";

/// The versions and capacity of a PostgreSQL server, as reported by its agent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PostgresInfo {
    /// The version for display, such as `18.4`.
    pub version: String,
    /// `server_version_num`, such as 180004.
    pub version_num: u32,
    /// The version of the `vector` extension, such as `0.8.5`.
    pub pgvector: String,
    /// True if VectorChord is preloaded, and its extension exists or the agent may create it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_vectorchord: bool,
    /// The system identifier that `initdb` generated for the data directory.
    pub system_identifier: String,
    pub max_connections: u32,
    /// The CPU cores of the agent's machine. An external server may run on a different machine.
    pub cores: u32,
}

/// The prerequisites of shard moves that a server meets. A managed server meets all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveCapabilities {
    /// True if [`MOVE_ROLE`] exists. Required on the source.
    pub has_move_role: bool,
    /// True if the agent's user can read the standbys' positions in `pg_stat_replication`. Required on
    /// the target, which waits for a standby before the source drops its copy.
    pub can_monitor_standbys: bool,
}

impl MoveCapabilities {
    /// Returns true if shards can move away from this server.
    pub fn can_be_source(self) -> bool {
        self.has_move_role
    }

    /// Returns true if shards can move to this server.
    pub fn can_be_target(self) -> bool {
        self.can_monitor_standbys
    }
}

/// An agent's request to register its worker. Periodic re-registration serves as a heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistrationRequest {
    /// The cluster that the worker's data belongs to, or `None` before the first registration. The
    /// receiving coordinator checks it; it is not part of the catalog command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The catalog version of the last applied desired state. `None` before the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_version: Option<CatalogVersion>,
    /// The server's WAL positions. `None` for a standby, and if the server does not reveal them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal: Option<WalReport>,
    /// The latest change of the worker's copy of the catalog. `None` if it has no copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_catalog: Option<CatalogPosition>,
    #[serde(flatten)]
    pub worker: WorkerRegistration,
}

/// The description of a worker that the catalog stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerRegistration {
    /// A random ID, generated once and persisted with the agent's data. Distinguishes workers that
    /// use the same name.
    pub uid: String,
    pub name: WorkerName,
    /// The group to join. `None` means a separate group with the worker's name.
    pub group: Option<GroupName>,
    /// Whether the agent manages the server or only connects to it.
    pub mode: WorkerMode,
    /// The agent's base URL, such as `http://127.0.0.1:7801`.
    pub agent_url: String,
    pub postgres: PostgresAddress,
    /// The connection pooler that coordinators use instead of `postgres`, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooler: Option<PostgresAddress>,
    pub server_info: PostgresInfo,
    /// The relative capacity for shard placement. The default is 100.
    pub capacity: u32,
    #[serde(default)]
    pub location: WorkerLocation,
    /// The current incarnation of the data directory, a number that increases whenever the data is
    /// lost or replaced by a base backup. `None` if the worker cannot be a member of a group with
    /// standbys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<Incarnation>,
    /// True if the agent follows the primary of an externally managed cluster, such as Patroni's. A
    /// change of `postgres` then means that a failover has happened.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_primary: bool,
    /// True if the agent archives WAL whenever its server is the primary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub archives: bool,
    pub agent_version: MemberVersion,
}

/// The response to a [`RegistrationRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RegistrationResponse {
    /// The cluster that the worker now belongs to. The agent persists this ID and rejects other
    /// clusters.
    pub cluster_id: String,
    pub worker: WorkerId,
    pub group: GroupId,
    pub desired: DesiredState,
    /// The group's stanza, if the worker is the group's primary. A worker that has joined as a
    /// standby runs its own empty server at first, which must not create the stanza.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stanza: Option<Stanza>,
    /// The internal URLs of all coordinators. The agent falls back to those that it is not configured with.
    #[serde(default)]
    pub coordinators: Vec<String>,
    /// Whether the coordinator is in contact with a majority and its leader, so that its catalog is current.
    pub is_in_quorum: bool,
}

/// The shards and collections that should exist on a group's servers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DesiredState {
    /// The sender's cluster. An agent of another cluster rejects the state.
    pub cluster_id: String,
    /// The catalog version that this state was read from. An agent that has applied a later version
    /// rejects the state.
    pub catalog_version: CatalogVersion,
    pub group: GroupId,
    /// The shards that the group owns.
    pub shards: Vec<DesiredShard>,
    /// The namespaces that have several shards, in any groups.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub spread_namespaces: BTreeSet<Namespace>,
    /// The collections that need a table in each shard. A reference collection, of which every
    /// group has a full copy, needs one table for the whole group.
    pub collections: Vec<DesiredCollection>,
    /// The collections whose tables must be dropped. The agent never drops a table merely because
    /// it is missing from `collections`.
    pub dropping: Vec<DesiredCollection>,
    /// The collections whose tables receive a copy of each write to those of another.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<Mirror>,
    /// The moves that involve this group and are in progress or still need cleanup.
    pub moves: Vec<MoveId>,
    /// The read-only SQL logins, including expired ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sql_logins: BTreeMap<SqlLoginName, SqlLogin>,
    /// The whole catalog at `catalog_version`, which the agent stores before it applies the state.
    /// `None` in the response to a registration that shows that the worker has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<CatalogCopy>,
}

/// The relation between the old and the new tables of a collection that is being re-embedded. An agent
/// knows them as 2 collections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    pub source: CollectionId,
    pub target: CollectionId,
}

impl DesiredState {
    /// Returns the collection whose writes `target` receives, unless that is being dropped.
    pub fn mirror_source(&self, target: CollectionId) -> Option<&DesiredCollection> {
        let mirror = self.mirrors.iter().find(|mirror| mirror.target == target)?;
        self.collections.iter().find(|collection| collection.id == mirror.source)
    }

    /// Returns true if another collection's tables accept no writes until those of `dropped` are gone.
    pub fn is_superseded(&self, dropped: CollectionId) -> bool {
        let mut mirrors = self.mirrors.iter().filter(|mirror| mirror.source == dropped);
        mirrors.any(|mirror| self.collections.iter().any(|collection| collection.id == mirror.target))
    }

    /// Returns the schema names of the group's shards.
    pub fn shard_schemas(&self) -> Vec<String> {
        self.shards.iter().map(|shard| shard_schema(shard.shard, shard.generation)).collect()
    }

    /// Returns true if a move has ended and needs no more cleanup.
    ///
    /// A move's ID is the catalog version that started it. A move with an ID above
    /// `catalog_version` is unknown to this state and does not count as finished.
    pub fn is_move_finished(&self, id: MoveId) -> bool {
        id.0 <= self.catalog_version.0 && !self.moves.contains(&id)
    }
}

/// A shard that a group owns. [`shard_schema`] returns the name of its schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DesiredShard {
    pub shard: ShardId,
    /// The generation of the shard's placement, which increases when the shard moves.
    pub generation: Generation,
}

/// Confirms that the agent has applied a [`DesiredState`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredStateAck {
    /// The catalog version of the applied state.
    pub catalog_version: CatalogVersion,
    /// The collections that the acknowledgement excludes. The agent keeps trying them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked: Vec<BlockedCollection>,
}

impl DesiredStateAck {
    /// Returns true if the acknowledgement excludes the collection.
    pub fn is_blocked(&self, id: CollectionId) -> bool {
        self.blocked.iter().any(|blocked| blocked.id == id)
    }
}

/// A collection with a table that the agent cannot create, change or drop, for example because a
/// view depends on it or another session locks it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedCollection {
    pub id: CollectionId,
    pub name: CollectionName,
    /// The cause, in PostgreSQL's words if it gave any.
    pub reason: String,
}

/// An agent's report on its PostgreSQL server, tables, indexes and moves.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AgentStatus {
    pub name: WorkerName,
    /// The worker's ID. `None` before the first registration.
    pub worker: Option<WorkerId>,
    /// A random ID that each agent process generates. Shows whether two addresses lead to the same
    /// agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance_id: Option<String>,
    /// True if PostgreSQL responds.
    pub postgres_up: bool,
    /// `None` until PostgreSQL has responded once.
    pub server_info: Option<PostgresInfo>,
    /// `None` until PostgreSQL has responded once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_capabilities: Option<MoveCapabilities>,
    /// The process ID of a managed server's postmaster.
    pub postgres_pid: Option<u32>,
    /// The data directory of a managed server.
    pub data_dir: Option<String>,
    /// The catalog version of the last applied desired state. `None` before the first.
    pub applied_version: Option<CatalogVersion>,
    /// The latest acknowledgement, if it has blocked collections. `applied_version` stays behind
    /// until there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial_apply: Option<DesiredStateAck>,
    /// The error from applying the last desired state, unless an outage or a role change caused it.
    pub apply_error: Option<String>,
    /// The reason why the server is not a reliable standby, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_problem: Option<String>,
    /// Current and recently corrected problems of the server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub issues: Vec<ServerIssue>,
    /// Non-empty shard schemas that belong neither to the desired state nor to a move in progress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unplaced_schemas: Vec<String>,
    /// Shard schemas that a move had delivered, but that were missing and were recreated empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub emptied_schemas: Vec<String>,
    /// The size of the database.
    pub bytes: u64,
    /// Empty if the request named `tables_id` as known. See [`KNOWN_TABLES_QUERY`].
    pub tables: Vec<TableStats>,
    /// A random number that changes whenever `tables` does. `None` until the agent has counted a table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tables_id: Option<u64>,
    /// The size of each schema's [`IDEMPOTENCY_TABLE`], including its indexes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub idempotency_bytes: BTreeMap<String, u64>,
    /// The age of the oldest figures in `tables`. `None` before the first count.
    pub stats_age_seconds: Option<u64>,
    /// The query load of each shard schema on this server, in weighted rows per second. Omits the
    /// schemas that have not been measured yet.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub query_loads: BTreeMap<String, u64>,
    /// The quantized index of each served table whose collection has the index kind `quantized`.
    pub quantized_indexes: Vec<AgentIndexStatus>,
    /// The text index of each served table whose collection has the setting `text_index`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub text_indexes: Vec<AgentIndexStatus>,
    /// A random number that changes whenever `quantized_indexes` or `text_indexes` do. Both are empty if
    /// the request named it as known. See [`KNOWN_INDEXES_QUERY`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub indexes_id: Option<u64>,
    /// The running and queued HNSW index builds.
    pub builds: Vec<HnswBuild>,
    /// True if a [`FRESH_STATUS_PATH`] request timed out while a burst of writes was still uncounted.
    pub stats_pending: bool,
    /// Every write below this LSN is visible to reads that start now. `None` if unknown, for
    /// example on a standby.
    pub visible_lsn: Option<Lsn>,
    /// The progress of the moves that involve this server.
    pub moves: Vec<MoveProgress>,
    /// The replication status. `None` in a group without standbys, and before the first check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<MemberStatus>,
    /// The space on the data directory's file system. The space of a released ballast file does not
    /// count as free. `None` for an external server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskSpace>,
    /// The worker's share of its machine's memory. `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The state of the WAL archive, which only the active primary fills in. `None` if the agent has
    /// no `[archive]` section.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,
}

impl AgentStatus {
    /// Returns the size of the served tables' vector and text indexes.
    pub fn index_bytes(&self) -> u64 {
        let in_agent = self.quantized_indexes.iter().chain(&self.text_indexes).map(|index| index.bytes);
        let in_postgres = self.tables.iter().map(|table| table.vector_index_bytes);
        in_agent.chain(in_postgres).sum()
    }

    /// Returns the agent's latest acknowledgement, whether it is partial or not.
    pub fn latest_ack(&self) -> Option<DesiredStateAck> {
        let complete = |catalog_version| DesiredStateAck { catalog_version, blocked: Vec::new() };
        self.partial_apply.clone().or_else(|| self.applied_version.map(complete))
    }
}

/// The total and free space of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    pub bytes: u64,
    pub free_bytes: u64,
}

impl DiskSpace {
    /// Returns the space that writes must leave free for deletes, drops, moves and their WAL: 5 % of the
    /// disk, from 32 MiB to 4 GiB.
    pub fn reserve_bytes(self) -> u64 {
        (self.bytes / 20).clamp(32 << 20, 4 << 30)
    }

    /// Returns true if the disk must not receive more data. Some file systems report a size of 0.
    pub fn is_below_reserve(self) -> bool {
        self.bytes > 0 && self.free_bytes < self.reserve_bytes()
    }
}

/// The size of one collection's table in one shard.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableStats {
    /// `None` for a reference collection.
    pub shard: Option<ShardId>,
    /// The generation of the schema that was counted. `None` for a reference collection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    pub collection: CollectionName,
    /// The latest row count. Above 1,000,000 rows it is PostgreSQL's estimate.
    pub rows: u64,
    /// The size of the table, including TOAST and indexes.
    pub bytes: u64,
    pub vector_index_bytes: u64,
    /// The estimated part of `bytes` that a rewrite of the table would free.
    #[serde(default)]
    pub reclaimable_bytes: u64,
    /// Up to 1,000 namespaces with at least [`LARGE_NAMESPACE_ROWS`] rows, largest first. For a
    /// table above 1,000,000 rows the list comes from PostgreSQL's statistics and can miss a large
    /// namespace.
    pub large_namespaces: Arc<[NamespaceRows]>,
    /// Whether the collection's index kind is `hnsw` or `vchordrq`, and the table has a valid index.
    pub hnsw_ready: bool,
}

/// The row count of one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceRows {
    pub namespace: String,
    pub rows: u64,
}

/// The minimum row count of a namespace in [`TableStats::large_namespaces`].
pub const LARGE_NAMESPACE_ROWS: u64 = 500;

/// A table of index kind `hnsw` or `vchordrq` gets its index at this many rows. An exact scan of
/// fewer is as fast.
pub const HNSW_MIN_ROWS: u64 = 1_000;

/// The body of an agent's error response.
pub type AgentProblem = Problem;

/// The schema of the reference collections.
pub const REFERENCE_SCHEMA: &str = "atoll_reference";
/// The table in each shard's schema that stores the outcomes of requests with an `Idempotency-Key`.
pub const IDEMPOTENCY_TABLE: &str = "_idempotency";
/// The comment on a shard's schema whose tables were recreated empty. It stays until an operator removes it.
pub const EMPTIED_COMMENT: &str = "atoll: recreated empty, without the previous entries of its shard";
/// The predicate of the index on `created_at` that a collection without vectors has. It holds for
/// every row, so only statements that repeat it can use the index. The planner would otherwise scan
/// all namespaces in time order to find the rows of one that has stopped writing.
pub const TIME_INDEX_PREDICATE: &str = "version > 0";
/// The role that coordinators connect as. It can read and write rows, and owns no objects.
pub const COORDINATOR_ROLE: &str = "atoll_rw";
/// The role that a move's target uses to connect to the source. It can read only the
/// tables of moves in progress.
pub const MOVE_ROLE: &str = "atoll_move";
/// The oldest supported pgvector version. Older versions corrupt HNSW indexes during vacuum.
pub const MIN_PGVECTOR_VERSION: (u32, u32, u32) = (0, 8, 4);
