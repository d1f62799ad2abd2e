//! `atoll backup status`, `base` and `point`: the WAL archive, base backups and restore points.

use crate::commands::poll::get_with_retry;
use crate::output::error::CommandError;
use crate::output::{CliOutput, format_bytes, format_table, or_dash, print_stderr};
use atoll_client::{Client, Response};
use atoll_proto::api::archive::{
    ArchiveOverview, ArchiveStatus, CreateRestorePointRequest, GroupArchive, RestorePoint, RestoreSummary,
    StartBaseBackupsRequest,
};
use jiff::Timestamp;
use std::time::Duration;

pub(crate) const ARCHIVE_PATH: &str = "/v1/admin/archive";
/// Interval between progress polls. Each poll makes the agents read the repository.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The subcommands of `atoll backup`, which need agents with an `[archive]` section.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ArchiveCommand {
    /// Show each group's archive, and the times and restore points that can be restored.
    ///
    /// The range begins with the oldest base backup that has all its files, no corrupt pages, and no later
    /// gap in the WAL. It can contain times at which shards were on a group without an archive.
    Status,
    /// Take a base backup in every group that archives, and wait for it.
    ///
    /// Agents also take base backups on a schedule. Interrupting the command does not stop a backup.
    Base {
        /// Take full backups, even where an incremental one is possible.
        #[arg(long)]
        full: bool,
    },
    /// Create a restore point, which is consistent across all groups, and wait until it is archived.
    ///
    /// Writes are blocked briefly. The command fails while a long base backup or an HNSW index build is
    /// running. To restore the point, start a new cluster with --restore-to NAME.
    Point {
        /// Name of the point: up to 48 lowercase letters, digits, `-` and `_`, starting with a letter.
        /// Names may repeat.
        name: String,
    },
}

impl ArchiveCommand {
    pub(crate) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        match self {
            Self::Status => print_overview(&client.get(ARCHIVE_PATH).await?, output),
            Self::Base { full } => take_base_backups(full, client, output).await,
            Self::Point { name } => {
                let request = CreateRestorePointRequest { name };
                let response = client.post("/v1/admin/archive/restore-points", &request).await?;
                output.print_response(&response, |point: RestorePoint| {
                    format!("restore point {} created at {}", point.id, format_time(point.unix_ms))
                })
            }
        }
    }
}

async fn take_base_backups(full: bool, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    // An agent ignores the request while it takes a backup, which may be incremental or began earlier.
    wait_for_backups(client, "waiting for the running base backup of").await?;

    client.post("/v1/admin/archive/backups", &StartBaseBackupsRequest { full }).await?;
    let response = wait_for_backups(client, "taking a base backup of").await?;
    print_overview(&response, output)?;

    let overview: ArchiveOverview = response.json()?;
    let failures: Vec<String> = overview.groups.iter().filter_map(describe_backup_failure).collect();
    if !failures.is_empty() {
        return Err(CommandError::Failed(format!("a base backup failed: {}", failures.join("; "))));
    }

    Ok(())
}

fn describe_backup_failure(group: &GroupArchive) -> Option<String> {
    let Some(status) = &group.status else { return group.error.clone() };

    let reason = status.backup_error.clone().or_else(|| describe_corruption(status))?;
    Some(format!("group {}: {reason}", group.group))
}

fn describe_corruption(status: &ArchiveStatus) -> Option<String> {
    let label = &status.corrupt_backup()?.label;
    Some(format!("base backup {label} has pages with invalid checksums; run `atoll doctor`"))
}

