//! Raft log storage: a redb file with a single writer thread ([`super::log_writer`]), and a
//! complete copy in memory for readers.
//!
//! The log fits in memory because it is compacted every 1,000 entries. The file is read only at
//! startup.

use super::FILE_MODE;
use super::log_writer::{self, FlushTimer, LOG, LogWrite};
use crate::types::{Entry, LogId, TypeConfig, Vote, newer_format};
use atoll_common::fs::rename_durably;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use redb::{Database, DatabaseError, ReadableDatabase, ReadableTable};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::OpenOptions;
use std::io;
use std::ops::RangeBounds;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLock, mpsc};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// Format version of the log file. A file with a higher version is rejected.
const LOG_FORMAT: u32 = 1;

/// The reason why the Raft log could not be opened. In each variant, `path` is the log file.
#[derive(Debug, thiserror::Error)]
pub enum OpenLogError {
    #[error("the data directory is in use by another process ({})", path.display())]
    InUse { path: PathBuf },
    #[error("{} was written by a newer version of Atoll ({kind} format {found}; this version supports up to \
         {supported})", path.display())]
    NewerFormat {
        path: PathBuf,
        /// The format that is too new: `"log"` for the file, or `"command"` for the catalog command
        /// in one of its entries.
        kind: &'static str,
        found: u64,
        supported: u64,
    },
    #[error("{} contains malformed data at {location}", path.display())]
    Malformed {
        path: PathBuf,
        /// The log entry or metadata key that failed to parse.
        location: String,
        source: serde_json::Error,
    },
    #[error("failed to open the Raft log {}", path.display())]
    Storage { path: PathBuf, source: Box<redb::Error> },
    #[error("failed to start the Raft log writer thread")]
    Writer(#[source] io::Error),
}

/// The in-memory copy of the log file.
#[derive(Debug, Default)]
struct InMemoryLog {
    entries: BTreeMap<u64, Entry>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
}

/// The log storage used by openraft's core. Reads come from memory, and writes are queued for the
/// writer thread.
pub(crate) struct LogStore {
    memory: Arc<RwLock<InMemoryLog>>,
    writes: mpsc::Sender<LogWrite>,
    flush_timer: FlushTimer,
}

/// Read-only log access for replication. Holds no sender, so that the writer thread exits when
/// openraft's core drops its [`LogStore`].
#[derive(Clone)]
pub(crate) struct LogReader {
    memory: Arc<RwLock<InMemoryLog>>,
}

impl LogStore {
    /// Opens or creates the log file, and returns the store and its writer thread. The thread exits
    /// and unlocks the file after the store is dropped.
    pub(crate) fn open(path: &Path) -> Result<(Self, JoinHandle<()>), OpenLogError> {
        let storage_error =
            |source: redb::Error| OpenLogError::Storage { path: path.to_path_buf(), source: Box::new(source) };
        let database = match create_if_missing(path).and_then(|()| Database::create(path)) {
            Ok(database) => database,
            Err(DatabaseError::DatabaseAlreadyOpen) => return Err(OpenLogError::InUse { path: path.to_path_buf() }),
            Err(error) => return Err(storage_error(error.into())),
        };

        log_writer::initialize(&database, LOG_FORMAT).map_err(storage_error)?;
        let found: u32 = load_meta(&database, path, log_writer::FORMAT_KEY)?.unwrap_or(LOG_FORMAT);
        if found > LOG_FORMAT {
            let found = u64::from(found);
            let supported = u64::from(LOG_FORMAT);
            return Err(OpenLogError::NewerFormat { path: path.to_path_buf(), kind: "log", found, supported });
        }

        let memory = load(&database, path)?;
        let directory = path.parent().unwrap_or(path).to_path_buf();
        let flush_timer = FlushTimer::default();
        let (writes, thread) =
            log_writer::start(database, directory, flush_timer.clone()).map_err(OpenLogError::Writer)?;

        let store = Self { memory: Arc::new(RwLock::new(memory)), writes, flush_timer };
        Ok((store, thread))
    }

    pub(crate) fn flush_timer(&self) -> FlushTimer {
        self.flush_timer.clone()
    }

    /// Returns true if no vote or entry has ever been written.
    pub(crate) fn is_pristine(&self) -> bool {
        let memory = self.memory.read().expect(UNPOISONED);
        memory.vote.is_none() && memory.entries.is_empty() && memory.purged.is_none()
    }

    /// Returns the last vote that is durable.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.memory.read().expect(UNPOISONED).vote
    }

    /// Returns the ID of the last purged entry.
    pub(crate) fn purged(&self) -> Option<LogId> {
        self.memory.read().expect(UNPOISONED).purged
    }

    fn send(&self, write: LogWrite) -> Result<(), WriterStoppedError> {
        // The writer thread exits only after all senders are dropped, or with the process.
        self.writes.send(write).map_err(|_| WriterStoppedError)
    }
}

