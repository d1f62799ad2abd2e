//! A queue between a backup's snapshots and its client, so that the servers are read at their own speed.
//!
//! A few chunks wait in memory. If the client falls further behind, chunks go to unnamed temporary
//! files, each of which is freed once it has been read. If the disk has no room either, the writer waits
//! for the client, but only while the client keeps up a minimum average rate. The snapshots' lifetime
//! therefore has a bound that depends only on the size of the data.

use crate::routing::error::RequestError;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

/// The size at which the writer should end a chunk.
pub(super) const CHUNK_BYTES: usize = 256 * 1024;
const MEMORY_CHUNKS: usize = 4;
/// The spool leaves half of the disk's free space, and at least this much, to the Raft log.
const MIN_FREE_BYTES: u64 = 1 << 30;
/// The spool's disk space is divided among about this many files.
const FILE_COUNT: u64 = 32;
/// The interval at which a waiting writer checks for disk space.
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A writer waits for at most `GRACE_PERIOD`, plus the time that its bytes take at this rate.
const MIN_BYTES_PER_SECOND: u64 = 4 * 1024 * 1024;
const GRACE_PERIOD: Duration = Duration::from_mins(5);

/// The writing end of a spool. Dropping it ends the reader's input.
pub(super) struct SpoolWriter {
    chunks: mpsc::UnboundedSender<Chunk>,
    memory_permits: Arc<Semaphore>,
    directory: PathBuf,
    /// The free disk space that the spool must leave.
    reserve_bytes: u64,
    /// The file that takes the next chunk, and its size in `file_bytes`.
    file: Option<Arc<File>>,
    file_bytes: u64,
    /// The total time for which the spool has been full.
    waited: Duration,
    written_bytes: u64,
}

/// The reading end of a spool.
pub(super) struct SpoolReader {
    chunks: mpsc::UnboundedReceiver<Chunk>,
}

enum Chunk {
    Memory { bytes: Vec<u8>, _permit: OwnedSemaphorePermit },
    Disk { file: Arc<File>, offset: u64, len: usize },
}

/// Creates a spool whose files are in `directory`.
pub(super) async fn spool(directory: &Path) -> Result<(SpoolWriter, SpoolReader), RequestError> {
    let free_bytes = free_bytes(directory).await?;
    Ok(spool_with_reserve(directory, (free_bytes / 2).max(MIN_FREE_BYTES)))
}

fn spool_with_reserve(directory: &Path, reserve_bytes: u64) -> (SpoolWriter, SpoolReader) {
    let (sender, receiver) = mpsc::unbounded_channel();
    let writer = SpoolWriter {
        chunks: sender,
        memory_permits: Arc::new(Semaphore::new(MEMORY_CHUNKS)),
        directory: directory.to_owned(),
        reserve_bytes,
        file: None,
        file_bytes: 0,
        waited: Duration::ZERO,
        written_bytes: 0,
    };

    (writer, SpoolReader { chunks: receiver })
}

impl SpoolWriter {
    /// Appends a chunk. Waits only while the spool is full.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written, or if the spool is full and the reader is too slow.
    pub(super) async fn write(&mut self, bytes: Vec<u8>) -> Result<(), RequestError> {
        self.written_bytes += bytes.len() as u64;
        let max_wait = GRACE_PERIOD + Duration::from_secs(self.written_bytes / MIN_BYTES_PER_SECOND);
        let mut permit = self.memory_permits.clone().try_acquire_owned().ok();

        let chunk = loop {
            if let Some(permit) = permit {
                // Free the current file if all of its chunks have been read.
                self.file = self.file.take().filter(|file| Arc::strong_count(file) > 1);
                break Chunk::Memory { bytes, _permit: permit };
            }
            if free_bytes(&self.directory).await? > self.reserve_bytes {
                break self.write_to_disk(bytes).await?;
            }
            if self.waited >= max_wait {
                return Err(RequestError::BackupClientTooSlow { min_bytes_per_second: MIN_BYTES_PER_SECOND });
            }

            let waiting_since = Instant::now();
            let acquired = timeout(DISK_POLL_INTERVAL, self.memory_permits.clone().acquire_owned()).await;
            self.waited += waiting_since.elapsed();
            permit = acquired.ok().and_then(Result::ok);
        };

        // Sending fails only if the client is gone.
        let _ = self.chunks.send(chunk);
        Ok(())
    }

    async fn write_to_disk(&mut self, bytes: Vec<u8>) -> Result<Chunk, RequestError> {
        let file = match self.file.take() {
            Some(file) if self.file_bytes < self.reserve_bytes / FILE_COUNT => file,
            Some(_) | None => {
                let directory = self.directory.clone();
                self.file_bytes = 0;
                Arc::new(run_blocking(move || tempfile::tempfile_in(directory)).await?)
            }
        };
        self.file = Some(file.clone());

        let offset = self.file_bytes;
        let len = bytes.len();
        self.file_bytes += len as u64;

        run_blocking(move || file.write_all_at(&bytes, offset).map(|()| Chunk::Disk { file, offset, len })).await
    }
}

impl SpoolReader {
    /// Returns the next chunk, or `None` after the last one.
    pub(super) async fn read(&mut self) -> Result<Option<Vec<u8>>, RequestError> {
        match self.chunks.recv().await {
            None => Ok(None),
            Some(Chunk::Memory { bytes, .. }) => Ok(Some(bytes)),
            Some(Chunk::Disk { file, offset, len }) => {
                let mut bytes = vec![0; len];
                run_blocking(move || file.read_exact_at(&mut bytes, offset).map(|()| Some(bytes))).await
            }
        }
    }
}

async fn free_bytes(directory: &Path) -> Result<u64, RequestError> {
    let directory = directory.to_owned();
    let disk = run_blocking(move || rustix::fs::statvfs(&directory).map_err(io::Error::from)).await?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

async fn run_blocking<T: Send + 'static>(
    operation: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, RequestError> {
    spawn_blocking(operation).await.map_err(RequestError::TaskPanicked)?.map_err(RequestError::Spool)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn chunks_keep_their_order_across_memory_and_files() {
        let directory = tempfile::tempdir().unwrap();
        // Each file takes 3 chunks.
        let (mut writer, mut reader) = spool_with_reserve(directory.path(), 30 * FILE_COUNT);
        let mut received = Vec::new();

        for number in 0..40 {
            writer.write(vec![number; 10]).await.unwrap();
            if number % 3 == 0 {
                received.extend(reader.read().await.unwrap());
            }
        }
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "a crash must leave no file");

        drop(writer);
        while let Some(chunk) = reader.read().await.unwrap() {
            received.push(chunk);
        }
        assert_eq!(received, (0..40).map(|number| vec![number; 10]).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn full_spool_waits_only_for_a_reader_that_keeps_the_minimum_rate() {
        let directory = tempfile::tempdir().unwrap();
        let (mut writer, mut reader) = spool_with_reserve(directory.path(), u64::MAX);
        for _ in 0..MEMORY_CHUNKS {
            writer.write(vec![0]).await.unwrap();
        }

        let (written, _) = tokio::join!(writer.write(vec![0]), async {
            tokio::time::sleep(GRACE_PERIOD / 2).await;
            reader.read().await
        });
        written.unwrap();

        assert!(matches!(writer.write(vec![0]).await, Err(RequestError::BackupClientTooSlow { .. })));
    }
}
