//! Saves the indexes, and decides whether saved indexes may be used again.
//!
//! A saved index is valid only if the server's history contains every transaction that the index has
//! seen. That is more than its cursor covers, because a poll reads rows after it takes its cursor.
//! A *marker* proves it:
//!
//! 1. The agent takes the current version of each index, and then reads the newest marker.
//! 2. It waits for a newer marker on the same connection. A primary's agent writes that marker itself.
//! 3. It saves those versions with that marker.
//!
//! The WAL is sequential, so a server that has the marker also has every earlier commit, and has
//! reused none of their transaction IDs. If the connection ends before step 3, the versions are
//! dropped, and the next epoch starts from the last checkpoint.

use super::change_feed::{ChangeFeed, Marker};
use super::context::EpochContext;
use super::manifest::{Checkpoint, Manifest, SavedTable};
use super::update::run_blocking;
use crate::postgres::error::PgError;
use crate::state::index_registry::TableHandle;
use crate::state::index_version::IndexVersion;
use crate::state::issues::IssueSource;
use atoll_common::{FailureStreak, failpoint, log_failure};
use atoll_index::{StorageError, Store};
use atoll_proto::error_chain;
use atoll_proto::internal::server_issue::IssueKind;
use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between checkpoints while indexes change. A restart repeats the work since the last.
const BUSY_INTERVAL: Duration = Duration::from_secs(3);
/// After a slow checkpoint, the pause is this many times its duration.
const PAUSE_FACTOR: u32 = 10;
/// Merged segments are removed at this interval even while no marker arrives.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between checkpoints while no index changes. A standby needs its primary's markers even while nothing is written.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// A standby waits for a marker only as long as its replay advances this often.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The handles of the tables whose indexes can be saved, with their OIDs.
pub(super) type LoggedTables = Vec<(u32, Arc<TableHandle>)>;

/// Saves the indexes of one epoch.
pub(super) struct Checkpointer<'a> {
    context: &'a EpochContext,
    feed: &'a ChangeFeed,
    /// Held while files are written or removed. That work can outlast its epoch.
    files_lock: Arc<Mutex<()>>,
    /// The checkpoints that are valid for the server.
    manifest: Arc<Manifest>,
    /// The versions that wait for a marker.
    pending: Option<PendingCheckpoint>,
    /// The end of the last attempt. `None` before the first.
    attempted_at: Option<Instant>,
    /// The shortest time from the last attempt to the next.
    pause: Duration,
    cleaned_at: Instant,
    failures: FailureStreak,
}

struct PendingCheckpoint {
    tables: Vec<PendingTable>,
    /// The newest marker after the versions were taken.
    previous_marker: Option<Marker>,
}

struct PendingTable {
    oid: u32,
    handle: Arc<TableHandle>,
    version: Arc<IndexVersion>,
}

impl<'a> Checkpointer<'a> {
    /// Reads the manifest, and drops the checkpoints that the server's history does not contain.
    pub(super) async fn restore(
        context: &'a EpochContext,
        feed: &'a ChangeFeed,
        files_lock: Arc<Mutex<()>>,
    ) -> Result<Self, PgError> {
        let store = Arc::clone(&context.store);
        let guard = Arc::clone(&files_lock).lock_owned().await;
        let mut manifest = run_blocking(move || Manifest::read(&store)).await.unwrap_or_else(|error| {
            tracing::warn!(error = error_chain(&error), "rebuilding all indexes, because their manifest is damaged");
            let issue = IssueKind::IndexDamaged { table: "every table".to_owned(), error: error_chain(&error) };
            context.worker.status.issues.record_repair(issue);
            Manifest::default()
        });
        drop(guard);

        while let Some(newest) = manifest.checkpoints.first()
            && !is_in_history(feed, newest).await?
        {
            tracing::info!("discarding saved indexes, because the server's history does not contain their marker");
            manifest.checkpoints.remove(0);
        }

        let manifest = Arc::new(manifest);
        Ok(Self {
            context,
            feed,
            files_lock,
            manifest,
            pending: None,
            attempted_at: None,
            pause: BUSY_INTERVAL,
            cleaned_at: Instant::now(),
            failures: FailureStreak::default(),
        })
    }

    /// Returns the tables of the newest valid checkpoint.
    pub(super) fn saved_tables(&self) -> &[SavedTable] {
        self.manifest.tables()
    }

    /// Saves checkpoints until the connection fails. `tables` is `None` until they have been listed.
    pub(super) async fn run(mut self, tables: watch::Receiver<Option<LoggedTables>>) -> Result<Infallible, PgError> {
        loop {
            sleep(self.context.worker.indexes.scaled_interval(ROUND_INTERVAL)).await;
            failpoint::pause_at(|| "index-checkpoint".to_owned()).await;

            if self.cleaned_at.elapsed() >= CLEANUP_INTERVAL {
                self.remove_unused_files().await;
            }

            let due = tables.borrow().as_deref().and_then(|tables| self.versions_if_due(tables));
            match self.advance(due).await {
                Ok(()) => {}
                Err(error) if error.is_connection_unusable() => return Err(error),
                Err(error) => {
                    tracing::debug!(error = error_chain(&error), "failed to get a marker for the indexes");
                    sleep(BUSY_INTERVAL).await;
                }
            }
        }
    }

