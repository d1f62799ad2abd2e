//! Reads the groups' archives, starts base backups and creates restore points. Any coordinator can do
//! so, because none of it changes the catalog.
//!
//! A restore point is consistent because no primary creates it before all have blocked their writes.

use super::store_catalog;
use crate::agents::AgentClient;
use atoll_core::catalog::Catalog;
use atoll_core::restore::archive_overview;
use atoll_proto::api::archive::{ArchiveOverview, ArchiveStatus, RestorePointId};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::archive::{ArchiveCommand, ArchiveResponse, WRITE_BLOCK_TIMEOUT};
use atoll_proto::{GroupId, Lsn, error_chain};
use atoll_raft::CatalogNode;
use futures::future::{join_all, try_join_all};
use jiff::Timestamp;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The number of attempts to block the writes of all groups at the same time.
const MAX_POINT_ATTEMPTS: u32 = 5;
/// The delay between those attempts, in which blocked writes complete.
const POINT_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for each command that blocks or unblocks writes.
const BLOCK_COMMAND_TIMEOUT: Duration = WRITE_BLOCK_TIMEOUT.saturating_mul(2);
/// Interval between checks for the end of a base backup, and for an archived restore point.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for this coordinator's clock to pass the end of a group's first base backup.
const CLOCK_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The archives of all groups.
pub struct ClusterArchive {
    node: CatalogNode,
    agents: AgentClient,
}

/// The primary of a group that archives.
struct ArchivingPrimary {
    group: GroupId,
    group_name: String,
    agent_url: String,
}

impl ClusterArchive {
    pub fn new(node: CatalogNode) -> Self {
        Self { agents: AgentClient::with_relays(&node), node }
    }

    /// Queries every archiving primary. A group that does not respond is reported with its error.
    pub async fn overview(&self, deadline: Instant) -> ArchiveOverview {
        let catalog = self.node.routing_table().catalog.clone();
        let primaries = archiving_primaries(&catalog);

        let mut calls = Vec::new();
        for primary in &primaries {
            calls.push(self.status(primary, deadline));
        }
        let statuses = join_all(calls).await;

        let by_group = primaries.iter().map(|primary| primary.group).zip(statuses).collect();
        archive_overview(&catalog, &by_group)
    }

    /// Starts a base backup in every archiving group that is not running one.
    ///
    /// # Errors
    ///
    /// Fails if no group archives, or if a primary does not accept the command. The others still start.
    pub async fn start_backups(&self, full: bool, deadline: Instant) -> Result<(), Box<Problem>> {
        let primaries = archiving_primaries(&self.node.routing_table().catalog);
        if primaries.is_empty() {
            return Err(not_archiving("no group archives its WAL"));
        }

        let result = self.send_to_all(&primaries, ArchiveCommand::StartBackup { full }, deadline).await;
        result.map(drop).map_err(|reason| unavailable(format!("failed to start a base backup: {reason}")))
    }

    /// Creates a restore point in every archiving group, and waits until it is archived everywhere.
    ///
    /// If the future is cancelled, the agents unblock their writes after [`WRITE_BLOCK_TIMEOUT`].
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, if a group with data does not archive, or if any archiving group
    /// does not complete a step by the deadline.
    pub async fn create_restore_point(&self, name: &str, deadline: Instant) -> Result<RestorePointId, Box<Problem>> {
        RestorePointId::new(0, name).map_err(|error| Box::new(Problem::invalid("/name", error.to_string())))?;

        let failed = |reason: String| unavailable(format!("failed to create restore point {name}: {reason}"));
        self.node.catch_up(deadline).await.map_err(|error| failed(error.to_string()))?;
        let catalog = self.node.routing_table().catalog.clone();
        if catalog.placements.is_empty() {
            return Err(failed("the shards are not placed yet".to_owned()));
        }

        let primaries = archiving_primaries(&catalog);
        let archives = |group: &GroupId| primaries.iter().any(|primary| primary.group == *group);
        if let Some(group) = catalog.groups_with_data().into_iter().find(|group| !archives(group)) {
            return Err(not_archiving(&format!("group {} does not archive its WAL", catalog.group_name(group))));
        }

        let point = self.create_and_archive(&primaries, name, deadline).await.map_err(failed)?;
        tracing::info!(%point, "restore point created");
        Ok(point)
    }

