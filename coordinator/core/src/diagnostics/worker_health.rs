//! A worker's state, from which several kinds of findings are derived.

use atoll_proto::CollectionName;
use atoll_proto::api::index_build::HnswBuild;
use atoll_proto::internal::agent::{BlockedCollection, DiskSpace, MoveCapabilities};
use atoll_proto::internal::index::AgentIndexStatus;
use atoll_proto::internal::server_issue::ServerIssue;

/// A worker's state, mostly taken from its agent's latest status.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WorkerHealth {
    pub name: String,
    pub group: String,
    pub is_standby: bool,
    /// Whether the worker was the primary until a failover, and has not recovered since.
    pub is_lost_primary: bool,
    /// Whether both the agent and PostgreSQL respond.
    pub up: bool,
    /// The installed pgvector version.
    pub pgvector: String,
    /// The agent's reason why it cannot apply the desired state, or why the server is unfit as a
    /// standby.
    pub config_problem: Option<String>,
    /// The collections whose tables the agent cannot create, change or drop. Empty for standbys.
    pub blocked_collections: Vec<BlockedCollection>,
    /// Current and recently corrected problems that the agent reports.
    pub issues: Vec<ServerIssue>,
    /// Schemas that hold rows of shards which the catalog places in another group.
    pub unplaced_schemas: Vec<String>,
    /// Shard schemas that the agent recreated empty after their rows were lost.
    pub emptied_schemas: Vec<String>,
    /// Seconds since the agent last counted rows. `None` before the first count, and for standbys.
    pub statistics_age_seconds: Option<u64>,
    /// The server's settings and privileges for shard moves. `None` if unknown, and for standbys.
    pub move_capabilities: Option<MoveCapabilities>,
    /// The space on the data directory's file system. `None` if unknown.
    pub disk: Option<DiskSpace>,
    pub indexes: WorkerIndexes,
}

/// The indexes in a worker's last status.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WorkerIndexes {
    pub quantized: Vec<AgentIndexStatus>,
    pub text: Vec<AgentIndexStatus>,
    /// The running and queued HNSW builds.
    pub hnsw_builds: Vec<HnswBuild>,
    /// The collections of index kind `vchordrq`, if the worker lacks VectorChord.
    pub missing_vectorchord: Vec<CollectionName>,
}
