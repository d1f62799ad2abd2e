//! Turns the problems that agents report about their PostgreSQL servers into findings.

use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::internal::server_issue::{IssueKind, PinnedShard, ServerIssue, TableLock};

/// A corrected problem is a warning for this long, so that the operator notices the correction.
/// It is informational afterwards.
const CORRECTION_WARNING_SECONDS: u64 = 300;
/// The most shards that one finding lists.
const MAX_LISTED_SHARDS: usize = 10;

struct IssueDescription {
    severity: Severity,
    code: FindingCode,
    detail: String,
    action: String,
}

/// Returns the finding for one problem of the worker named `worker`.
pub(super) fn server_finding(worker: &str, issue: &ServerIssue) -> Finding {
    let IssueDescription { severity, code, detail, action } =
        describe(&issue.kind, issue.corrected_seconds_ago.is_some());

    let (severity, detail) = match issue.corrected_seconds_ago {
        None => (severity, detail),
        Some(seconds) => {
            let severity = if seconds < CORRECTION_WARNING_SECONDS { Severity::Warning } else { Severity::Info };
            (severity, format!("{detail}; the agent corrected this {seconds} s ago"))
        }
    };

    Finding {
        severity,
        code,
        subject: format!("worker {worker}"),
        detail: format!("worker {worker}: {detail}"),
        action,
    }
}