    async fn create_and_archive(
        &self,
        primaries: &[ArchivingPrimary],
        name: &str,
        deadline: Instant,
    ) -> Result<RestorePointId, String> {
        let mut backups = Vec::new();
        for primary in primaries {
            backups.push(self.wait_for_base_backup(primary, deadline));
        }
        try_join_all(backups).await?;

        let mut attempts = 0;
        let (point, lsns) = loop {
            attempts += 1;
            match self.attempt_point(primaries, name, deadline).await {
                Ok(created) => break created,
                Err(reason) if attempts >= MAX_POINT_ATTEMPTS || Instant::now() >= deadline => return Err(reason),
                Err(reason) => tracing::info!(point = name, reason, "failed to create a restore point; will retry"),
            }
            sleep(POINT_RETRY_DELAY).await;
        };

        let mut waits = Vec::new();
        for (primary, lsn) in primaries.iter().zip(lsns) {
            waits.push(self.wait_until_archived(primary, &point, lsn, deadline));
        }
        try_join_all(waits).await?;

        Ok(point)
    }

    /// Waits until the group has a base backup that precedes any point created from now on, and is not
    /// taking another. pgBackRest cannot record a point during a backup.
    async fn wait_for_base_backup(&self, primary: &ArchivingPrimary, deadline: Instant) -> Result<(), String> {
        let mut status = self.status(primary, deadline).await?;
        if status.backups.is_empty() && !status.backup_running {
            self.send(primary, ArchiveCommand::StartBackup { full: true }, deadline).await?;
            status.backup_running = true;
        }

        loop {
            let oldest = status.backups.iter().find(|backup| !backup.precedes_gap);
            if let Some(backup) = oldest.filter(|_| !status.backup_running) {
                let ahead_ms = backup.follows_at_unix_ms() - Timestamp::now().as_millisecond();
                let ahead = Duration::from_millis(u64::try_from(ahead_ms).unwrap_or(0));
                sleep(ahead.min(CLOCK_WAIT_TIMEOUT)).await;
                return Ok(());
            }

            let has_failed = status.backup_error.is_some() && !status.backup_running;
            if has_failed || Instant::now() + 2 * POLL_INTERVAL >= deadline {
                return Err(describe_missing_backup(&primary.group_name, status));
            }

            sleep(POLL_INTERVAL).await;
            status = self.status(primary, deadline).await?;
        }
    }

    /// Makes one attempt to create a point. Returns its LSN on each primary.
    async fn attempt_point(
        &self,
        primaries: &[ArchivingPrimary],
        name: &str,
        deadline: Instant,
    ) -> Result<(RestorePointId, Vec<Lsn>), String> {
        let groups: Vec<GroupId> = primaries.iter().map(|primary| primary.group).collect();
        store_catalog(&self.agents, &self.node.routing_table(), &groups, deadline).await?;

        let point = RestorePointId::new(Timestamp::now().as_millisecond(), name).map_err(|error| error.to_string())?;
        let result = self.block_and_create(primaries, &point).await;
        if result.is_err() {
            // An agent that misses this command unblocks its writes after a timeout.
            let unblock = ArchiveCommand::UnblockWrites { point: point.clone() };
            let _ = self.send_to_all(primaries, unblock, Instant::now() + BLOCK_COMMAND_TIMEOUT).await;
        }

        Ok((point, result?))
    }

