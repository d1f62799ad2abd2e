//! Findings: problems and risks that the cluster's diagnostics detect, each with a recommended
//! action. `docs/reference/findings.md` describes the codes.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Response of `GET /v1/admin/findings`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FindingList {
    /// The current findings, most severe first.
    pub findings: Vec<Finding>,
}

/// A problem or risk in the cluster, with a recommended action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Finding {
    /// The finding's severity.
    pub severity: Severity,
    /// The machine-readable kind of finding.
    pub code: FindingCode,
    /// The affected object, such as `worker w1` or `collection notes`.
    pub subject: String,
    /// A human-readable description of this occurrence.
    pub detail: String,
    /// The recommended action.
    pub action: String,
}

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something is failing, or data is at risk.
    Error,
    /// Something is degraded.
    Warning,
    /// Informational only.
    Info,
}

/// The kinds of finding. Clients can match on these codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum FindingCode {
    /// The catalog has no Raft leader.
    NoLeader,
    /// The workers store a newer catalog than the coordinators have, or none has confirmed it yet.
    CatalogOutdated,
    /// A worker of another cluster is trying to register.
    ForeignWorker,
    /// A coordinator has not responded recently.
    CoordinatorDown,
    /// A coordinator cannot reach workers that other coordinators can reach.
    CoordinatorPartitioned,
    /// Shards are not placed yet, because too few groups have registered or the catalog has not
    /// assigned them.
    NotPlaced,
    /// A worker's agent or PostgreSQL server does not respond.
    WorkerDown,
    /// A worker is up, but the coordinator cannot connect to its PostgreSQL server.
    WorkerUnreachable,
    /// A group has no primary.
    NoPrimary,
    /// A group cannot acknowledge writes, because too few of its workers are up and connected to
    /// the primary.
    WritesBlocked,
    /// Losing one more worker would block a group's writes.
    GroupDegraded,
    /// A group acknowledges writes that only one worker has.
    SingleCopy,
    /// The loss of one host or zone would stop a group that has standbys.
    SharedFailureDomain,
    /// The API accepts requests from the network without an API key.
    OpenAccess,
    /// A setting that applies only to a new cluster differs from the existing cluster.
    SettingIgnored,
    /// The coordinators and agents run different releases.
    MixedVersions,
    /// A coordinator lacks a collection's embedder, or has it with another model than that of the vectors.
    EmbedderMismatch,
    /// A re-embedding job waits for an operator, or is retrying a failure.
    ReembedStalled,
    /// A standby is not in sync, so it cannot be promoted.
    StandbyNotInSync,
    /// A worker's data directory was restored from an older snapshot or backup.
    DataDirectoryRestored,
    /// A group was restored to an earlier state than the cluster, and no operator has acknowledged the loss.
    WritesLost,
    /// A worker has data that its group's primary lacks, so its agent does not replace it.
    DataDirectoryKept,
    /// A worker's server does not meet Atoll's requirements, for example because `fsync` is off.
    WorkerMisconfigured,
    /// A setting that durability, fencing or promotion depends on is or was overridden.
    SettingOverridden,
    /// A standby runs with its primary's value of a setting, because its own value is too low.
    SettingRaised,
    /// PostgreSQL cannot reload its configuration files.
    ConfigFileInvalid,
    /// Autovacuum is disabled on a worker's server.
    AutovacuumOff,
    /// A table has needed a vacuum for an hour.
    AutovacuumStalled,
    /// A server's oldest unfrozen transaction or multixact ID has an age of over 500 million.
    WraparoundRisk,
    /// A server's memory settings exceed its share of the machine's memory.
    MemoryOvercommitted,
    /// A standby does not replay WAL.
    ReplayStopped,
    /// A worker's PostgreSQL exited and is not running again.
    ServerExited,
    /// A worker's PostgreSQL has read pages with invalid checksums.
    DataCorrupt,
    /// A session has held a lock on one of Atoll's tables for seconds, and blocks other statements.
    TableLocked,
    /// A worker's PostgreSQL has no free connection for its agent.
    NoFreeConnection,
    /// One of Atoll's tables was changed manually.
    SchemaDrift,
    /// A worker has not fully applied the SQL logins.
    SqlAccessIncomplete,
    /// A worker has rows of a shard in a location that the catalog does not route to.
    OrphanedRows,
    /// A worker lost a shard's schema or one of its tables, and serves empty tables instead.
    ShardEmptied,
    /// A move has renamed a shard's schema, and has neither finished nor undone its cutover.
    ShardUnavailable,
    /// A worker's pgvector version is too old or is not recognized.
    PgvectorOld,
    /// A worker's disk is nearly full.
    DiskFilling,
    /// A worker cannot flush its WAL, or a coordinator cannot flush its Raft log.
    DiskStalled,
    /// A group's primary fails to archive its WAL.
    ArchiveFailing,
    /// Some groups with data, or some members of one group, archive their WAL and others do not.
    ArchiveIncomplete,
    /// The last verification of a group's archive found damaged files, or could not read them.
    ArchiveVerificationFailed,
    /// A group's base backup is missing, has failed, or is older than 2 backup intervals.
    BaseBackupOld,
    /// A group's newest base backup has corrupt pages, or files of a base backup are missing.
    BaseBackupDamaged,
    /// A TLS certificate expires soon.
    CertificateExpiring,
    /// The number of unexpired API keys is close to its limit.
    ApiKeysNearLimit,
    /// The row counts and sizes of a worker's tables are out of date.
    StatisticsStale,
    /// The creation, change or removal of a collection has not been applied on every worker yet.
    CollectionNotConverged,
    /// A worker cannot create, change or drop a collection's table, for example because a view
    /// depends on it or another session locks it.
    CollectionBlocked,
    /// A group's copy of a reference collection (one that every group stores in full) has been out
    /// of date for a long time.
    ReferenceCopyStale,
    /// A quantized index is far behind its table.
    IndexLag,
    /// An agent cannot write the files of its indexes, or has found a damaged one.
    IndexStorage,
    /// An agent cannot maintain a quantized index.
    IndexUnavailable,
    /// A vector index build in PostgreSQL failed, or is blocked by an old transaction.
    IndexBuildStuck,
    /// A worker lacks the PostgreSQL extension that a collection's index kind needs.
    ExtensionMissing,
    /// The estimated recall of live searches is significantly below the profile's target.
    RecallBelowTarget,
    /// One shard is much larger than the others.
    ShardSkew,
    /// A compaction would shrink a shard to less than a quarter of its size.
    ShardBloated,
    /// One namespace makes its shard larger than the rebalance policy's `max_shard_bytes`.
    NamespaceOversized,
    /// One of many namespaces receives most of a high request rate.
    NamespaceHot,
    /// A move has stalled, or repeatedly fails to verify or cut over.
    MoveStuck,
    /// A move has ended, but a server still has objects that the move left behind.
    MoveCleanupPending,
    /// Objects that Atoll did not create keep a shard from moving or being resharded.
    ShardPinned,
    /// A move kept a part of its old copy of a shard, because Atoll did not create all of it.
    StaleSchema,
    /// A worker's server lacks the settings or privileges that shard moves require.
    CannotMoveShards,
    /// The coordinator cannot connect to the shared result cache and is running without it.
    SharedCacheUnused,
}

/// Formats the severity as it appears in JSON.
impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// Formats the code as it appears in JSON.
impl fmt::Display for FindingCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_matches_json_names() {
        assert_eq!(format!("{} {}", Severity::Error, FindingCode::WritesBlocked), "error writes-blocked");
    }
}
