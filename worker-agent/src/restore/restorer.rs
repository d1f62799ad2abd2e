//! Recovers a stanza into the staging directory, and makes that directory the data directory.

use super::plan::{self, RecoveryPlan};
use super::replay::{self, ReplayTraces};
use super::reporter::RestoreCommand;
use super::staging::{RecoveryRecord, StagingArea};
use super::{RestoreError, repository, sql};
use crate::config::AgentConfig;
use crate::config::secret::Secret;
use crate::server::install::find::{InstallCriteria, PostgresInstall};
use crate::server::install::version::PgvectorVersion;
use crate::server::pgbackrest::PgBackRest;
use atoll_common::failpoint;
use atoll_proto::error_chain;
use atoll_proto::internal::restore::{Recovery, RecoveryJob, RecoveryState, RestoreReport, SchemaRepairs};
use std::future::pending;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;

/// The delay before a failed activation is repeated. The decision is final by then, so no new attempt
/// would repeat it.
const ACTIVATION_RETRY_DELAY: Duration = Duration::from_secs(10);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Executes the coordinators' commands. After one of its futures is dropped, the caller must stop the
/// staging area's processes.
pub(super) struct Restorer<'a> {
    pub(super) config: &'a AgentConfig,
    pub(super) identity_file: &'a Path,
    pub(super) pgbackrest: &'a PgBackRest,
    pub(super) staging: &'a mut StagingArea,
    pub(super) report: &'a watch::Sender<RestoreReport>,
}

