//! Supervises a managed server: starts or adopts it, restarts it with backoff after a crash, and
//! stops it on shutdown. The shared `RunControl` determines whether the server should run.

use crate::server::account::ServerAccount;
use crate::server::install::find::PostgresInstall;
use crate::server::layout::ServerLayout;
use crate::server::process::Postmaster;
use crate::server::run_state::{RunControl, ServerRunState};
use crate::server::settings::SettingsEnforcer;
use crate::server::stale_processes;
use crate::state::issues::IssueSource;
use crate::state::worker::WorkerContext;
use atoll_common::backoff::Backoff;
use atoll_proto::internal::server_issue::IssueKind;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const LOG_TAIL_BYTES: u64 = 16 * 1_024;
const MIN_RESTART_DELAY: Duration = Duration::from_millis(250);
/// A server that ran for this long is restarted with the minimum delay again.
const STABLE_UPTIME: Duration = Duration::from_secs(30);

/// The supervisor task of one managed server.
#[derive(Debug, Clone)]
pub struct ServerSupervisor {
    pub layout: ServerLayout,
    pub install: PostgresInstall,
    /// The user that runs the server, if it is not the agent's user.
    pub account: Option<ServerAccount>,
    /// The port that the server must listen on.
    pub port: u16,
    pub run_control: RunControl,
    /// Enforces the required settings at each start.
    pub enforcer: SettingsEnforcer,
}

impl ServerSupervisor {
    /// Supervises the server until `stop` is cancelled, then shuts the server down.
    pub async fn run(self, worker: Arc<WorkerContext>, stop: CancellationToken) {
        let status = &worker.status;
        let mut backoff = Backoff::new(MIN_RESTART_DELAY, worker.config.poll_interval());

        let mut running = self.adopt().await;
        if running.is_none() {
            self.terminate_stale_processes().await;
            self.run_control.record_exit();
        }

        loop {
            if stop.is_cancelled() {
                if let Some(postmaster) = running {
                    self.stop(postmaster).await;
                }
                return;
            }

            if running.is_none() && self.run_control.confirm_not_running() == ServerRunState::Stopped {
                tokio::select! {
                    () = self.run_control.wait_for_request() => {}
                    () = stop.cancelled() => {}
                }
                continue;
            }

            let started_at = Instant::now();
            let mut postmaster = match running.take() {
                Some(adopted) => adopted,
                None => match self.start(&worker).await {
                    Ok(started) => {
                        tracing::info!(pid = started.pid(), port = self.port, "PostgreSQL started");
                        started
                    }
                    Err(error) => {
                        tracing::error!(%error, bin = %self.install.bin.display(), "failed to start PostgreSQL");
                        self.run_control.record_exit();
                        sleep_unless_stopped(backoff.next_delay(), &stop).await;
                        continue;
                    }
                },
            };

            status.set_postgres_pid(Some(postmaster.pid()));
            let exit_status = tokio::select! {
                exit_status = postmaster.wait() => exit_status,
                () = self.run_control.wait_until_stop_requested() => {
                    self.stop(postmaster).await;
                    status.set_postgres_pid(None);
                    continue;
                }
                () = stop.cancelled() => {
                    self.stop(postmaster).await;
                    status.set_postgres_pid(None);
                    return;
                }
            };

            status.set_postgres_pid(None);
            self.terminate_stale_processes().await;
            let log = self.exit_reason();
            status.issues.set(IssueSource::Exit, vec![IssueKind::ServerExited { log: log.clone() }]);
            self.run_control.record_exit();

            let delay = restart_delay(&mut backoff, started_at.elapsed());
            tracing::error!(
                pid = postmaster.pid(),
                exit_status,
                uptime_ms = started_at.elapsed().as_millis(),
                restart_delay_ms = delay.as_millis(),
                log = log,
                "PostgreSQL exited unexpectedly, restarting"
            );
            sleep_unless_stopped(delay, &stop).await;
        }
    }

    async fn start(&self, worker: &WorkerContext) -> io::Result<Postmaster> {
        let settings = self.enforcer.prepare_start(&worker.status.issues).await;
        Postmaster::start(&self.layout, &self.install, self.account.as_ref(), &settings)
    }

    /// Adopts a server that a previous agent left running. A server on another port has outdated
    /// settings, so it is stopped instead.
    async fn adopt(&self) -> Option<Postmaster> {
        let (postmaster, port) = Postmaster::find_running(&self.layout)?;
        if port != self.port {
            tracing::warn!(
                pid = postmaster.pid(),
                port,
                expected_port = self.port,
                "stopping a server that listens on a different port"
            );
            postmaster.stop().await;
            return None;
        }

        tracing::info!(pid = postmaster.pid(), port, "adopting the server that is running on the data directory");
        postmaster.reload();
        Some(postmaster)
    }