    /// Returns the current versions if a new checkpoint should start.
    fn versions_if_due(&self, tables: &[(u32, Arc<TableHandle>)]) -> Option<Vec<PendingTable>> {
        let age = self.attempted_at.map_or(Duration::MAX, |attempted_at| attempted_at.elapsed());
        if self.pending.is_some() || age < self.pause {
            return None;
        }

        let mut versions = Vec::new();
        for (oid, handle) in tables {
            let published = handle.published.borrow();
            if published.is_loading {
                return None;
            }

            if let Some(version) = published.version.clone() {
                versions.push(PendingTable { oid: *oid, handle: Arc::clone(handle), version });
            }
        }

        let has_changed = versions.len() != self.manifest.tables().len()
            || versions.iter().any(|table| !table.version.index.is_saved());
        let has_failed = self.context.worker.status.issues.has_any(IssueSource::IndexFiles);
        (has_changed || has_failed || age >= IDLE_INTERVAL).then_some(versions)
    }

    /// Starts a checkpoint of the `due` versions, and saves the pending one if its marker has arrived.
    async fn advance(&mut self, due: Option<Vec<PendingTable>>) -> Result<(), PgError> {
        if let Some(tables) = due {
            debug_assert!(self.pending.is_none(), "at most one checkpoint waits for a marker");
            let previous_marker = self.feed.newest_marker().await?;
            self.pending = Some(PendingCheckpoint { tables, previous_marker });
        }
        if self.pending.is_none() {
            return Ok(());
        }

        failpoint::pause_at(|| "before-index-marker".to_owned()).await;
        if self.context.worker.server.check_ready().is_ok() {
            self.feed.write_marker().await?;
        }

        let Some(marker) = self.feed.newest_marker().await? else { return Ok(()) };
        if let Some(pending) = self.pending.take_if(|pending| pending.previous_marker != Some(marker)) {
            let lsn = self.feed.wal_end().await?.lsn;
            self.save(Checkpoint { marker, lsn, tables: Vec::new() }, pending.tables).await;
        }
        Ok(())
    }

    /// Adds `tables` to the checkpoint, writes it, and removes the files that are no longer needed.
    async fn save(&mut self, checkpoint: Checkpoint, tables: Vec<PendingTable>) {
        let started = Instant::now();
        let oids: HashSet<u32> = tables.iter().map(|table| table.oid).collect();
        let store = Arc::clone(&self.context.store);
        let previous = Arc::clone(&self.manifest);
        let guard = Arc::clone(&self.files_lock).lock_owned().await;

        let written = run_blocking(move || {
            let _guard = guard;
            let tables = save_tables(&store, tables)?;
            previous.write_with(Checkpoint { tables, ..checkpoint }, &store)
        });

        let mut issues = Vec::new();
        match written.await {
            Ok(manifest) => {
                self.manifest = Arc::new(manifest);
                self.failures.reset();
                self.context.worker.metrics.index_checkpoints.inc();
            }
            Err(error) => {
                log_failure!(self.failures, error_chain(&error), "failed to save the indexes");
                issues.push(IssueKind::IndexNotWritable { error: error_chain(&error) });

                // On a full disk, dropping a collection must free its files.
                self.manifest = Arc::new(self.manifest.reduced(|table| oids.contains(&table.oid)));
            }
        }

        self.context.worker.status.issues.set(IssueSource::IndexFiles, issues);
        self.pause = (started.elapsed() * PAUSE_FACTOR).clamp(BUSY_INTERVAL, IDLE_INTERVAL);
        self.attempted_at = Some(Instant::now());
        self.remove_unused_files().await;
    }

    /// Removes the files that are no longer needed.
    async fn remove_unused_files(&mut self) {
        let store = Arc::clone(&self.context.store);
        let manifest = Arc::clone(&self.manifest);
        let guard = Arc::clone(&self.files_lock).lock_owned().await;

        let cleaned = spawn_blocking(move || {
            let _guard = guard;
            manifest.remove_other_files(&store);
        });
        drop(cleaned.await);

        self.cleaned_at = Instant::now();
    }
}

/// Saves each index. One whose files are damaged or missing is left out, and its task rebuilds it.
fn save_tables(store: &Store, tables: Vec<PendingTable>) -> Result<Vec<SavedTable>, StorageError> {
    let mut saved = Vec::new();
    for PendingTable { oid, handle, version } in tables {
        match version.index.save(store) {
            Ok(files) => saved.push(SavedTable { oid, tracking: version.tracking.clone(), files }),
            Err(error @ StorageError::Io { .. }) => return Err(error),
            Err(error @ (StorageError::Missing { .. } | StorageError::Damaged(_))) => handle.report(&version, error),
        }
    }

    Ok(saved)
}

/// Returns true if the server has the checkpoint's marker. After a crash, a standby accepts connections
/// before it has replayed all WAL that it had already shown, so this waits for the replay.
async fn is_in_history(feed: &ChangeFeed, checkpoint: &Checkpoint) -> Result<bool, PgError> {
    let mut replayed_lsn = 0;
    let mut advanced_at = Instant::now();

    loop {
        let wal = feed.wal_end().await?;
        match feed.has_marker(checkpoint.marker).await {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            Err(error) if error.is_undefined_table() => {}
            Err(error) => return Err(error),
        }

        failpoint::pause_at(|| "index-marker-missing".to_owned()).await;
        if wal.lsn > replayed_lsn {
            replayed_lsn = wal.lsn;
            advanced_at = Instant::now();
        }

        if !wal.is_in_recovery || wal.lsn >= checkpoint.lsn || advanced_at.elapsed() > REPLAY_TIMEOUT {
            return Ok(false);
        }
        sleep(REPLAY_POLL_INTERVAL).await;
    }
}
