//! WAL archiving, base backups and restore points. See `docs/explanation/point-in-time-recovery.md`.
//!
//! Only a group's active primary archives. Every other server has an empty `archive_command`, so
//! PostgreSQL retains its WAL. When a server becomes the active primary:
//!
//! 1. `activation` closes the gap that the previous primary left, and sets `archive_command`.
//! 2. `monitor` commits heartbeats and tracks how far the WAL is archived.
//! 3. `backups` takes base backups and records restore points in the repository.
//! 4. `verification` reads the repository's files after each base backup.
//!
//! `commands` executes the coordinators' commands. `gap` tracks whether the archive may lack WAL.
//! `coverage` checks whether a move's copy is restorable.

mod activation;
mod backups;
mod commands;
mod coverage;
mod error;
mod gap;
mod monitor;
mod setup;
mod sql;
mod state;
mod verification;
mod wal;

pub use coverage::ArchiveCoverage;
pub use error::ArchiveError;
pub use setup::list_repository;
pub(crate) use setup::with_repository;

use crate::config::archive::ArchiveSection;
use crate::server::account::ServerAccount;
use crate::server::layout::ServerLayout;
use crate::server::pgbackrest::{PgBackRest, StanzaInfo};
use crate::state::worker::WorkerContext;
use atoll_common::backoff::Backoff;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::api::archive::ArchiveStatus;
use atoll_proto::error_chain;
use atoll_proto::internal::archive::{ArchiveCommand, ArchiveResponse, Stanza};
use state::ArchiveState;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::sync::CancellationToken;

/// Interval for checking whether the server is the active primary, which needs no query.
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MIN_ACTIVATION_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_ACTIVATION_RETRY_DELAY: Duration = Duration::from_secs(10);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(2);

/// Archives the WAL and the base backups of one managed server.
pub struct Archiver {
    worker: Arc<WorkerContext>,
    section: ArchiveSection,
    layout: ServerLayout,
    account: Option<ServerAccount>,
    pgbackrest: PgBackRest,
    state: watch::Sender<ArchiveState>,
    /// Starts a heartbeat ahead of schedule.
    heartbeat_requested: Notify,
    /// Wakes the task that takes base backups and records restore points.
    repository_work_requested: Notify,
    /// Held while the repository is read, so that an older listing cannot replace a newer one.
    listing_lock: Mutex<()>,
    write_block: Mutex<Option<commands::WriteBlock>>,
}

impl Archiver {
    /// Configures and checks pgBackRest. Returns `None` without an `[archive]` section. Call this
    /// before PostgreSQL is started.
    ///
    /// # Errors
    ///
    /// Fails if pgBackRest is missing or too old, or if its configuration cannot be written.
    pub async fn new(worker: &Arc<WorkerContext>) -> Result<Option<Arc<Self>>, ArchiveError> {
        let (Some(section), Some(data_dir)) = (&worker.config.archive, worker.config.data_dir()) else {
            return Ok(None);
        };

        let layout = ServerLayout::new(data_dir);
        let account = ServerAccount::for_data_dir(&layout)?;
        let pgbackrest = PgBackRest::new(section, &layout, account.as_ref(), layout.data_dir())?;
        setup::check_version(&pgbackrest).await?;
        setup::create_repository_dir(section, account.as_ref());

        // A new or restored data directory must not archive to its predecessor's stanza.
        if worker.membership().is_none() {
            crate::server::data_files::remove_file(&layout.archive_settings_file())?;
        }

        Ok(Some(Arc::new(Self {
            worker: Arc::clone(worker),
            section: section.clone(),
            layout,
            account,
            pgbackrest,
            state: watch::Sender::default(),
            heartbeat_requested: Notify::new(),
            repository_work_requested: Notify::new(),
            listing_lock: Mutex::new(()),
            write_block: Mutex::new(None),
        })))
    }

