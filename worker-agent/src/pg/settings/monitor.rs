//! Checks a running server's required settings and WAL replay every second, and corrects them.

use super::Enforcer;
use super::effective::{self, Override, Replay};
use super::files::Reload;
use crate::issues::Check;
use crate::pg::connect::PgError;
use crate::pg::replica::Replica;
use crate::pg::session::Session;
use crate::stop::Stop;
use crate::worker::Worker;
use atoll_proto::chain;
use atoll_proto::issue::IssueKind;
use std::time::{Duration, Instant};

/// Also the time that the server gets to apply a correction.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Reading all settings costs milliseconds. Without a reload, only a role's settings or the files
/// can have changed, and those are read at this interval.
const FULL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// An idle primary can leave a partial WAL record unflushed for 15 s, which looks like a backlog.
const REPLAY_STALL_TIMEOUT: Duration = Duration::from_secs(30);

struct Monitor<'a> {
    enforcer: &'a Enforcer,
    replica: &'a Replica,
    worker: &'a Worker,
    session: Option<Session>,
    /// The overrides that the previous check found and tried to correct.
    previous: Vec<Override>,
    /// The LSN at which replay has a backlog, and since when.
    backlog: Option<(String, Instant)>,
    /// If the last full check found nothing: the server's configuration load time, and the check's time.
    last_clean: Option<(String, Instant)>,
}

/// Checks the server until `stop`.
pub async fn monitor(enforcer: &Enforcer, replica: &Replica, worker: &Worker, mut stop: Stop) {
    let mut monitor =
        Monitor { enforcer, replica, worker, session: None, previous: Vec::new(), backlog: None, last_clean: None };
    let checks = async {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if let Err(error) = monitor.check().await {
                // The health check reports a server that is down.
                tracing::debug!(error = chain(&error), "failed to check PostgreSQL's settings");
                (monitor.previous, monitor.backlog) = (Vec::new(), None);
                worker.status.issues.set(Check::Settings, Vec::new());
            }
        }
    };
    tokio::select! {
        () = checks => {}
        () = stop.told() => {}
    }
}

impl Monitor<'_> {
    async fn check(&mut self) -> Result<(), PgError> {
        let issues = &self.worker.status.issues;
        let session = match self.session.take().filter(|session| !session.is_closed()) {
            Some(session) => session,
            // A standby has its primary's passwords, so the agent prefers the Unix socket.
            None => self.replica.owner().unwrap_or_else(|_| self.worker.target()).connect(STATEMENT_TIMEOUT).await?,
        };
        let (overrides, mut found) = self.read_settings(&session).await?;
        let replay = effective::replay(&session).await?;

        self.correct_files(&overrides);
        if replay.is_none() {
            for statement in overrides.iter().filter_map(|one| one.reset_statement.as_ref()) {
                session.run("reset a role's or database's setting", statement).await?;
            }
        }
        let (uncorrected, corrected): (Vec<_>, Vec<_>) =
            self.previous.drain(..).partition(|one| overrides.contains(one));
        corrected.iter().for_each(|one| issues.record_correction(one.issue()));
        found.extend(uncorrected.iter().map(Override::issue));
        self.previous = overrides;

        if let Some(replay) = replay {
            if self.needs_restart(&session, &replay, &uncorrected).await? {
                tracing::warn!("restarting the standby with the settings that failover requires");
                // The group member starts the server again.
                self.replica.stop().await;
            } else {
                found.extend(self.replay_issue(replay));
            }
        }
        issues.set(Check::Settings, found);
        self.session = Some(session);
        Ok(())
    }

    /// Returns the effective overrides and the errors in the configuration files.
    async fn read_settings(&mut self, session: &Session) -> Result<(Vec<Override>, Vec<IssueKind>), PgError> {
        let loaded_at = effective::load_time(session).await?;
        if self
            .last_clean
            .as_ref()
            .is_some_and(|(loaded, at)| *loaded == loaded_at && at.elapsed() < FULL_CHECK_INTERVAL)
        {
            return Ok(Default::default());
        }
        let overrides = effective::overrides(session, &self.enforcer.required()).await?;
        let errors = effective::file_errors(session).await?;
        self.last_clean = (overrides.is_empty() && errors.is_empty()).then(|| (loaded_at, Instant::now()));
        Ok((overrides, errors))
    }

    fn correct_files(&self, overrides: &[Override]) {
        let restored = self.replica.restore_settings().unwrap_or_else(|error| {
            tracing::debug!(error = chain(&error), "failed to restore atoll.replica.conf");
            false
        });
        let standbys_overridden = restored || overrides.iter().any(|one| one.name == "synchronous_standby_names");
        match self.enforcer.correct_files(&self.enforcer.required(), Reload::Running { standbys_overridden }) {
            Ok(corrections) => {
                if restored || corrections.changed || !overrides.is_empty() {
                    self.replica.reload();
                }
                // An effective override counts as corrected only when the next check confirms it.
                let pending =
                    corrections.removed.into_iter().filter(|issue| overrides.iter().all(|one| one.issue() != *issue));
                pending.for_each(|issue| self.worker.status.issues.record_correction(issue));
            }
            Err(error) => tracing::debug!(error = chain(&error), "failed to correct PostgreSQL's configuration files"),
        }
    }

    /// Returns true if a standby in a group has a problem that only a restart corrects.
    async fn needs_restart(
        &self,
        session: &Session,
        replay: &Replay,
        uncorrected: &[Override],
    ) -> Result<bool, PgError> {
        if !self.enforcer.layout.standby_signal().exists() || !self.enforcer.layout.replica_settings().exists() {
            return Ok(false);
        }
        // Role settings come from the primary, whose agent resets them.
        if uncorrected.iter().any(|one| one.reset_statement.is_none()) {
            return Ok(true);
        }
        Ok(replay.paused && effective::is_below(session, self.enforcer.primary_limits().await).await?)
    }

    fn replay_issue(&mut self, Replay { paused, backlog_at, wait_event }: Replay) -> Option<IssueKind> {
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