fn describe(kind: &IssueKind, corrected: bool) -> IssueDescription {
    match kind {
        IssueKind::SettingOverride { name, source } if corrected => IssueDescription {
            severity: Severity::Warning,
            code: FindingCode::SettingOverridden,
            detail: format!("{source} overrode `{name}`, which durability or failover depends on"),
            action: "remove the override from any script that sets it; if commits hang, run `atoll group list`"
                .to_owned(),
        },
        IssueKind::SettingOverride { name, source } => {
            let effect = if kind.blocks_quorum_writes() { "quorum writes are unsafe" } else { "failover is at risk" };
            IssueDescription {
                severity: Severity::Error,
                code: FindingCode::SettingOverridden,
                detail: format!("{source} overrides `{name}` and the agent could not correct it, so {effect}"),
                action: "remove the override and restart this worker's agent, which restarts PostgreSQL".to_owned(),
            }
        }
        IssueKind::SettingRaised { name, configured, effective } => IssueDescription {
            severity: Severity::Info,
            code: FindingCode::SettingRaised,
            detail: format!(
                "PostgreSQL runs with `{name}` = {effective}, although {configured} is configured, because it started \
                 as a standby of a primary with the higher value"
            ),
            action: format!("run `alter system set {name} = {effective}` on every worker of the group"),
        },
        IssueKind::ConfigFileError { source, error } => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::ConfigFileInvalid,
            detail: format!(
                "PostgreSQL's configuration is invalid, so a restart or failover can fail: {error} in {source}"
            ),
            action: "correct or remove that line".to_owned(),
        },
        IssueKind::AutovacuumOff => IssueDescription {
            severity: Severity::Warning,
            code: FindingCode::AutovacuumOff,
            detail: "autovacuum is off, so tables bloat and their statistics become stale".to_owned(),
            action: "set `autovacuum` and `track_counts` to `on`, and reload the server".to_owned(),
        },
        IssueKind::AutovacuumStalled => IssueDescription {
            severity: Severity::Warning,
            code: FindingCode::AutovacuumStalled,
            detail: "a table has needed a vacuum for over an hour, so it bloats".to_owned(),
            action: "check `pg_stat_progress_vacuum` for a slow vacuum, and PostgreSQL's log for cancelled ones (see \
                     docs/how-to/runbooks/postgresql.md#atolldeadrowshigh)"
                .to_owned(),
        },
        IssueKind::WraparoundRisk { age_millions } => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::WraparoundRisk,
            detail: format!(
                "the oldest unfrozen transaction or multixact ID has an age of {age_millions} million, and PostgreSQL \
                 rejects writes at about 2,100 million"
            ),
            action: "end the transaction or drop the replication slot that holds back vacuum (see \
                     docs/how-to/runbooks/postgresql.md#atollwraparoundrisk)"
                .to_owned(),
        },
        IssueKind::MemoryOvercommitted { needed_mib, available_mib } => IssueDescription {
            severity: Severity::Warning,
            code: FindingCode::MemoryOvercommitted,
            detail: format!(
                "PostgreSQL's settings allow it {needed_mib} MiB, but its share of the machine is {available_mib} MiB, \
                 so the kernel may kill it under load"
            ),
            action: "lower `shared_buffers`, `maintenance_work_mem` or `work_mem`, or add memory".to_owned(),
        },
        IssueKind::ReplayPaused => IssueDescription {
            severity: Severity::Warning,
            code: FindingCode::ReplayStopped,
            detail: "WAL replay is paused by `pg_wal_replay_pause()`, so a failover must replay the backlog first"
                .to_owned(),
            action: "run `select pg_wal_replay_resume()` on this standby".to_owned(),
        },
        IssueKind::ReplayStalled { wait_event } => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::ReplayStopped,
            detail: format!(
                "WAL replay makes no progress (wait event: {wait_event}), so this standby cannot take over"
            ),
            action: "check this worker's disk and PostgreSQL log, then restart its agent".to_owned(),
        },
        IssueKind::DiskStalled => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::DiskStalled,
            detail: "PostgreSQL cannot flush its WAL, so it commits no writes".to_owned(),
            action: "check this worker's disk and kernel log; if its group has standbys, they take over automatically"
                .to_owned(),
        },
        IssueKind::DataKept { data_dir, is_unrelated } => describe_kept_data(data_dir, *is_unrelated),
        IssueKind::ServerExited { log } => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::ServerExited,
            detail: format!("PostgreSQL exited and is not running again: {log}"),
            action: "remove the cause that the log names; the agent restarts PostgreSQL automatically".to_owned(),
        },
        IssueKind::ChecksumFailures { last_at } => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::DataCorrupt,
            detail: format!("PostgreSQL has read pages with invalid checksums, most recently at {last_at}"),
            action: "PostgreSQL's log names the files. Fail over to a standby or restore from a backup, and check \
                     the disk (see docs/how-to/runbooks/postgresql.md#atollchecksumfailures)"
                .to_owned(),
        },
        IssueKind::ShardsPinned { shards } => describe_pinned_shards(shards),
        IssueKind::StaleSchema { schema, objects, stale_tables } => {
            describe_stale_schema(schema, objects, *stale_tables)
        }
        IssueKind::SqlAccess { problem, remedy } => IssueDescription {
            severity: Severity::Warning,
            code: FindingCode::SqlAccessIncomplete,
            detail: problem.clone(),
            action: remedy.clone(),
        },
        IssueKind::IndexNotWritable { error } => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::IndexStorage,
            detail: format!("the agent cannot write its indexes, so searches get slower with each write: {error}"),
            action: "free space on that disk, or set index.directory to another one; namespace_quota limits a tenant"
                .to_owned(),
        },
        IssueKind::IndexDamaged { table, error } => IssueDescription {
            severity: Severity::Warning,
            code: FindingCode::IndexStorage,
            detail: format!("the index of {table} was discarded for a rebuild, because {error}"),
            action: "check the disk, and whether another process writes to the agent's index directory".to_owned(),
        },
        IssueKind::TableLocked(lock) => describe_lock(lock),
        IssueKind::NoFreeConnection { error } => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::NoFreeConnection,
            detail: format!("PostgreSQL has no free connection for the agent: {error}"),
            action: "find the other clients in `pg_stat_activity`, and limit them with `alter role … connection limit`"
                .to_owned(),
        },
        IssueKind::SchemaDrift { table, difference, remedy, affects_results } => IssueDescription {
            severity: if *affects_results { Severity::Error } else { Severity::Warning },
            code: FindingCode::SchemaDrift,
            detail: format!("table {table} {difference}"),
            action: if corrected { "find the script or person that changed the table" } else { remedy }.to_owned(),
        },
    }
}

