//! Problems that an agent found on its PostgreSQL server. Coordinators turn them into findings.

use crate::ShardId;
use serde::{Deserialize, Serialize};

/// Agent endpoint: `GET` checks the schema now and returns a list of [`ServerIssue`].
pub const ISSUES_PATH: &str = "/agent/v1/issues";

/// The custom PostgreSQL setting that holds the hexadecimal SHA-256 of the
/// `synchronous_standby_names` that the agent configured. Agents and coordinators compare it with
/// the effective value's hash to detect an override. It is a hash and not a copy, so that a
/// search-and-replace in the configuration file cannot keep the two settings consistent.
pub const STANDBYS_CHECKSUM_SETTING: &str = "atoll.standbys_checksum";

/// The SQL expression that computes [`STANDBYS_CHECKSUM_SETTING`] from the effective value.
pub const STANDBYS_CHECKSUM_SQL: &str =
    "encode(sha256(convert_to(current_setting('synchronous_standby_names'), 'UTF8')), 'hex')";

/// The custom PostgreSQL setting that the agent sets while it removes an override of
/// `synchronous_standby_names`, which may have released commits that no standby confirmed. A
/// coordinator counts a `quorum` commit as replicated only if this setting is empty or unset.
pub const RESTORING_STANDBYS_SETTING: &str = "atoll.restoring_standby_names";

/// A current or recently corrected problem.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerIssue {
    pub kind: IssueKind,
    /// Seconds since the agent corrected the problem. `None` while the problem persists.
    pub corrected_seconds_ago: Option<u64>,
}

/// The kinds of problems.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IssueKind {
    /// A setting that durability, fencing or promotion depends on was overridden.
    SettingOverride {
        /// The PostgreSQL setting.
        name: String,
        /// The file, role, database or command line that the override comes from.
        source: String,
    },
    /// A standby was started with its primary's value, because the configured value is too low.
    SettingRaised {
        /// The PostgreSQL setting.
        name: String,
        /// The value in this server's configuration.
        configured: u32,
        /// The value that the server runs with.
        effective: u32,
    },
    /// A configuration file has an error that makes a reload or the next start fail.
    ConfigFileError {
        /// The file and line.
        source: String,
        /// PostgreSQL's message.
        error: String,
    },
    /// `autovacuum` or `track_counts` is off.
    AutovacuumOff,
    /// A table has been over its autovacuum threshold for an hour.
    AutovacuumStalled,
    /// The oldest unfrozen transaction or multixact ID has this age.
    WraparoundRisk { age_millions: u32 },
    /// The server's memory settings exceed its share of the machine.
    MemoryOvercommitted { needed_mib: u64, available_mib: u64 },
    /// `pg_wal_replay_pause()` paused WAL replay on a standby.
    ReplayPaused,
    /// A standby has WAL to replay and makes no progress.
    ReplayStalled {
        /// The startup process's wait event, or `none`.
        wait_event: String,
    },
    /// The server has been unable to flush its WAL for several seconds.
    DiskStalled,
    /// The member has data that the group's primary lacks, so the agent neither follows the primary nor
    /// replaces the data directory.
    DataKept {
        data_dir: String,
        /// True if the primary has another system identifier. Otherwise it has lost the end of its WAL.
        is_unrelated: bool,
    },
    /// The server exited and has not accepted a connection since.
    ServerExited {
        /// The end of the server's log.
        log: String,
    },
    /// The server has read pages with invalid checksums since its statistics were reset.
    ChecksumFailures {
        /// The time of the last failure, in RFC 3339.
        last_at: String,
    },
    /// Objects that Atoll did not create keep shards from moving or being resharded.
    ShardsPinned {
        /// All such shards of the server.
        shards: Vec<PinnedShard>,
    },
    /// A move kept a part of its old copy of a shard, because Atoll did not create all of it.
    StaleSchema {
        /// The schema's name, such as `stale_12_s0007_g3`.
        schema: String,
        /// A list of the objects that are in the schema or depend on it. Empty if none is left.
        objects: String,
        /// The number of Atoll's tables in the schema.
        stale_tables: usize,
    },
    /// The agent cannot give the SQL logins the access that the catalog lists.
    SqlAccess {
        /// The missing access and its cause, as a sentence.
        problem: String,
        /// The operator's next step.
        remedy: String,
    },
    /// The agent cannot write the files of its indexes.
    IndexNotWritable {
        /// The failure, with the directory's path.
        error: String,
    },
    /// A file of a table's index was damaged, so the agent rebuilds the index.
    IndexDamaged {
        /// The schema-qualified table.
        table: String,
        /// The damage, with the file's path.
        error: String,
    },
    /// A session holds a lock that blocks statements on one of Atoll's tables.
    TableLocked(TableLock),
    /// The server rejected the agent's connection because of a connection limit.
    NoFreeConnection {
        /// PostgreSQL's message.
        error: String,
    },
    /// One of Atoll's tables differs from the definition that the agent created.
    SchemaDrift {
        /// The schema-qualified table.
        table: String,
        /// The difference, as a predicate of the table: "has row-level security enabled".
        difference: String,
        /// The operator's next step.
        remedy: String,
        /// True if requests can fail or return wrong results. False if they only get slower.
        affects_results: bool,
    },
}

/// A shard that cannot move or be resharded.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PinnedShard {
    pub shard: ShardId,
    /// A list of the objects that a move would lose, such as `view report.keys, table s0001_g1.saved`.
    pub objects: String,
}

/// A lock on a table or one of its indexes, and the session that holds it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableLock {
    /// The schema-qualified table.
    pub table: String,
    /// The strongest mode that the session holds, such as `AccessExclusiveLock`.
    pub mode: String,
    pub pid: i32,
    pub user: String,
    pub application: String,
    /// The session's state, such as `idle in transaction`. `None` if the agent's user may not see it.
    pub state: Option<String>,
    /// The age of the session's transaction. `None` if the agent's user may not see it.
    pub age_seconds: Option<i64>,
}

impl IssueKind {
    /// Returns true if a standby with this problem cannot be fenced (detached from its old primary)
    /// or promoted. Paused replay does not count, because the agent resumes it during a failover.
    pub fn blocks_promotion(&self) -> bool {
        matches!(
            self,
            Self::SettingOverride { .. }
                | Self::ConfigFileError { .. }
                | Self::ReplayStalled { .. }
                | Self::DiskStalled
        )
    }

    /// Returns true if a primary with this problem could lose a `quorum` write after its commit.
    pub fn blocks_quorum_writes(&self) -> bool {
        let durability = ["fsync", "full_page_writes", "synchronous_standby_names"];
        matches!(self, Self::SettingOverride { name, .. } if durability.contains(&name.as_str()))
    }
}
