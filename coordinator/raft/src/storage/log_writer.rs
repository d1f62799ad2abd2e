//! The thread that writes the Raft log file, with group commit.
//!
//! All writes pass through one queue, so votes and entries reach the disk in the order that Raft
//! issued them. Queued writes share a transaction and are acknowledged only once it is durable. A
//! failed write aborts the process: after a failed fsync the disk's contents are unknown, and a
//! second fsync may falsely report success.
//!
//! The log store blocks Raft until each append is durable, so a leader with a stalled disk stops its
//! heartbeats and is replaced. [`FlushTimer`] lets the rest of the coordinator report the stall.

use crate::types::{LogId, Vote, abort_process};
use atoll_common::fs::probe_disk;
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};

/// Log entries as JSON, keyed by index.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// Metadata as JSON, under the keys below.
pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
pub(super) const FORMAT_KEY: &str = "format";
pub(super) const VOTE_KEY: &str = "vote";
pub(super) const COMMITTED_KEY: &str = "committed";
pub(super) const PURGED_KEY: &str = "purged";

/// Maximum number of operations in one transaction.
const MAX_BATCH_OPERATIONS: usize = 256;
/// An idle writer probes the disk at this interval, so that a stall is known before Raft needs the disk.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Measures the disk write that the writer thread is waiting for. Clones share the measurement.
#[derive(Debug, Clone, Default)]
pub(crate) struct FlushTimer {
    started_at: watch::Sender<Option<Instant>>,
}

impl FlushTimer {
    /// Returns the duration of the write in progress, or zero if there is none.
    pub(crate) fn elapsed(&self) -> Duration {
        self.started_at.borrow().map_or(Duration::ZERO, |at| at.elapsed())
    }

    fn measure<T>(&self, write: impl FnOnce() -> T) -> T {
        self.started_at.send_replace(Some(Instant::now()));
        let result = write();
        self.started_at.send_replace(None);
        result
    }
}

/// A queued change to the log file.
pub(crate) enum LogWrite {
    /// Appends entries, and signals `durable` afterwards.
    Append { entries: Vec<(u64, Vec<u8>)>, durable: oneshot::Sender<()> },
    /// Persists a vote, and signals `durable` afterwards.
    Vote { vote: Vote, durable: oneshot::Sender<()> },
    /// Persists the commit index, so that a restart can replay the log without waiting for a
    /// leader.
    Committed(Option<LogId>),
    /// Removes the entries at and after this index.
    Truncate { from: u64 },
    /// Removes the entries up to and including this one.
    Purge { up_to: LogId },
}

/// Starts the writer thread. It exits and releases the file after the last sender is dropped and
/// the queue is drained. `directory` contains the file.
pub(crate) fn start(
    database: Database,
    directory: PathBuf,
    timer: FlushTimer,
) -> std::io::Result<(mpsc::Sender<LogWrite>, JoinHandle<()>)> {
    let (queue, writes) = mpsc::channel();
    let thread = std::thread::Builder::new()
        .name("raft-log".to_owned())
        .spawn(move || run(&database, &directory, &writes, &timer))?;
    Ok((queue, thread))
}

fn run(database: &Database, directory: &Path, writes: &mpsc::Receiver<LogWrite>, timer: &FlushTimer) {
    loop {
        let first = match writes.recv_timeout(IDLE_PROBE_INTERVAL) {
            Ok(first) => first,
            Err(RecvTimeoutError::Timeout) => {
                // Only the duration matters. The next write of the log reports a failing disk.
                drop(timer.measure(|| probe_disk(directory)));
                continue;
            }
            Err(RecvTimeoutError::Disconnected) => return,
        };

        let mut batch = vec![first];
        while batch.len() < MAX_BATCH_OPERATIONS
            && let Ok(next) = writes.try_recv()
        {
            batch.push(next);
        }

        match timer.measure(|| write_batch(database, batch)) {
            Ok(waiters) => waiters.into_iter().for_each(notify),
            Err(error) => abort_process("failed to write the Raft log", &error),
        }
    }
}

fn notify(waiter: oneshot::Sender<()>) {
    // Raft may have dropped the receiver during shutdown.
    let _ = waiter.send(());
}

fn write_batch(database: &Database, batch: Vec<LogWrite>) -> Result<Vec<oneshot::Sender<()>>, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;

    let mut waiters = Vec::new();
    {
        let mut log = transaction.open_table(LOG)?;
        let mut meta = transaction.open_table(META)?;
        for operation in batch {
            match operation {
                LogWrite::Append { entries, durable } => {
                    for (index, entry) in &entries {
                        log.insert(index, entry.as_slice())?;
                    }
                    waiters.push(durable);
                }
                LogWrite::Vote { vote, durable } => {
                    meta.insert(VOTE_KEY, to_json(&vote).as_slice())?;
                    waiters.push(durable);
                }
                LogWrite::Committed(committed) => {
                    meta.insert(COMMITTED_KEY, to_json(&committed).as_slice())?;
                }
                LogWrite::Truncate { from } => log.retain_in(from.., |_, _| false)?,
                LogWrite::Purge { up_to } => {
                    log.retain_in(..=up_to.index, |_, _| false)?;
                    meta.insert(PURGED_KEY, to_json(&up_to).as_slice())?;
                }
            }
        }
    }

    transaction.commit()?;
    Ok(waiters)
}

/// Durably creates the tables in a new file. A file that already has a format key, even a malformed
/// one, is left unchanged.
pub(super) fn initialize(database: &Database, format: u32) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    {
        let mut meta = transaction.open_table(META)?;
        if meta.get(FORMAT_KEY)?.is_none() {
            transaction.open_table(LOG)?;
            meta.insert(FORMAT_KEY, to_json(&format).as_slice())?;
        }
    }

    transaction.commit()?;
    Ok(())
}

/// Reads one of the values in [`META`].
pub(super) fn read_meta(database: &Database, key: &str) -> Result<Option<Vec<u8>>, redb::Error> {
    let transaction = database.begin_read()?;
    let meta = transaction.open_table(META)?;
    Ok(meta.get(key)?.map(|value| value.value().to_vec()))
}

/// Serializes a log ID, vote or entry. These are plain structs, so serialization cannot fail.
pub(crate) fn to_json<T: serde::Serialize>(value: &T) -> Vec<u8> {
    serde_json::to_vec(value).expect("plain structs with string keys always serialize")
}