    async fn block_and_create(
        &self,
        primaries: &[ArchivingPrimary],
        point: &RestorePointId,
    ) -> Result<Vec<Lsn>, String> {
        let block = ArchiveCommand::BlockWrites { point: point.clone() };
        let responses = self.send_to_all(primaries, block, Instant::now() + BLOCK_COMMAND_TIMEOUT).await?;
        for (primary, response) in primaries.iter().zip(responses) {
            if let ArchiveResponse::Pending { reason } = response {
                return Err(format!("group {} cannot block its writes: {reason}", primary.group_name));
            }
        }

        let create = ArchiveCommand::CreatePoint { point: point.clone() };
        let responses = self.send_to_all(primaries, create, Instant::now() + BLOCK_COMMAND_TIMEOUT).await?;

        let mut lsns = Vec::new();
        for (primary, response) in primaries.iter().zip(responses) {
            let ArchiveResponse::PointCreated { lsn } = response else {
                return Err(format!("group {} did not create the point", primary.group_name));
            };
            lsns.push(lsn);
        }

        Ok(lsns)
    }

    async fn wait_until_archived(
        &self,
        primary: &ArchivingPrimary,
        point: &RestorePointId,
        lsn: Lsn,
        deadline: Instant,
    ) -> Result<(), String> {
        let mut last_reason = None;
        loop {
            let command = ArchiveCommand::WaitForArchive { point: point.clone(), lsn };
            match self.send(primary, command, deadline).await {
                Ok(ArchiveResponse::Done | ArchiveResponse::PointCreated { .. }) => return Ok(()),
                Ok(ArchiveResponse::Pending { reason }) => last_reason = Some(reason),
                // At the deadline, the archiver's last error says more than the timeout.
                Err(error) => {
                    let Some(reason) = last_reason.filter(|_| Instant::now() >= deadline) else { return Err(error) };
                    return Err(format!("group {} has not archived the point: {reason}", primary.group_name));
                }
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends a command to all primaries concurrently, and waits for every response even if one fails.
    async fn send_to_all(
        &self,
        primaries: &[ArchivingPrimary],
        command: ArchiveCommand,
        deadline: Instant,
    ) -> Result<Vec<ArchiveResponse>, String> {
        let mut calls = Vec::new();
        for primary in primaries {
            calls.push(self.send(primary, command.clone(), deadline));
        }

        join_all(calls).await.into_iter().collect()
    }

    async fn send(
        &self,
        primary: &ArchivingPrimary,
        command: ArchiveCommand,
        deadline: Instant,
    ) -> Result<ArchiveResponse, String> {
        let result = self.agents.send_archive_command(&primary.agent_url, &command, deadline).await;
        result.map_err(|error| format!("group {}: {}", primary.group_name, error_chain(&error)))
    }

    async fn status(&self, primary: &ArchivingPrimary, deadline: Instant) -> Result<ArchiveStatus, String> {
        let result = self.agents.archive_status(&primary.agent_url, deadline).await;
        result.map_err(|error| format!("group {}: {}", primary.group_name, error_chain(&error)))
    }
}

fn archiving_primaries(catalog: &Catalog) -> Vec<ArchivingPrimary> {
    let archiving = catalog.groups.iter().filter(|(_, group)| catalog.primary(group).archives);
    let primaries = archiving.map(|(id, group)| ArchivingPrimary {
        group: *id,
        group_name: group.name.to_string(),
        agent_url: catalog.primary(group).agent_url.clone(),
    });
    primaries.collect()
}

/// Returns the error of a wait for a group's base backup that failed or timed out.
fn describe_missing_backup(group: &str, status: ArchiveStatus) -> String {
    if status.backup_running && !status.backups.is_empty() {
        return format!("group {group} is taking a base backup: retry once `atoll backup status` shows its end");
    }

    let cause = status.backup_error.or(status.archive_error);
    let cause = cause.unwrap_or_else(|| "wait for it with `atoll backup base`".to_owned());
    let since = if status.backups.is_empty() { "yet" } else { "since the gap in its WAL archive" };
    format!("group {group} has no base backup {since}: {cause}")
}

fn not_archiving(reason: &str) -> Box<Problem> {
    let detail = format!("{reason}; add an [archive] section to each managed agent's configuration");
    Box::new(Problem::new(ProblemCode::ValidationFailed, detail))
}

fn unavailable(detail: String) -> Box<Problem> {
    Box::new(Problem::new(ProblemCode::ShardUnavailable, detail))
}