const UNPOISONED: &str = "the lock is only held for map operations, which cannot panic";

#[derive(Debug, thiserror::Error)]
#[error("the Raft log writer has stopped")]
struct WriterStoppedError;

impl From<WriterStoppedError> for io::Error {
    fn from(error: WriterStoppedError) -> Self {
        Self::other(error)
    }
}

/// Creates the file atomically if it does not exist. A partially initialized file could never be
/// opened again.
fn create_if_missing(path: &Path) -> Result<(), DatabaseError> {
    if path.exists() {
        return Ok(());
    }

    let temp_path = path.with_extension("redb.new");
    if temp_path.exists() {
        std::fs::remove_file(&temp_path)?;
    }

    // redb would create the file with the default permissions.
    drop(OpenOptions::new().write(true).create_new(true).mode(FILE_MODE).open(&temp_path)?);
    drop(Database::create(&temp_path)?);
    Ok(rename_durably(&temp_path, path)?)
}

fn load(database: &Database, path: &Path) -> Result<InMemoryLog, OpenLogError> {
    let storage_error =
        |source: redb::Error| OpenLogError::Storage { path: path.to_path_buf(), source: Box::new(source) };
    let malformed = |location: String, source| OpenLogError::Malformed { path: path.to_path_buf(), location, source };

    let mut memory = InMemoryLog {
        entries: BTreeMap::new(),
        purged: load_meta(database, path, log_writer::PURGED_KEY)?,
        vote: load_meta(database, path, log_writer::VOTE_KEY)?,
        committed: load_meta::<Option<LogId>>(database, path, log_writer::COMMITTED_KEY)?.flatten(),
    };

    let transaction = database.begin_read().map_err(|error| storage_error(error.into()))?;
    let log = transaction.open_table(LOG).map_err(|error| storage_error(error.into()))?;
    for row in log.iter().map_err(|error| storage_error(error.into()))? {
        let (index, bytes) = row.map_err(|error| storage_error(error.into()))?;
        let index = index.value();
        let location = || format!("entry {index}");
        let value: serde_json::Value =
            serde_json::from_slice(bytes.value()).map_err(|error| malformed(location(), error))?;

        if let Some(found) = newer_format(&value) {
            let supported = u64::from(atoll_core::catalog::FORMAT);
            return Err(OpenLogError::NewerFormat { path: path.to_path_buf(), kind: "command", found, supported });
        }

        let entry: Entry = serde_json::from_value(value).map_err(|error| malformed(location(), error))?;
        memory.entries.insert(index, entry);
    }

    Ok(memory)
}

fn load_meta<T: serde::de::DeserializeOwned>(
    database: &Database,
    path: &Path,
    key: &str,
) -> Result<Option<T>, OpenLogError> {
    let bytes = log_writer::read_meta(database, key)
        .map_err(|source| OpenLogError::Storage { path: path.to_path_buf(), source: Box::new(source) })?;
    let Some(bytes) = bytes else { return Ok(None) };

    match serde_json::from_slice(&bytes) {
        Ok(value) => Ok(Some(value)),
        Err(source) => Err(OpenLogError::Malformed { path: path.to_path_buf(), location: key.to_owned(), source }),
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let memory = self.memory.read().expect(UNPOISONED);
        Ok(memory.entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.memory.read().expect(UNPOISONED).vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let memory = self.memory.read().expect(UNPOISONED);
        let last = memory.entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: last.or(memory.purged) })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader { memory: self.memory.clone() }
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (durable, written) = oneshot::channel();
        self.send(LogWrite::Vote { vote: *vote, durable })?;
        written.await.map_err(|_| WriterStoppedError)?;

        self.memory.write().expect(UNPOISONED).vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.memory.write().expect(UNPOISONED).committed = committed;
        self.send(LogWrite::Committed(committed))?;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.memory.read().expect(UNPOISONED).committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut rows = Vec::new();
        {
            let mut memory = self.memory.write().expect(UNPOISONED);
            for entry in entries {
                rows.push((entry.log_id.index, log_writer::to_json(&entry)));
                memory.entries.insert(entry.log_id.index, entry);
            }
        }

        // openraft would go on without this wait, and a leader with a stalled disk would stay in office.
        let (durable, written) = oneshot::channel();
        self.send(LogWrite::Append { entries: rows, durable })?;
        written.await.map_err(|_| WriterStoppedError)?;

        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        let from = last_kept.map_or(0, |last| last.index + 1);

        self.memory.write().expect(UNPOISONED).entries.split_off(&from);
        self.send(LogWrite::Truncate { from })?;
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        {
            let mut memory = self.memory.write().expect(UNPOISONED);
            memory.entries = memory.entries.split_off(&(log_id.index + 1));
            memory.purged = Some(log_id);
        }

        self.send(LogWrite::Purge { up_to: log_id })?;
        Ok(())
    }
}
