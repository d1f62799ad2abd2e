//! Frees disk space for a base backup. The old data normally stays until the backup is complete,
//! but a disk that is more than half full cannot hold both.

use crate::config::machine::disk_space;
use crate::postgres::session::PgSession;
use crate::server::data_files;
use crate::server::data_files::InitError;
use crate::server::layout::ServerLayout;
use std::path::Path;

/// Returns the database's size in bytes, as an estimate of the backup's size. `None` if the query
/// fails.
pub(super) async fn database_size(session: &PgSession) -> Option<u64> {
    let statement = "select pg_database_size(current_database())";
    let bytes: i64 = session.query_one("report the database size", statement, &[]).await.ok()?.get(0);
    u64::try_from(bytes).ok()
}

/// Clears the data directory if a backup of `backup_bytes` would not fit into `directory`, where
/// the backup is staged.
///
/// The caller must have durably marked the data as unusable. It must also have obtained the size
/// from the source, which shows that a replacement is available.
pub(super) fn make_room(layout: &ServerLayout, directory: &Path, backup_bytes: u64) -> Result<(), InitError> {
    let Some(disk) = disk_space(directory) else { return Ok(()) };
    let free_bytes = disk.free_bytes;
    if fits(backup_bytes, free_bytes) || !layout.data_dir().exists() {
        return Ok(());
    }

    tracing::info!(
        backup_bytes,
        free_bytes,
        "deleting the obsolete data directory's content to make room for a base backup"
    );
    clear_data_dir(layout)
}

/// Requires 25 % headroom, because a backup includes the WAL written while it runs.
fn fits(backup_bytes: u64, free_bytes: u64) -> bool {
    free_bytes >= backup_bytes.saturating_add(backup_bytes / 4)
}

/// Deletes everything except `PG_VERSION`. A restarted agent needs that file to select the
/// binaries' major version, and to run PostgreSQL as the data directory's Unix owner.
fn clear_data_dir(layout: &ServerLayout) -> Result<(), InitError> {
    let directory = layout.data_dir();
    for entry in std::fs::read_dir(directory).map_err(data_files::file_error(directory))? {
        let entry = entry.map_err(data_files::file_error(directory))?;
        let path = entry.path();
        // `file_type` does not follow symlinks, so a link's target is left alone.
        if entry.file_type().map_err(data_files::file_error(&path))?.is_dir() {
            data_files::remove_tree(&path)?;
        } else if path != layout.version_file() {
            data_files::remove_file(&path)?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn backup_fits_only_with_25_percent_headroom() {
        assert!(fits(40, 50), "a disk that is less than half full");
        assert!(!fits(40, 49) && !fits(60, 40));
        assert!(!fits(u64::MAX, u64::MAX - 1));
    }

    #[test]
    fn cleared_data_directory_keeps_its_version_file() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&directory.path().join("w1"));
        std::fs::create_dir_all(layout.data_dir().join("base/1")).unwrap();
        for path in [layout.version_file(), layout.standby_signal(), layout.owner_password_file()] {
            std::fs::write(path, "18\n").unwrap();
        }
        std::os::unix::fs::symlink(directory.path(), layout.data_dir().join("pg_wal")).unwrap();
        clear_data_dir(&layout).unwrap();
        let remaining: Vec<_> =
            std::fs::read_dir(layout.data_dir()).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert_eq!(remaining, [layout.version_file()]);
        assert_eq!(layout.data_major().unwrap(), Some(18));
        assert!(
            layout.owner_password_file().exists(),
            "files outside the data directory survive, even behind a symlink"
        );
    }
}