fn describe_kept_data(data_dir: &str, is_unrelated: bool) -> IssueDescription {
    let (cause, recovery) = if is_unrelated {
        (
            "the primary started from an empty data directory",
            "follow docs/how-to/runbooks/replication.md to import them",
        )
    } else {
        ("the primary has lost the end of its WAL", "stop the primary's agent, so that a standby takes over")
    };

    IssueDescription {
        severity: Severity::Error,
        code: FindingCode::DataDirectoryKept,
        detail: format!(
            "{data_dir} may hold the last copy of some entries, because {cause}. The agent keeps the \
             directory and does not follow the primary"
        ),
        action: format!(
            "copy the directory. If you need its entries, {recovery}. To discard them, stop this agent, remove \
             the directory and start the agent"
        ),
    }
}

/// The finding is informational, because the operator may not want to move these shards.
fn describe_pinned_shards(shards: &[PinnedShard]) -> IssueDescription {
    let describe = |PinnedShard { shard, objects }: &PinnedShard| format!("shard {shard} ({objects})");
    let mut listed: Vec<String> = shards.iter().take(MAX_LISTED_SHARDS).map(describe).collect();
    if shards.len() > MAX_LISTED_SHARDS {
        listed.push(format!("and {} more", shards.len() - MAX_LISTED_SHARDS));
    }

    IssueDescription {
        severity: Severity::Info,
        code: FindingCode::ShardPinned,
        detail: format!("objects that Atoll did not create prevent moving or resharding {}", listed.join(", ")),
        action: "before a move, a drain or resharding, move such tables to another schema and drop the other \
             objects; recreate them on the shard's new server"
            .to_owned(),
    }
}

fn describe_stale_schema(schema: &str, objects: &str, stale_tables: usize) -> IssueDescription {
    let cause =
        if objects.is_empty() { String::new() } else { format!(" for objects that Atoll did not create: {objects}") };
    let rows = match stale_tables {
        0 => String::new(),
        count => format!("; {count} of its tables hold old entries, which no longer receive writes or deletes"),
    };

    IssueDescription {
        severity: Severity::Warning,
        code: FindingCode::StaleSchema,
        detail: format!("a move kept the schema {schema}{cause}{rows}"),
        action: format!(
            "save or recreate the objects that you need, then remove the schema and all of them with SQL: \
             drop schema {schema} cascade"
        ),
    }
}

fn describe_lock(lock: &TableLock) -> IssueDescription {
    let TableLock { table, mode, pid, user, application, state, age_seconds } = lock;
    let state = state.as_deref().unwrap_or("state hidden");
    let age = age_seconds.map(|seconds| format!(", in its transaction for {seconds} s")).unwrap_or_default();

    IssueDescription {
        severity: Severity::Warning,
        code: FindingCode::TableLocked,
        detail: format!(
            "table {table} is locked by process {pid} (user {user}, application {application:?}, {state}{age}), \
             which holds {mode} and blocks other statements"
        ),
        action: format!("wait until that transaction ends, or run `select pg_terminate_backend({pid})` on this worker"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn override_severity_decreases_after_correction() {
        let kind = IssueKind::SettingOverride { name: "fsync".to_owned(), source: "postgresql.auto.conf".to_owned() };
        for (corrected_seconds_ago, severity) in
            [(None, Severity::Error), (Some(299), Severity::Warning), (Some(300), Severity::Info)]
        {
            let finding = server_finding("w1", &ServerIssue { kind: kind.clone(), corrected_seconds_ago });
            assert_eq!(finding.severity, severity);
            assert!(finding.detail.contains("`fsync`") && finding.detail.contains("postgresql.auto.conf"));
        }
    }
}
