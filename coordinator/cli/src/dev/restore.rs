//! `atoll dev --archive` and `--restore-to`: checks the options, and follows the restore until the
//! first coordinator has restored the catalog.

use super::DevCluster;
use super::directory::ClusterDirectory;
use super::probe::{POLL_INTERVAL, fetch};
use super::supervisor::{Supervisor, report_exit};
use super::topology::{Topology, coordinator_name};
use crate::commands::admin::archive::{ARCHIVE_PATH, format_restore};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::Client;
use atoll_coordinator::control::archive::{GroupProgress, RestoreError, RestoreProgress, RestoreTarget};
use atoll_proto::GroupName;
use atoll_proto::api::archive::ArchiveOverview;
use atoll_proto::api::finding::{FindingCode, FindingList};
use atoll_proto::internal::restore::RESTORE_PATH;
use atoll_raft::{HEALTH_PATH, PeerHealth};
use indicatif::ProgressBar;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// A restore fails once no group has been recovering for this long, for example because the cluster
/// has too few groups.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The shortest time between 2 progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// A restore fails once processes have exited this many times.
const MAX_EXITS: u32 = 5;
/// The prefix of the environment variables that configure the agents' archive.
const ARCHIVE_VARIABLE_PREFIX: &str = "ATOLL_AGENT__ARCHIVE__";

/// The options of `atoll dev` for point-in-time recovery.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct RecoveryArgs {
    /// Archive WAL and base backups in this directory, which must be outside --data-dir. Requires
    /// pgBackRest. Later starts reuse the value.
    #[arg(long, value_name = "DIR")]
    archive: Option<PathBuf>,
    /// Restore a cluster from --archive into a new --data-dir. TARGET is a time with an offset, a
    /// restore point's name or ID, or `latest`. The new cluster needs the original's number of groups.
    #[arg(long, value_name = "TARGET", conflicts_with = "sample")]
    restore_to: Option<String>,
    /// ID of the cluster to restore, or a prefix. Needed only if several clusters cover TARGET.
    #[arg(long, value_name = "ID", requires = "restore_to")]
    restore_from: Option<String>,
}

impl RecoveryArgs {
    pub(super) fn is_restore(&self) -> bool {
        self.restore_to.is_some()
    }

    /// Returns the first coordinator's additional arguments.
    pub(super) fn coordinator_arguments(&self) -> Vec<String> {
        let target = self.restore_to.iter().map(|target| format!("--restore-to={target}"));
        target.chain(self.restore_from.iter().map(|cluster| format!("--restore-from={cluster}"))).collect()
    }

    /// Checks the options against the cluster's directory, and records the archive in `topology`.
    pub(super) fn prepare(&self, directory: &ClusterDirectory, topology: &mut Topology) -> Result<(), CommandError> {
        if let Some(Err(error)) = self.restore_to.as_deref().map(RestoreTarget::parse) {
            return Err(CommandError::Usage(error.to_string()));
        }
        if self.is_restore() && directory.postgres_major_version(topology)?.is_some() {
            return Err(CommandError::Usage(format!(
                "{} already contains a cluster, and a restore never overwrites one; use a new --data-dir, or omit \
                 --restore-to to start that cluster",
                directory.root().display()
            )));
        }

        if let Some(archive) = &self.archive {
            topology.archive = Some(directory.prepare_archive(archive)?);
        }

        let has_variables =
            std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with(ARCHIVE_VARIABLE_PREFIX));
        if self.is_restore() && topology.archive.is_none() && !has_variables {
            return Err(CommandError::Usage("--restore-to requires --archive DIR".to_owned()));
        }

        Ok(())
    }
}

