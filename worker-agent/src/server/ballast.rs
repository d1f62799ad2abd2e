//! Keeps a managed server able to start after its disk has filled up.
//!
//! PostgreSQL stops if it cannot create a WAL segment, and needs one to recover. A stopped server can
//! neither drop a collection nor move a shard. The agent therefore occupies some space with a *ballast
//! file*, and deletes that file when the disk is almost full. CockroachDB uses the same technique.

use super::layout::ServerLayout;
use crate::config::machine::disk_space;
use crate::state::worker::WorkerContext;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The size of 2 WAL segments.
const BALLAST_BYTES: u64 = 32 << 20;
/// The ballast is released below this free space, which is little more than one WAL segment.
const MIN_FREE_BYTES: u64 = 20 << 20;
/// The ballast is created from this free space on. The gap to `MIN_FREE_BYTES` prevents flapping.
const CREATE_FREE_BYTES: u64 = 2 * BALLAST_BYTES;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Creates and releases the ballast file until `stop` is cancelled.
pub async fn run(worker: Arc<WorkerContext>, layout: ServerLayout, stop: CancellationToken) {
    loop {
        let worker = Arc::clone(&worker);
        let path = layout.ballast_file();
        // A stalled disk must not block the runtime.
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || adjust(&worker, &path)).await {
            // Some file systems cannot preallocate space.
            tracing::debug!(%error, "failed to adjust the ballast file");
        }

        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = stop.cancelled() => return,
        }
    }
}

fn adjust(worker: &WorkerContext, path: &Path) -> io::Result<()> {
    let Some(disk) = path.parent().and_then(disk_space) else { return Ok(()) };
    let mut exists = path.metadata().is_ok_and(|metadata| metadata.len() == BALLAST_BYTES);

    if !exists && disk.free_bytes >= CREATE_FREE_BYTES {
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
        fallocate(&file, FallocateFlags::empty(), 0, BALLAST_BYTES)?;
        exists = true;
    }

    // Coordinators must not see the released space, or they would admit writes into it.
    let should_release = exists && disk.free_bytes < MIN_FREE_BYTES;
    worker.status.set_released_ballast_bytes(if exists && !should_release { 0 } else { BALLAST_BYTES });
    if should_release {
        std::fs::remove_file(path)?;
        tracing::warn!(free_bytes = disk.free_bytes, "the disk is almost full, so the ballast file was deleted");
    }
    Ok(())
}
