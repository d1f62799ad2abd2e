//! Checks a running server's required settings and WAL replay every second, and corrects the
//! settings.
//!
//! An *override* is a required setting whose effective value is not the agent's, for example after
//! `ALTER SYSTEM`. Replay that is paused or stalled is reported as an issue.

use crate::postgres::checksums;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::replication::replica::ReplicaServer;
use crate::server::settings::effective::{OverriddenSetting, ReplayState};
use crate::server::settings::files::ReloadMode;
use crate::server::settings::{SettingsEnforcer, effective};
use crate::state::issues::IssueSource;
use crate::state::worker::WorkerContext;
use atoll_proto::error_chain;
use atoll_proto::internal::server_issue::IssueKind;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// The delay between checks, and thus the time that the server gets to apply a correction.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for reading all settings, which costs milliseconds, while there is no reload and no
/// problem. Only a role's settings or the files can then have changed.
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Replay counts as stalled after a backlog at one LSN for this long. An idle primary can leave a
/// partial WAL record unflushed for 15 s, which looks like a backlog.
const REPLAY_STALL_TIMEOUT: Duration = Duration::from_secs(30);

struct SettingsMonitor<'a> {
    enforcer: &'a SettingsEnforcer,
    replica: &'a ReplicaServer,
    worker: &'a WorkerContext,
    session: Option<PgSession>,
    /// The overrides that were last found and are being corrected.
    previous: Vec<OverriddenSetting>,
    /// True if the last check failed, so that the server may not have applied the corrections yet.
    last_check_failed: bool,
    /// The LSN at which replay has a backlog, and since when.
    backlog: Option<(String, Instant)>,
    /// The server's configuration load time and the time of the last full check, if that check
    /// found no problem.
    last_clean: Option<(String, Instant)>,
}

/// Checks the server until `stop`.
pub async fn monitor(
    enforcer: &SettingsEnforcer,
    replica: &ReplicaServer,
    worker: &WorkerContext,
    stop: CancellationToken,
) {
    let mut monitor = SettingsMonitor {
        enforcer,
        replica,
        worker,
        session: None,
        previous: Vec::new(),
        last_check_failed: false,
        backlog: None,
        last_clean: None,
    };

    let checks = async {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let result = monitor.check().await;
            monitor.last_check_failed = result.is_err();
            if let Err(error) = result {
                // The health check reports a server that is down.
                tracing::debug!(error = error_chain(&error), "failed to check PostgreSQL's settings");
                monitor.backlog = None;
                worker.status.issues.set(IssueSource::Settings, Vec::new());
            }
        }
    };

    tokio::select! {
        () = checks => {}
        () = stop.cancelled() => {}
    }
}