/// Shows the restore's progress until the first coordinator has a catalog. `internal` is a client for
/// its internal listener.
///
/// # Errors
/// Returns the coordinator's error if the restore fails. Also fails if the restore stalls, or if
/// processes keep exiting.
pub(super) async fn wait_for_catalog(
    cluster: &DevCluster,
    supervisor: &mut Supervisor,
    internal: &Client,
    spinner: &ProgressBar,
) -> Result<(), CommandError> {
    let mut last_activity = Instant::now();
    let mut next_report = Instant::now();
    let mut exits = 0;
    let mut reported: Option<RestoreProgress> = None;

    while fetch::<PeerHealth>(internal, HEALTH_PATH).await.is_none() {
        let progress = fetch::<Option<RestoreProgress>>(internal, RESTORE_PATH).await.flatten();
        if progress.as_ref().is_some_and(RestoreProgress::is_recovering) {
            last_activity = Instant::now();
        }

        if last_activity.elapsed() >= STALL_TIMEOUT {
            let lines = progress.as_ref().map(RestoreProgress::describe).unwrap_or_default();
            return Err(CommandError::Failed(format!(
                "the restore has stalled: {}. If a group has no agent, run the command again with more \
                 --workers; otherwise see the logs in {}",
                lines.join("; "),
                cluster.directory.logs_dir().display()
            )));
        }

        if Instant::now() >= next_report
            && let Some(progress) = progress
        {
            spinner.suspend(|| print_changes(&progress, reported.as_ref(), &cluster.topology));
            reported = Some(progress);
            next_report = Instant::now() + REPORT_INTERVAL;
        }

        let Ok(exit) = tokio::time::timeout(POLL_INTERVAL, supervisor.next_exit()).await else { continue };
        if exit.name == coordinator_name(1)
            && let Some(error) = cluster.coordinator_spec(1).final_error()
        {
            return Err(explain_failure(error, &cluster.topology));
        }

        spinner.suspend(|| report_exit(&exit));
        exits += 1;
        if exit.restart_delay.is_none() || exits >= MAX_EXITS {
            return Err(cluster.startup_failure(&exit.name));
        }
    }

    spinner.suspend(|| print_stderr("the catalog is restored; starting the workers"));
    Ok(())
}

/// Prints the parts of `progress` that have changed since the last report, and advice on missing groups.
fn print_changes(progress: &RestoreProgress, reported: Option<&RestoreProgress>, topology: &Topology) {
    let reported_lines = reported.map(RestoreProgress::describe).unwrap_or_default();
    for line in progress.describe().iter().filter(|line| !reported_lines.contains(line)) {
        print_stderr(line);
    }

    for (group, state) in &progress.groups {
        let is_changed = reported.and_then(|reported| reported.groups.get(group)) != Some(state);
        if is_changed
            && *state == GroupProgress::NoAgent
            && let Some(advice) = missing_group_advice(group, topology)
        {
            print_stderr(advice);
        }
    }
}

/// Converts the first coordinator's final error. Names `--archive` if the repository is empty.
fn explain_failure(error: String, topology: &Topology) -> CommandError {
    let is_empty = error.contains(&RestoreError::EmptyRepository.to_string());
    if is_empty && let Some(path) = &topology.archive {
        return CommandError::Failed(format!("the archive {} is missing or empty; check --archive", path.display()));
    }

    CommandError::Failed(error)
}

/// Prints the time that each group reached, and warns of the groups that lack writes.
pub(super) async fn print_result(client: &Client, command_prefix: &str) {
    let overview = client.get(ARCHIVE_PATH).await.and_then(|response| response.json::<ArchiveOverview>());
    let Some(summary) = overview.ok().and_then(|overview| overview.restored) else {
        // The restored cluster may require an API key.
        print_stderr(format_args!(
            "to see which writes the restore lost, run `{command_prefix} backup status` and `{command_prefix} doctor`"
        ));
        return;
    };
    print_stderr(format_restore(&summary));

    let list = client.get("/v1/admin/findings").await.and_then(|response| response.json::<FindingList>());
    let findings = list.map(|list| list.findings).unwrap_or_default();
    for finding in findings.iter().filter(|finding| finding.code == FindingCode::WritesLost) {
        print_stderr(format_args!("warning: {}", finding.detail));
    }
}

/// Returns the next step if `topology` lacks a group that the restore waits for. This is not an error,
/// because the restore may not need that group.
fn missing_group_advice(group: &GroupName, topology: &Topology) -> Option<String> {
    let Some(number) = group.as_str().strip_prefix('g').and_then(|number| number.parse::<u16>().ok()) else {
        return Some(format!("atoll dev cannot start group {group}, because it names its groups g1, g2 and so on"));
    };

    let workers = number.saturating_mul(topology.replicas);
    (workers > topology.workers)
        .then(|| format!("this cluster has no group {group}; if the wait continues, stop and pass --workers {workers}"))
}
