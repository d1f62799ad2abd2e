//! Detects a server whose disk is stalled. Such a server still responds to queries from memory, so
//! only a commit reveals the stall.
//!
//! A periodic commit would make an idle server produce WAL. The monitor therefore commits only when
//! it has a suspicion: processes wait for the disk, and the flush LSN stands still. That commit takes
//! no table lock and waits for no standby, so only the disk can delay it. A standby cannot commit, so
//! it counts as stalled if the suspicion persists.

use crate::postgres::connect::ConnectOptions;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::state::issues::IssueSource;
use crate::state::worker::WorkerContext;
use atoll_proto::error_chain;
use atoll_proto::internal::replication::FailoverTiming;
use atoll_proto::internal::server_issue::IssueKind;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Generous, because a stalled disk can go unnoticed once the connection is lost.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// A commit waits for the flush only if its transaction wrote WAL. The agent's sessions have
/// `synchronous_commit = local`.
const COMMIT_SQL: &str = "select pg_logical_emit_message(true, 'atoll', '')";

/// The task that reports [`IssueKind::DiskStalled`].
#[derive(Debug)]
pub struct DiskMonitor<'a> {
    pub worker: &'a WorkerContext,
    /// A managed server's Unix socket, which also works on a standby.
    pub socket: Option<ConnectOptions>,
    pub timing: watch::Receiver<FailoverTiming>,
}

impl DiskMonitor<'_> {
    /// Monitors the server until `stop` is cancelled.
    pub async fn run(self, stop: CancellationToken) {
        let mut server_changes = self.worker.watch_connect_options();
        loop {
            tokio::select! {
                Err(error) = self.monitor_connection() => {
                    // The health check reports a server that is down.
                    tracing::debug!(error = error_chain(&error), "failed to check PostgreSQL's disk");
                }
                Ok(()) = server_changes.changed() => {}
                () = stop.cancelled() => return,
            }
            self.set_stalled(false);
        }
    }

    /// Connects once the server is up, and checks it until the connection fails.
    async fn monitor_connection(&self) -> Result<Infallible, PgError> {
        sleep(CHECK_INTERVAL).await;
        while !self.worker.status.postgres_up() {
            sleep(CHECK_INTERVAL).await;
        }

        let options = self.socket.clone().unwrap_or_else(|| self.worker.connect_options());
        let session = options.connect(STATEMENT_TIMEOUT).await?;

        // The flush LSN at which processes have been waiting for the disk, and since when.
        let mut suspicion: Option<(String, Instant)> = None;
        loop {
            let row = session.query_one("report its disk waits", include_str!("disk_monitor.sql"), &[]).await?;
            let waiting_at = row.get::<_, Option<String>>("flush_lsn").filter(|_| row.get("is_waiting"));

            match &suspicion {
                Some((lsn, since)) if waiting_at.as_ref() == Some(lsn) => {
                    if row.get("in_recovery") {
                        self.set_stalled(since.elapsed() >= self.threshold());
                    } else if !self.worker.is_passive() {
                        self.commit(&session).await?;
                    }
                }
                Some(_) | None => {
                    suspicion = waiting_at.map(|lsn| (lsn, Instant::now()));
                    self.set_stalled(false);
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Commits a transaction, and reports a stall for as long as the commit is overdue. The wait ends
    /// only with the commit or the connection, because PostgreSQL cannot cancel a flush.
    async fn commit(&self, session: &PgSession) -> Result<(), PgError> {
        let mut commit = std::pin::pin!(session.client().batch_execute(COMMIT_SQL));
        let result = match timeout(self.threshold(), &mut commit).await {
            Ok(result) => result,
            Err(_) => {
                self.set_stalled(true);
                commit.await
            }
        };

        self.set_stalled(false);
        result.map_err(PgError::classify("commit a transaction"))
    }

    fn threshold(&self) -> Duration {
        Duration::from_millis(self.timing.borrow().disk_stall_threshold_ms())
    }

    fn set_stalled(&self, is_stalled: bool) {
        let issues = &self.worker.status.issues;
        if is_stalled && !issues.contains(&IssueKind::DiskStalled) {
            tracing::error!("PostgreSQL cannot flush its WAL: check the disk and the kernel log");
        }
        issues.set(IssueSource::DiskStall, Vec::from_iter(is_stalled.then_some(IssueKind::DiskStalled)));
    }
}