/// Polls until no group is taking a base backup, and returns the last response. Prints `activity` and
/// the remaining groups whenever they change.
async fn wait_for_backups(client: &Client, activity: &str) -> Result<Response, CommandError> {
    let mut reported = String::new();
    loop {
        let response = get_with_retry(client, ARCHIVE_PATH).await?;
        let overview: ArchiveOverview = response.json()?;
        let is_running = |group: &&GroupArchive| group.status.as_ref().is_some_and(|status| status.backup_running);
        let running: Vec<&str> = overview.groups.iter().filter(is_running).map(|group| group.group.as_str()).collect();
        if running.is_empty() {
            return Ok(response);
        }

        let progress = format!("{activity} {}", running.join(", "));
        if progress != reported {
            print_stderr(&progress);
            reported = progress;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print_overview(response: &Response, output: &CliOutput) -> Result<(), CommandError> {
    output.print_response(response, |overview: ArchiveOverview| format_overview(&overview))
}

fn format_overview(overview: &ArchiveOverview) -> String {
    let header = ["GROUP", "PRIMARY", "STATE", "BACKUPS>", "SIZE>", "LAST BACKUP", "ARCHIVED UNTIL"];
    let mut lines = vec![format_table(&header, overview.groups.iter().map(group_row)), String::new()];

    for group in &overview.groups {
        lines.extend(describe_problems(group));
    }

    if !overview.unarchived_groups.is_empty() {
        lines.push(format!("groups that do not archive: {}", overview.unarchived_groups.join(", ")));
    }

    lines.push(format!("cluster: {}", or_dash(overview.cluster_id.as_ref())));
    lines.push(match overview.restorable_from_unix_ms.zip(overview.restorable_until_unix_ms) {
        Some((from, until)) => format!("restorable: from {} until {}", format_time(from), format_time(until)),
        None => "restorable: unknown until each group with data has archived a base backup and later WAL".to_owned(),
    });

    if !overview.restore_points.is_empty() {
        let rows = overview
            .restore_points
            .iter()
            .map(|point| [point.name().to_owned(), format_time(point.unix_ms()), point.to_string()]);
        lines.push(format!("\n{}", format_table(&["RESTORE POINT", "TIME", "ID"], rows)));
    }
    if let Some(summary) = &overview.restored {
        lines.push(format!("\n{}", format_restore(summary)));
    }

    lines.join("\n")
}

/// Returns one line for each problem of a group's archive.
fn describe_problems(archive: &GroupArchive) -> Vec<String> {
    let GroupArchive { group, status, error, .. } = archive;
    let mut lines = Vec::from_iter(error.clone());
    let Some(status) = status else { return lines };

    if let Some(corruption) = describe_corruption(status) {
        lines.push(format!("group {group}: {corruption}"));
    }
    for label in &status.lost_backups {
        lines.push(format!("group {group}: base backup {label} lacks files"));
    }
    if let Some(error) = &status.archive_error {
        lines.push(format!("group {group} fails to archive: {error}"));
    }
    if let Some(error) = &status.backup_error {
        lines.push(format!("the last base backup of group {group} failed: {error}"));
    }
    if let Some(problem) = status.verification.as_ref().and_then(|verification| verification.problem.as_ref()) {
        lines.push(format!("the archive of group {group} failed its verification: {problem}"));
    }

    lines
}

/// Describes the time that each group reached in a restore.
pub(crate) fn format_restore(summary: &RestoreSummary) -> String {
    let rows = summary.groups.iter().map(|group| {
        let shards: Vec<String> = group.shards.iter().map(ToString::to_string).collect();
        [group.group.clone(), or_dash(group.last_commit_unix_ms.map(format_time)), shards.join(", ")]
    });

    let mut lines = vec![
        format!("restored from cluster {} to {}; later writes are lost:", summary.source_cluster, summary.target),
        format_table(&["GROUP", "LAST RESTORED COMMIT", "SHARDS"], rows),
    ];
    if !summary.emptied_collections.is_empty() {
        lines.push(format!("ephemeral collections were restored empty: {}", summary.emptied_collections.join(", ")));
    }
    lines.join("\n")
}

fn group_row(group: &GroupArchive) -> [String; 7] {
    let status = group.status.as_ref();
    let state = match status {
        None if group.archives => "unknown",
        None => "off",
        Some(status) if status.archive_error.is_some() => "failing",
        Some(status) if status.corrupt_backup().is_some() => "corrupt",
        Some(status) if status.backup_running => "backing up",
        Some(_) => "archiving",
    };

    let last_backup = status.and_then(|status| status.backups.last());
    let total_bytes = status.map(|status| status.backups.iter().map(|backup| backup.bytes).sum::<u64>());

    [
        group.group.clone(),
        group.primary.clone(),
        state.to_owned(),
        or_dash(status.map(|status| status.backups.len())),
        or_dash(total_bytes.map(format_bytes)),
        or_dash(last_backup.map(|backup| format_time(backup.finished_unix_s.saturating_mul(1_000)))),
        or_dash(status.and_then(|status| status.archived_until_unix_ms).map(format_time)),
    ]
}

/// Formats a Unix time in the form that `--restore-to` accepts.
fn format_time(unix_ms: i64) -> String {
    or_dash(Timestamp::from_millisecond(unix_ms).ok())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn overview_names_failures_unarchived_groups_and_restore_targets() {
        let status = ArchiveStatus { archive_error: Some("disk full".to_owned()), ..ArchiveStatus::default() };
        let overview = json!({
            "cluster_id": "0fa1", "restorable_from_unix_ms": 1_000, "restorable_until_unix_ms": 2_500,
            "restore_points": ["2000-daily"], "unarchived_groups": ["g2"],
            "groups": [
                {"group": "g1", "primary": "w1", "archives": true, "status": status},
                {"group": "g2", "primary": "w2", "archives": false},
            ],
        });
        let text = format_overview(&serde_json::from_value(overview).unwrap());
        for expected in [
            "group g1 fails to archive: disk full",
            "groups that do not archive: g2",
            "restorable: from 1970-01-01T00:00:01Z until 1970-01-01T00:00:02.5Z",
            "1970-01-01T00:00:02Z  2000-daily",
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
