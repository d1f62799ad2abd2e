//! Commits heartbeats, and tracks how far the WAL is archived and why archiving fails.
//!
//! PostgreSQL can recover to a time only if a later commit follows it in the archive. A heartbeat
//! is such a commit. The agent completes its segment at once, so that PostgreSQL archives it.

use super::activation::archive_command;
use super::sql::{self, Heartbeat};
use super::wal::ArchiveQueue;
use super::{ArchiveError, ArchiveFailures, Archiver, STATEMENT_TIMEOUT, gap};
use crate::postgres::session::PgSession;
use crate::server::pgbackrest::error_message;
use atoll_proto::internal::archive::Stanza;
use rustix::fs::{Mode, OFlags};
use std::collections::VecDeque;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while a heartbeat is being archived, because a restore point may wait for it.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// pgBackRest gives up on a network sooner, but not on a hung file system.
const STALL_TIMEOUT: Duration = Duration::from_mins(5);
const MAX_ERROR_BYTES: u64 = 2048;

struct WalMonitor<'a> {
    archiver: &'a Archiver,
    archive_command: String,
    session: Option<PgSession>,
    /// `None` if a heartbeat is due now.
    next_heartbeat_at: Option<Instant>,
    /// The heartbeats that are not archived yet, oldest first.
    unarchived: VecDeque<Heartbeat>,
    /// The oldest file in the archive queue, and the time since which it has been the oldest.
    oldest_file: Option<(String, Instant)>,
    /// True if an override may have left a gap in the archive, so that a base backup must follow.
    was_overridden: bool,
}

/// Never returns.
pub(super) async fn run(archiver: &Archiver, stanza: &Stanza) {
    let mut monitor = WalMonitor {
        archiver,
        archive_command: archive_command(archiver, stanza),
        session: None,
        next_heartbeat_at: None,
        unarchived: VecDeque::new(),
        oldest_file: None,
        was_overridden: false,
    };
    let mut failures = ArchiveFailures::default();

    loop {
        let delay = match monitor.check().await {
            Ok(()) => {
                failures = ArchiveFailures::default();
                archiver.state.send_modify(|state| state.archive_error = None);
                if monitor.unarchived.is_empty() { POLL_INTERVAL } else { FAST_POLL_INTERVAL }
            }
            Err(error) => {
                failures.report(archiver, &error);
                monitor.handle_failure(&error);
                POLL_INTERVAL
            }
        };

        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = archiver.heartbeat_requested.notified() => monitor.next_heartbeat_at = None,
        }
    }
}

impl WalMonitor<'_> {
    /// Commits a heartbeat if one is due, and updates the status.
    async fn check(&mut self) -> Result<(), ArchiveError> {
        let archiver = self.archiver;
        let session = match self.session.take() {
            Some(session) => session,
            None => archiver.worker.connect_options().connect(STATEMENT_TIMEOUT).await?,
        };
        let session = &*self.session.insert(session);

        if self.next_heartbeat_at.is_none_or(|at| at <= Instant::now()) {
            let is_requested = self.next_heartbeat_at.is_none();
            self.next_heartbeat_at = Some(Instant::now() + archiver.section.timeout());
            if is_requested || self.unarchived.is_empty() {
                let heartbeat = sql::commit_heartbeat(session).await?;
                self.unarchived.push_back(heartbeat);
            } else {
                // Another heartbeat would retain another 16 MiB of WAL. A reload also makes
                // PostgreSQL retry at once.
                sql::reload(session).await?;
            }
        }

        let queue = ArchiveQueue::read(archiver.layout.data_dir())?;
        archiver.state.send_modify(|state| state.pending_segments = queue.segments().count() as u64);

        // Check after reading the queue, because another command can empty it without archiving.
        if let Some(name) = sql::overridden_setting(session, &self.archive_command).await? {
            self.was_overridden = true;
            gap::mark(archiver)?;
            return Err(ArchiveError::Overridden { name });
        }
        if std::mem::take(&mut self.was_overridden) {
            // A backup that began during the override may have removed the marker.
            let marked = gap::mark(archiver);
            gap::require_backup(archiver);
            marked?;
        }

        while let Some(heartbeat) = self.unarchived.front().copied().filter(|next| queue.is_archived(next.lsn)) {
            self.unarchived.pop_front();
            archiver.state.send_modify(|state| state.archived = Some(heartbeat));
        }

        let Some(oldest) = queue.oldest() else { return Ok(()) };
        let failed_file = sql::last_failed_file(session).await?;
        if let Some(file) = failed_file.filter(|file| queue.contains(file)) {
            let message = read_error(&archiver.layout.archive_error_file());
            return Err(ArchiveError::PushFailed { file, message });
        }

        self.check_progress(oldest, Instant::now())
    }

    fn check_progress(&mut self, oldest: &str, now: Instant) -> Result<(), ArchiveError> {
        let previous = self.oldest_file.take().filter(|(file, _)| file == oldest);
        let since = previous.map_or(now, |(_, since)| since);
        self.oldest_file = Some((oldest.to_owned(), since));

        if now - since >= STALL_TIMEOUT {
            return Err(ArchiveError::Stalled { file: oldest.to_owned(), minutes: STALL_TIMEOUT.as_secs() / 60 });
        }
        Ok(())
    }

    /// Forgets the heartbeats and restore points that a crash or an override may have kept out of
    /// the archive.
    fn handle_failure(&mut self, error: &ArchiveError) {
        if matches!(error, ArchiveError::Postgres(_)) {
            self.session = None;
            self.next_heartbeat_at = None;
        } else if !self.was_overridden {
            return;
        }

        self.unarchived.clear();
        self.archiver.state.send_modify(|state| state.created_points.clear());
    }
}

/// Returns the last error of `archive_command`. Symbolic links are not followed, because the agent
/// may run as root and the directory belongs to PostgreSQL's user.
fn read_error(path: &Path) -> String {
    let mut bytes = Vec::new();
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    if let Ok(file) = rustix::fs::open(path, flags, Mode::empty()) {
        // An unreadable file is treated as an empty one.
        let _ = File::from(file).take(MAX_ERROR_BYTES).read_to_end(&mut bytes);
    }

    let message = error_message(&String::from_utf8_lossy(&bytes));
    if message.is_empty() { "see PostgreSQL's log".to_owned() } else { message }
}
