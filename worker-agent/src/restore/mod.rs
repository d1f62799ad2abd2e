//! The agent's side of a point-in-time restore. See `docs/explanation/point-in-time-recovery.md`.
//!
//! An agent that has an archive and no data reports to the coordinators until they let it run
//! `initdb`, or let it activate a recovered data directory. `plan` chooses the base backup and the
//! WAL from what `repository` lists, `restorer` replays them in the `staging` directory, and
//! `replay` decides whether the target was reached.

mod error;
mod plan;
mod replay;
mod reporter;
mod repository;
mod restorer;
mod sql;
mod staging;
mod verify;

pub use error::RestoreError;
pub use verify::verify_repository;

use crate::config::AgentConfig;
use crate::config::credentials::AgentCredentials;
use crate::replication::PersistedMemberState;
use crate::server::account::ServerAccount;
use crate::server::init;
use crate::server::layout::ServerLayout;
use crate::server::pgbackrest::PgBackRest;
use atoll_proto::internal::restore::{RepositoryListing, RestoreReport};
use atoll_proto::{GroupName, error_chain};
use reporter::Reporter;
use restorer::Restorer;
use staging::StagingArea;
use std::ops::ControlFlow;
use std::path::Path;
use tokio::sync::watch;

/// Lets the coordinators fill an empty data directory from the archive. Returns at once unless the
/// agent has an archive and would otherwise run `initdb`. The caller must hold the data directory's
/// lock.
///
/// Returns `Break` if `shutdown` completed. No process of the restore is running afterwards.
///
/// # Errors
///
/// Fails if the data directory's path is unsuitable, or pgBackRest cannot be configured. A failed
/// recovery is only reported to the coordinators.
pub async fn run(
    config: &AgentConfig,
    credentials: &AgentCredentials,
    identity_file: &Path,
    shutdown: impl Future<Output = ()>,
) -> Result<ControlFlow<()>, RestoreError> {
    let Some(layout) = config.data_dir().map(ServerLayout::new) else { return Ok(ControlFlow::Continue(())) };

    let account = ServerAccount::for_data_dir(&layout)?;
    let mut staging = StagingArea::new(&layout, account.clone());
    // A killed agent may have left a server or pgBackRest running.
    staging.stop_processes().await;

    if let Some(section) = &config.archive
        && needs_data(&layout)?
    {
        init::check_vacant(&layout)?;
        if let Some(account) = &account {
            account.check_path_access(layout.data_dir())?;
        }

        tracing::info!("the data directory is empty: asking a coordinator whether to restore it from the archive");
        let pgbackrest = PgBackRest::new(section, &layout, account.as_ref(), staging.data_dir())?;

        let default_group = || GroupName::parse(config.name.as_str()).expect("worker and group names have one syntax");
        let report = watch::Sender::new(RestoreReport {
            worker: config.name.clone(),
            group: config.group.clone().unwrap_or_else(default_group),
            listing: None,
            recovery: staging.load_record().map(|record| record.to_recovery()),
        });

        let reporter = Reporter::new(config, credentials);
        let listings = reporter.watch_listings();
        let commands = reporter.watch_commands();
        let mut restorer =
            Restorer { config, identity_file, pgbackrest: &pgbackrest, staging: &mut staging, report: &report };

        let flow = tokio::select! {
            () = shutdown => ControlFlow::Break(()),
            () = Box::pin(reporter.report_until_initialize(&report)) => ControlFlow::Continue(()),
            () = Box::pin(restorer.execute_until_activated(commands)) => ControlFlow::Continue(()),
            () = Box::pin(list_on_request(&pgbackrest, listings, &report)) => ControlFlow::Break(()),
        };

        staging.stop_processes().await;
        if flow.is_break() {
            tracing::info!("agent is shutting down before it has a data directory");
            return Ok(flow);
        }
    }

    staging.remove()?;
    Ok(ControlFlow::Continue(()))
}

/// Returns true if the agent would run `initdb`. A standby that is under repair gets its data from
/// its primary instead.
fn needs_data(layout: &ServerLayout) -> Result<bool, RestoreError> {
    if init::data_major(layout)?.is_some() {
        return Ok(false);
    }

    let persisted = PersistedMemberState::load(&layout.group_file())?;
    Ok(persisted.is_none_or(|persisted| persisted.unusable.is_none()))
}

/// Lists the repository once for each attempt in `attempts`, until its sender is dropped.
async fn list_on_request(
    pgbackrest: &PgBackRest,
    mut attempts: watch::Receiver<Option<String>>,
    report: &watch::Sender<RestoreReport>,
) {
    while attempts.changed().await.is_ok() {
        let Some(attempt) = attempts.borrow_and_update().clone() else { continue };
        let stanzas = pgbackrest.list().await.map_err(|error| error_chain(&error));
        report.send_modify(|report| report.listing = Some(RepositoryListing { attempt, stanzas }));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_a_missing_cluster_without_a_pending_repair_needs_data() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&directory.path().join("w1"));
        assert!(needs_data(&layout).unwrap());
        let wiped_member = PersistedMemberState::load_or_create(&layout.group_file()).unwrap();
        assert!(needs_data(&layout).unwrap());
        wiped_member.with_new_incarnation().save(&layout.group_file()).unwrap();
        assert!(!needs_data(&layout).unwrap(), "a base backup is pending");

        std::fs::remove_file(layout.group_file()).unwrap();
        std::fs::create_dir(layout.data_dir()).unwrap();
        std::fs::write(layout.version_file(), "18\n").unwrap();
        assert!(!needs_data(&layout).unwrap());
    }
}
