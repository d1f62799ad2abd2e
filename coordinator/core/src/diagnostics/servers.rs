//! Turns the problems that agents report about their PostgreSQL servers into findings.

use atoll_proto::api::finding::{Finding, FindingCode, Severity};
use atoll_proto::internal::server_issue::{IssueKind, ServerIssue};

/// A corrected problem is a warning for this long, so that the operator notices the correction.
/// It is informational afterwards.
const CORRECTION_WARNING_SECONDS: u64 = 300;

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
        IssueKind::ServerExited { log } => IssueDescription {
            severity: Severity::Error,
            code: FindingCode::ServerExited,
            detail: format!("PostgreSQL exited and is not running again: {log}"),
            action: "remove the cause that the log names; the agent restarts PostgreSQL automatically".to_owned(),
        },
        IssueKind::SchemaDrift { table, difference, remedy, affects_results } => IssueDescription {
            severity: if *affects_results { Severity::Error } else { Severity::Warning },
            code: FindingCode::SchemaDrift,
            detail: format!("table {table} {difference}"),
            action: if corrected { "find the script or person that changed the table" } else { remedy }.to_owned(),
        },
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