impl Restorer<'_> {
    /// Executes the newest command, and abandons it for a newer one. Returns once the data directory
    /// is in place.
    pub(super) async fn execute_until_activated(&mut self, mut commands: watch::Receiver<Option<RestoreCommand>>) {
        loop {
            let command = commands.borrow_and_update().clone();
            tokio::select! {
                () = self.execute(command) => return,
                Ok(()) = commands.changed() => {}
            }
            self.staging.stop_processes().await;
        }
    }

    /// Completes only after an activation.
    async fn execute(&mut self, command: Option<RestoreCommand>) {
        let Some(command) = command else { return pending().await };

        loop {
            let error = match Box::pin(self.try_execute(&command)).await {
                Ok(ControlFlow::Break(())) => return,
                Ok(ControlFlow::Continue(())) => return pending().await,
                Err(error) => error_chain(&error),
            };

            self.staging.stop_processes().await;
            tracing::warn!(stanza = %command.job.stanza, error, "failed to restore the stanza");
            self.set_state(&command.job, RecoveryState::Failed { error });

            if command.repairs.is_none() {
                return pending().await;
            }
            tokio::time::sleep(ACTIVATION_RETRY_DELAY).await;
        }
    }

    /// Returns `Break` after an activation.
    async fn try_execute(&mut self, command: &RestoreCommand) -> Result<ControlFlow<()>, RestoreError> {
        let RestoreCommand { job, repairs } = command;
        let record = match self.staging.load_record().filter(|record| record.satisfies(job)) {
            Some(record) => record,
            None => Box::pin(self.recover(job)).await?,
        };

        let record = RecoveryRecord { job: job.clone(), modified: record.modified || repairs.is_some(), ..record };
        self.staging.save_record(&record)?;
        self.report.send_modify(|report| report.recovery = Some(record.to_recovery()));

        let Some(repairs) = repairs else { return Ok(ControlFlow::Continue(())) };
        Box::pin(self.activate(record.major, repairs)).await?;
        tracing::info!(stanza = %job.stanza, "activated the restored data directory");
        Ok(ControlFlow::Break(()))
    }

    /// Replaces the staging directory with the stanza's data at the target, and stops its server.
    async fn recover(&mut self, job: &RecoveryJob) -> Result<RecoveryRecord, RestoreError> {
        self.set_progress(job, "listing the archive".to_owned());
        let contents = repository::read(self.pgbackrest, &job.stanza).await?;
        let plan = plan::plan(job, &contents)?;
        let install = self.find_install(contents.major).await?;

        let label = &plan.backup.label;
        tracing::info!(stanza = %job.stanza, backup = label, recovery_target = ?job.target, "recovering the stanza");
        if plan.backup.is_damaged {
            tracing::warn!(backup = label, "the base backup is damaged, and no clean one leads to the target");
        }

        self.set_progress(job, format!("restoring base backup {label}"));
        self.staging.clear()?;
        // The explicit path lets the next agent process find a restore that outlived this one.
        let path = format!("--pg1-path={}", self.staging.data_dir().display());
        let set = format!("--set={label}");
        // With this type, pgBackRest writes no recovery settings.
        self.pgbackrest.run(Some(&job.stanza), &["restore", &path, &set, "--type=none"]).await?;

        self.staging.prepare_recovery(self.config, &replay::allowed_files(&plan))?;
        self.replay_wal(job, &plan, &install).await?;

        let session = self.staging.connect(self.config).await?;
        let archive_timeout = self.config.archive.as_ref().map_or(Duration::ZERO, |section| section.timeout());
        let data = sql::read_recovered_data(&session, archive_timeout.as_secs()).await?;
        sql::checkpoint(session).await?;
        self.staging.stop_processes().await;

        tracing::info!(stanza = %job.stanza, "recovered the stanza");
        Ok(RecoveryRecord { job: job.clone(), major: contents.major, data, modified: false })
    }

    /// Leaves the server running as a primary if it has reached the target.
    async fn replay_wal(
        &mut self,
        job: &RecoveryJob,
        plan: &RecoveryPlan,
        install: &PostgresInstall,
    ) -> Result<(), RestoreError> {
        let settings = replay::settings(plan, &job.target, &self.pgbackrest.shell_prefix(&job.stanza))?;
        self.staging.start_server(install, settings)?;
        failpoint::pause_at(|| "restore-replay".to_owned()).await;

        let is_promoted = loop {
            let read = replay::segments_read(plan, &self.staging.requested_files());
            self.set_progress(job, format!("replaying WAL, segment {read} of at most {}", plan.segments.len()));
            if let Ok(is_ready) = tokio::time::timeout(PROGRESS_INTERVAL, self.staging.wait_until_ready()).await {
                break is_ready;
            }
        };

        let requested = self.staging.requested_files();
        let log = self.staging.server_log();
        replay::verify(job, plan, &ReplayTraces { is_promoted, requested: &requested, log: &log })
    }

    /// Every step can be repeated after a crash, and the rename comes last.
    async fn activate(&mut self, major: u32, repairs: &SchemaRepairs) -> Result<(), RestoreError> {
        let install = self.find_install(major).await?;
        self.staging.start_server(&install, Vec::new())?;
        if !self.staging.wait_until_ready().await {
            return Err(RestoreError::ServerExited { log: replay::errors_in(&self.staging.server_log()) });
        }

        let session = self.staging.connect(self.config).await?;
        let owner_password = Secret::random();
        sql::detach(&session, &owner_password).await?;
        sql::repair_schemas(&session, repairs).await?;
        sql::checkpoint(session).await?;

        failpoint::pause_at(|| "restore-activate".to_owned()).await;
        self.staging.stop_processes().await;
        self.staging.move_into_place(self.identity_file, &owner_password)
    }

    async fn find_install(&self, major: u32) -> Result<PostgresInstall, RestoreError> {
        let criteria = InstallCriteria {
            bin: self.config.postgres.bin.clone(),
            min_pgvector: if self.config.allow_old_pgvector { PgvectorVersion::ANY } else { PgvectorVersion::MIN_SAFE },
            major: Some(major),
            ..InstallCriteria::new(self.staging.account().cloned())
        };
        Ok(tokio::task::spawn_blocking(move || criteria.find()).await??)
    }

    fn set_progress(&self, job: &RecoveryJob, progress: String) {
        self.set_state(job, RecoveryState::Running { progress });
    }

    fn set_state(&self, job: &RecoveryJob, state: RecoveryState) {
        self.report.send_modify(|report| report.recovery = Some(Recovery { job: job.clone(), state }));
    }
}
