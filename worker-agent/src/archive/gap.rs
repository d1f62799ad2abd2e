//! Remembers a possible gap in the archive until a later base backup makes the gap harmless.
//!
//! A marker file survives restarts of the agent. While it exists, the status has no
//! `archived_until_unix_ms`, and restore points are rejected.

use super::state::BackupKind;
use super::{ArchiveError, Archiver};
use crate::server::data_files::{file_error, remove_file};
use atoll_common::fs::write_atomically;

/// Records that WAL up to now may be missing from the archive.
pub(super) fn mark(archiver: &Archiver) -> Result<(), ArchiveError> {
    archiver.state.send_modify(|state| state.gap_marks += 1);

    let path = archiver.layout.archive_gap_file();
    if !path.exists() {
        write_atomically(&path, b"", 0o600).map_err(file_error(&path))?;
    }
    Ok(())
}

/// Requires a base backup that begins from now on, if a gap is marked. Call this when PostgreSQL
/// starts to use the agent's `archive_command`.
pub(super) fn require_backup(archiver: &Archiver) {
    let is_marked = archiver.state.borrow().gap_marks > 0 || archiver.layout.archive_gap_file().exists();
    if !is_marked {
        return;
    }

    archiver.state.send_modify(|state| {
        state.gap_marks += 1;
        state.require_backup(BackupKind::Incremental);
    });
    archiver.repository_work_requested.notify_one();
}

/// Removes the marker after a successful base backup, unless a gap was marked since its start.
pub(super) fn close(archiver: &Archiver, marks_at_start: u64) -> Result<(), ArchiveError> {
    if archiver.state.send_if_modified(|state| state.close_gap(marks_at_start)) {
        archiver.heartbeat_requested.notify_one();
        remove_file(&archiver.layout.archive_gap_file())?;
    }
    Ok(())
}
