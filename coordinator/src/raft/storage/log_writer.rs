//! The thread that writes the Raft log file, with group commit.
//!
//! All writes pass through one queue, so votes and entries reach the disk in the order that Raft
//! issued them. Queued writes share a transaction and are acknowledged only once it is durable. A
//! failed write aborts the process: after a failed fsync the disk's contents are unknown, and a
//! second fsync may falsely report success.

use crate::raft::types::{LogId, TypeConfig, Vote, abort_process};
use openraft::storage::LogFlushed;
use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use std::sync::mpsc;
use std::thread::JoinHandle;
use tokio::sync::oneshot;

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

/// A queued change to the log file.
pub(crate) enum LogWrite {
    /// Appends entries, and completes `flushed` once they are durable.
    Append { entries: Vec<(u64, Vec<u8>)>, flushed: LogFlushed<TypeConfig> },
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

/// A caller to notify once the transaction is durable.
enum FlushWaiter {
    Append(LogFlushed<TypeConfig>),
    Vote(oneshot::Sender<()>),
}

/// Starts the writer thread. It exits and releases the file after the last sender is dropped and
/// the queue is drained.
pub(crate) fn start(database: Database) -> std::io::Result<(mpsc::Sender<LogWrite>, JoinHandle<()>)> {
    let (queue, writes) = mpsc::channel();
    let thread = std::thread::Builder::new().name("raft-log".to_owned()).spawn(move || run(&database, &writes))?;
    Ok((queue, thread))
}

fn run(database: &Database, writes: &mpsc::Receiver<LogWrite>) {
    while let Ok(first) = writes.recv() {
        let mut batch = vec![first];
        while batch.len() < MAX_BATCH_OPERATIONS
            && let Ok(next) = writes.try_recv()
        {
            batch.push(next);
        }
        match write_batch(database, batch) {
            Ok(waiters) => waiters.into_iter().for_each(notify),
            Err(error) => abort_process("failed to write the Raft log", &error),
        }
    }
}

fn notify(waiter: FlushWaiter) {
    match waiter {
        FlushWaiter::Append(flushed) => flushed.log_io_completed(Ok(())),
        FlushWaiter::Vote(durable) => {
            // Raft may have dropped the receiver during shutdown.
            let _ = durable.send(());
        }
    }
}

fn write_batch(database: &Database, batch: Vec<LogWrite>) -> Result<Vec<FlushWaiter>, redb::Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;
    let mut waiters = Vec::new();
    {
        let mut log = transaction.open_table(LOG)?;
        let mut meta = transaction.open_table(META)?;
        for operation in batch {
            match operation {
                LogWrite::Append { entries, flushed } => {
                    for (index, entry) in &entries {
                        log.insert(index, entry.as_slice())?;
                    }
                    waiters.push(FlushWaiter::Append(flushed));
                }
                LogWrite::Vote { vote, durable } => {
                    meta.insert(VOTE_KEY, to_json(&vote).as_slice())?;
                    waiters.push(FlushWaiter::Vote(durable));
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