    /// Archives whenever the server is its group's active primary, until `stop` is cancelled.
    /// PostgreSQL keeps archiving afterwards.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        tokio::select! {
            () = Box::pin(self.archive_while_primary()) => {}
            () = stop.cancelled() => {}
        }

        if self.active_stanza().is_ok() {
            // The shutdown archives this commit, which makes every earlier time restorable.
            let commit = async {
                let session = self.worker.connect_options().connect(LAST_HEARTBEAT_TIMEOUT).await?;
                sql::commit_heartbeat(&session).await
            };
            let _ = tokio::time::timeout(LAST_HEARTBEAT_TIMEOUT, Box::pin(commit)).await;
        }
    }

    /// Returns the last known status. It is empty unless the server is the active primary.
    pub fn status(&self) -> ArchiveStatus {
        self.state.borrow().status(jiff::Timestamp::now().as_second(), self.section.backup_interval())
    }

    /// Like [`Self::status`], but first reads the repository.
    ///
    /// # Errors
    ///
    /// Fails if the repository is unreadable.
    pub async fn fresh_status(&self) -> Result<ArchiveStatus, ArchiveError> {
        if let Ok(stanza) = self.active_stanza() {
            let info = self.read_repository(&stanza).await?;
            // After a failed backup, the retry keeps its delay.
            if info.needs_replacement_backup() && self.state.borrow().backup_error.is_none() {
                self.repository_work_requested.notify_one();
            }
        }

        Ok(self.status())
    }

    /// Executes a coordinator's command.
    ///
    /// # Errors
    ///
    /// Fails unless the server is the active primary. See [`ArchiveCommand`] for other causes.
    pub async fn execute(&self, command: ArchiveCommand) -> Result<ArchiveResponse, ArchiveError> {
        Box::pin(commands::execute(self, command)).await
    }

    /// Updates the archive's metrics, which only the active primary exports.
    pub fn update_gauges(&self) {
        let status = self.status();
        let metrics = &self.worker.metrics;
        let verification = status.verification.clone().unwrap_or_default();
        let values = [
            (&metrics.archive_failing, i64::from(status.archive_error.is_some())),
            (&metrics.archive_pending_segments, status.pending_segments as i64),
            (&metrics.archive_verification_failed, i64::from(verification.problem.is_some())),
            (&metrics.archive_verified_at, verification.finished_unix_s),
            (&metrics.base_backup_finished_at, status.backups.last().map_or(0, |backup| backup.finished_unix_s)),
            (&metrics.base_backup_interval, status.backup_interval_seconds as i64),
        ];

        for (gauge, value) in values {
            match &status.stanza {
                Some(stanza) => gauge.with_label_values(&[stanza.as_str()]).set(value),
                None => gauge.reset(),
            }
        }
    }

    /// Never returns. A health check that fails does not interrupt a base backup, but the loss of
    /// the primary's role does.
    async fn archive_while_primary(&self) {
        loop {
            let is_ready = !self.worker.is_passive() && self.worker.server.check_ready().is_ok();
            let Some(stanza) = self.worker.stanza.get().filter(|_| is_ready) else {
                tokio::time::sleep(ROLE_POLL_INTERVAL).await;
                continue;
            };

            self.state.send_replace(ArchiveState::activating(stanza.clone()));
            let role_lost = async {
                while !self.worker.is_passive() {
                    tokio::time::sleep(ROLE_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = Box::pin(self.archive(stanza)) => {}
                () = role_lost => {}
            }

            self.state.send_replace(ArchiveState::default());
        }
    }

    /// Never returns.
    async fn archive(&self, stanza: &Stanza) {
        let mut failures = ArchiveFailures::default();
        let mut backoff = Backoff::new(MIN_ACTIVATION_RETRY_DELAY, MAX_ACTIVATION_RETRY_DELAY);
        let timeline = loop {
            match Box::pin(activation::activate(self, stanza)).await {
                Ok(timeline) => break timeline,
                Err(error) if failures.report(self, &error) => {
                    self.state.send_modify(|state| state.finish_backup(Some(error_chain(&error))));
                }
                Err(_) => {}
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };

        tracing::info!(%stanza, timeline, "archiving WAL");
        tokio::join!(
            Box::pin(monitor::run(self, stanza)),
            Box::pin(backups::run(self, stanza, timeline)),
            Box::pin(verification::run(self, stanza))
        );
    }

    fn active_stanza(&self) -> Result<Stanza, ArchiveError> {
        let stanza = self.state.borrow().stanza.clone();
        stanza.filter(|_| !self.worker.is_passive()).ok_or(ArchiveError::NotPrimary)
    }

    /// Lists the stanza's contents and updates the status. A missing stanza is empty.
    async fn read_repository(&self, stanza: &Stanza) -> Result<StanzaInfo, ArchiveError> {
        let _listing = self.listing_lock.lock().await;
        let archived = self.state.borrow().archived.map(|heartbeat| heartbeat.lsn);
        let info = self.pgbackrest.inspect(stanza, archived).await?;

        let now_unix_s = jiff::Timestamp::now().as_second();
        self.state.send_modify(|state| state.set_listing(info.listing.status.clone(), now_unix_s));
        Ok(info)
    }

    /// Creates the stanza unless it exists. Fails while a base backup is running.
    async fn create_stanza(&self, stanza: &Stanza) -> Result<(), ArchiveError> {
        self.pgbackrest.run_with_timeout(Some(stanza), &["stanza-create", "--no-online"]).await?;
        Ok(())
    }
}

/// The consecutive failures to archive WAL.
#[derive(Default)]
struct ArchiveFailures {
    since: Option<Instant>,
    streak: FailureStreak,
}

impl ArchiveFailures {
    /// Logs `error` and puts it in the status, once failures have outlasted its grace period.
    /// Returns true in that case.
    fn report(&mut self, archiver: &Archiver, error: &ArchiveError) -> bool {
        if self.since.get_or_insert_with(Instant::now).elapsed() < error.grace_period() {
            return false;
        }

        let message = error_chain(error);
        log_failure!(self.streak, message, "WAL is not being archived");
        archiver.state.send_modify(|state| state.archive_error = Some(message));
        true
    }
}