    async fn stop(&self, postmaster: Postmaster) {
        let pid = postmaster.pid();
        let started_at = Instant::now();
        postmaster.stop().await;
        self.terminate_stale_processes().await;
        tracing::info!(pid, took_ms = started_at.elapsed().as_millis(), "PostgreSQL stopped");
    }

    /// Must run before the server is reported as stopped, because other tasks may then modify the
    /// data directory or start a new server on it.
    async fn terminate_stale_processes(&self) {
        stale_processes::terminate_all(&self.layout).await;
    }

    /// Returns the log lines that explain the server's exit.
    fn exit_reason(&self) -> String {
        summarize_failure(&newest_log_tail(&self.layout))
    }
}

/// Returns true if the server's log suggests that it exited because its data directory is unusable.
/// PostgreSQL checks the port, memory and most settings before it starts recovery, so those
/// failures do not match.
pub fn exited_due_to_bad_data(layout: &ServerLayout) -> bool {
    let summary = summarize_failure(&newest_log_tail(layout));
    let is_data_error =
        ["startup process", "control file", "pg_control"].iter().any(|pattern| summary.contains(pattern));
    is_data_error && !summary.contains("insufficient parameter settings")
}

/// Returns the tail of the most recently modified log file.
fn newest_log_tail(layout: &ServerLayout) -> String {
    let collector_logs = std::fs::read_dir(layout.log_dir()).into_iter().flatten().flatten().map(|entry| entry.path());
    let newest = collector_logs
        .chain([layout.start_log()])
        .max_by_key(|path| path.metadata().and_then(|metadata| metadata.modified()).ok());
    newest.and_then(|path| read_tail(&path).ok()).unwrap_or_default()
}

/// Returns the server's last `PANIC` or `FATAL` message and the last three lines of `log`, joined
/// into one line.
fn summarize_failure(log: &str) -> String {
    // Skip the errors that are sent to clients during the crash. They are effects, not the cause.
    let is_server_failure = |line: &&str| {
        let fatal = line.contains("PANIC:") || line.contains("FATAL:");
        fatal && !["the database system is", "terminating connection"].iter().any(|pattern| line.contains(pattern))
    };

    let lines: Vec<&str> = log.lines().collect();
    let last_lines = &lines[lines.len().saturating_sub(3)..];
    let failure = lines.iter().rev().copied().find(is_server_failure).filter(|line| !last_lines.contains(line));
    failure.into_iter().chain(last_lines.iter().copied()).collect::<Vec<_>>().join(" | ")
}

/// Reads only the last [`LOG_TAIL_BYTES`], because a log can be larger than memory.
fn read_tail(log: &Path) -> io::Result<String> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;

    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the delay before restarting a server that exited after `uptime`.
fn restart_delay(backoff: &mut Backoff, uptime: Duration) -> Duration {
    if uptime >= STABLE_UPTIME {
        backoff.reset();
    }
    backoff.next_delay()
}

async fn sleep_unless_stopped(delay: Duration, stop: &CancellationToken) {
    // The result does not matter, because the loop checks `stop` next.
    let _ = tokio::time::timeout(delay, stop.cancelled()).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_delay_grows_until_the_server_is_stable() {
        let mut backoff = Backoff::new(MIN_RESTART_DELAY, Duration::from_secs(5));
        let uptimes_s = [0, 0, 0, 0, 0, 0, 0, 29, 30, 0, 0, 31];
        let limits_ms = [250, 500, 1_000, 2_000, 4_000, 5_000, 5_000, 5_000, 250, 500, 1_000, 250];
        for (uptime_s, limit_ms) in uptimes_s.into_iter().zip(limits_ms) {
            let delay_ms = restart_delay(&mut backoff, Duration::from_secs(uptime_s)).as_millis();
            assert!((limit_ms / 2 - 1..=limit_ms).contains(&delay_ms), "{delay_ms} ms, at most {limit_ms} ms");
        }
    }

    #[test]
    fn summary_includes_the_failure_despite_later_log_lines() {
        let log = "LOG:  checkpoint starting\n\
                   PANIC:  could not write to file \"pg_wal/x\": No space left on device\n\
                   LOG:  server process (PID 7) was terminated by signal 6\n\
                   FATAL:  the database system is in recovery mode\n\
                   LOG:  shutting down\n\
                   LOG:  database system is shut down";
        assert!(summarize_failure(log).starts_with("PANIC:  could not write"), "{}", summarize_failure(log));
        assert!(summarize_failure(log).ends_with("database system is shut down"));
        assert_eq!(summarize_failure("FATAL:  bad setting\nLOG:  shut down"), "FATAL:  bad setting | LOG:  shut down");
        assert_eq!(summarize_failure(""), "");
    }
}