impl SettingsMonitor<'_> {
    /// Tries to correct the overrides, and reports those that the previous check also found.
    async fn check(&mut self) -> Result<(), PgError> {
        let issues = &self.worker.status.issues;
        let session = match self.session.take().filter(|session| !session.is_closed()) {
            Some(session) => session,
            // A standby has its primary's passwords, so the agent prefers the Unix socket.
            None => {
                let options = self.replica.owner_options().unwrap_or_else(|_| self.worker.connect_options());
                options.connect(STATEMENT_TIMEOUT).await?
            }
        };

        let (overrides, mut found) = self.read_settings(&session).await?;
        let replay = effective::replay(&session).await?;

        self.correct_files(&overrides);
        let (mut uncorrected, corrected): (Vec<_>, Vec<_>) =
            self.previous.drain(..).partition(|one| overrides.contains(one));
        for one in &corrected {
            issues.record_correction(one.issue());
        }

        if self.last_check_failed {
            uncorrected.clear();
        }
        found.extend(uncorrected.iter().map(OverriddenSetting::issue));
        self.previous = overrides;

        if replay.is_none() {
            for statement in self.previous.iter().filter_map(|one| one.reset_statement.as_ref()) {
                session.run("reset a role's or database's setting", statement).await?;
            }
        }

        if let Some(replay) = replay {
            if self.needs_restart(&session, &replay, &uncorrected).await? {
                tracing::warn!("restarting the standby with the settings that failover requires");
                // The group member starts the server again.
                self.replica.stop().await;
            } else {
                found.extend(self.replay_issue(replay));
                // The drift monitor checks a primary.
                found.extend(checksums::failure_issue(&session).await?);
            }
        }

        issues.set(IssueSource::Settings, found);
        self.session = Some(session);
        Ok(())
    }

    /// Returns the effective overrides and the errors in the configuration files.
    async fn read_settings(
        &mut self,
        session: &PgSession,
    ) -> Result<(Vec<OverriddenSetting>, Vec<IssueKind>), PgError> {
        let loaded_at = effective::load_time(session).await?;
        let is_fresh = |(loaded, at): &(String, Instant)| *loaded == loaded_at && at.elapsed() < FULL_CHECK_INTERVAL;
        if self.last_clean.as_ref().is_some_and(is_fresh) {
            return Ok(Default::default());
        }

        let overrides = effective::overrides(session, &self.enforcer.required()).await?;
        let errors = effective::file_errors(session).await?;

        let is_clean = overrides.is_empty() && errors.is_empty();
        self.last_clean = is_clean.then(|| (loaded_at, Instant::now()));
        Ok((overrides, errors))
    }

    fn correct_files(&self, overrides: &[OverriddenSetting]) {
        let edited_names = self.replica.restore_config().unwrap_or_else(|error| {
            tracing::debug!(error = error_chain(&error), "failed to restore atoll.replica.conf");
            None
        });
        let restored = edited_names.is_some();

        let standbys_overridden = restored || overrides.iter().any(|one| one.name == "synchronous_standby_names");
        let mode = ReloadMode::Running { standbys_overridden };
        let corrections = match self.enforcer.correct_files(&self.enforcer.required(), mode) {
            Ok(corrections) => corrections,
            Err(error) => {
                tracing::debug!(error = error_chain(&error), "failed to correct PostgreSQL's configuration files");
                return;
            }
        };

        if restored || corrections.changed || !overrides.is_empty() {
            self.replica.reload();
        }

        // An edit of the agent's file can be undone before any check has found it in effect.
        let source = self.enforcer.layout.replica_settings_file().display().to_string();
        let undone =
            edited_names.into_iter().flatten().map(|name| IssueKind::SettingOverride { name, source: source.clone() });

        // An effective override counts as corrected only when the next check confirms it.
        for issue in undone.chain(corrections.removed) {
            if overrides.iter().all(|one| one.issue() != issue) {
                self.worker.status.issues.record_correction(issue);
            }
        }
    }

    /// Returns true if a standby in a group has a problem that only a restart corrects.
    async fn needs_restart(
        &self,
        session: &PgSession,
        replay: &ReplayState,
        uncorrected: &[OverriddenSetting],
    ) -> Result<bool, PgError> {
        if !self.enforcer.layout.standby_signal().exists() || !self.enforcer.layout.replica_settings_file().exists() {
            return Ok(false);
        }

        // Role settings come from the primary, whose agent resets them.
        if uncorrected.iter().any(|one| one.reset_statement.is_none()) {
            return Ok(true);
        }

        Ok(replay.paused && effective::is_below(session, self.enforcer.primary_limits().await).await?)
    }

    /// Returns an issue if replay is paused, or has been stalled for `REPLAY_STALL_TIMEOUT`.
    fn replay_issue(&mut self, ReplayState { paused, backlog_at, wait_event }: ReplayState) -> Option<IssueKind> {
        let previous = self.backlog.take();
        if paused {
            return Some(IssueKind::ReplayPaused);
        }

        let lsn = backlog_at?;
        let since = previous.filter(|(before, _)| *before == lsn).map_or_else(Instant::now, |(_, since)| since);
        self.backlog = Some((lsn, since));
        (since.elapsed() >= REPLAY_STALL_TIMEOUT).then_some(IssueKind::ReplayStalled { wait_event })
    }
}
