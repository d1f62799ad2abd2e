//! Moves files out of the data directory while `pg_rewind` runs, so that it has less to do.
//!
//! After a crash, the data is marked for a base backup, which removes the stash. See
//! `docs/explanation/adr/0036-rewind-only-the-needed-wal.md`.

use crate::config::secret::random_hex;
use crate::postgres::wal_segment::{SEGMENT_BYTES, WalSegment};
use crate::server::account::ServerAccount;
use crate::server::data_files::{self, InitError, file_error};
use crate::server::layout::ServerLayout;
use atoll_proto::{Lsn, error_chain};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// A directory next to the data directory of a stopped server. Dropping it deletes its files in the
/// background.
#[derive(Debug)]
pub(super) struct RewindStash<'a> {
    directory: PathBuf,
    data_dir: PathBuf,
    account: Option<&'a ServerAccount>,
    segment_names: Vec<String>,
}

/// The end of the history that two servers share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Divergence {
    /// The last checkpoint record before the fork.
    pub(super) checkpoint: Lsn,
    pub(super) fork: Lsn,
}

impl<'a> RewindStash<'a> {
    /// Creates an empty stash, and removes what an earlier repair has left in the staging directory.
    pub(super) fn create(layout: &ServerLayout, account: Option<&'a ServerAccount>) -> Result<Self, InitError> {
        let staging_dir = layout.staging_dir();
        data_files::remove_tree(&staging_dir)?;
        data_files::create_dir_with_mode(&staging_dir, 0o755)?;

        // The name is unique, because the deletion of an earlier stash may not have started yet.
        let directory = staging_dir.join(random_hex::<8>());
        data_files::create_dir_with_mode(&directory, 0o700)?;

        Ok(Self { directory, data_dir: layout.data_dir().to_owned(), account, segment_names: Vec::new() })
    }

    /// Takes the WAL segments before the fork's, and returns the number of the first segment that remains. It
    /// stops early if `pg_wal` is on another file system, or if the disk is full.
    ///
    /// `pg_rewind` reads the WAL from the checkpoint on, and then truncates it. Those segments are therefore
    /// replaced by copies, which rarely reach the disk.
    pub(super) async fn take_shared_wal(&mut self, divergence: Divergence) -> Result<u64, InitError> {
        let checkpoint_segment = divergence.checkpoint.0 / SEGMENT_BYTES;
        let fork_segment = divergence.fork.0 / SEGMENT_BYTES;

        let wal_dir = self.data_dir.join("pg_wal");
        let mut segments: Vec<_> = list_names(&wal_dir)?.iter().filter_map(|name| WalSegment::parse(name)).collect();
        segments.retain(|segment| segment.number < fork_segment);
        segments.sort_by_key(|segment| segment.number);

        for segment in segments {
            let name = segment.to_string();
            let path = wal_dir.join(&name);
            if !self.take(&path, &name)? {
                return Ok(segment.number);
            }

            let stashed = self.directory.join(&name);
            if segment.number >= checkpoint_segment && self.copy(&stashed, &path).await.is_err() {
                std::fs::rename(&stashed, &path).map_err(file_error(&path))?;
                return Ok(segment.number);
            }
            self.segment_names.push(name);
        }

        Ok(fork_segment)
    }

    /// Takes the free space maps and visibility maps, all of which `pg_rewind` replaces. It would truncate
    /// each one first, which takes milliseconds on some disks, and a worker has several for each shard.
    pub(super) fn take_relation_maps(&self) -> Result<(), InitError> {
        let base_dir = self.data_dir.join("base");
        for database in list_names(&base_dir)?.iter().filter(|name| name.parse::<u32>().is_ok()) {
            let database_dir = base_dir.join(database);
            for name in list_names(&database_dir)? {
                if name.ends_with("_fsm") || name.ends_with("_vm") {
                    self.take(&database_dir.join(&name), &format!("{database}_{name}"))?;
                }
            }
        }

        Ok(())
    }

    /// Moves the WAL segments back to `pg_wal`.
    ///
    /// `pg_rewind` replaces the archive status files with the source's. A segment that has lost its
    /// status becomes `done`, like every segment that a standby has streamed.
    pub(super) fn restore_wal(&mut self) -> Result<(), InitError> {
        let wal_dir = self.data_dir.join("pg_wal");
        for name in self.segment_names.drain(..) {
            let path = wal_dir.join(&name);
            std::fs::rename(self.directory.join(&name), &path).map_err(file_error(&path))?;

            let done = wal_dir.join(format!("archive_status/{name}.done"));
            if !done.exists() && !done.with_extension("ready").exists() {
                File::create_new(&done).map_err(file_error(&done))?;
                data_files::set_owner(self.account, &done)?;
            }
        }

        Ok(())
    }

    /// Copies a stashed file to `path`. No symbolic link is followed, because the agent may run as root.
    async fn copy(&self, stashed: &Path, path: &Path) -> io::Result<()> {
        if stashed.is_symlink() {
            return Err(io::ErrorKind::InvalidInput.into());
        }

        let copy = stashed.with_extension("copy");
        if let Err(error) = tokio::fs::copy(stashed, &copy).await {
            std::fs::remove_file(&copy)?;
            return Err(error);
        }

        if let Some(account) = self.account {
            account.chown(&copy)?;
        }
        std::fs::rename(copy, path)
    }

    /// Moves a file into the stash. Returns false, and leaves the file, if it is on another file system.
    fn take(&self, path: &Path, name: &str) -> Result<bool, InitError> {
        match std::fs::rename(path, self.directory.join(name)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => Ok(false),
            Err(error) => Err(file_error(path)(error)),
        }
    }
}

impl Drop for RewindStash<'_> {
    fn drop(&mut self) {
        let directory = self.directory.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = data_files::remove_tree(&directory) {
                tracing::warn!(error = error_chain(&error), "failed to delete the files that a rewind has replaced");
            }
        });
    }
}

fn list_names(directory: &Path) -> Result<Vec<String>, InitError> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory).map_err(file_error(directory))? {
        let name = entry.map_err(file_error(directory))?.file_name();
        names.extend(name.into_string().ok());
    }

    Ok(names)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn old_wal_is_restored_with_an_archive_status_and_maps_are_not() {
        let root = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(&root.path().join("w1"));
        let exists = |name: &str| layout.data_dir().join(name).exists();
        let is_intact = |name: &str| std::fs::read_to_string(layout.data_dir().join(name)).unwrap() == name;

        let old_wal = ["pg_wal/0000000100000000000000FE", "pg_wal/0000000200000000000000FF"];
        let maps = ["base/5/100_fsm", "base/5/100_vm"];
        let others = [
            "pg_wal/000000020000000100000000",
            "pg_wal/00000002.history",
            "pg_wal/archive_status/0000000200000000000000FF.ready",
            "base/5/100",
            "base/5/100_init",
            "base/notes.txt",
        ];
        for name in [&old_wal[..], &maps, &others].concat() {
            let path = layout.data_dir().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, name).unwrap();
        }

        let divergence = Divergence { checkpoint: Lsn(0xFF00_0028), fork: Lsn(1 << 32) };
        let mut stash = RewindStash::create(&layout, None).unwrap();
        assert_eq!(stash.take_shared_wal(divergence).await.unwrap(), 256);
        stash.take_relation_maps().unwrap();
        assert!(!exists(old_wal[0]));
        assert!(is_intact(old_wal[1]));
        assert!(others.into_iter().all(is_intact));

        std::fs::write(layout.data_dir().join(old_wal[1]), "").unwrap();
        stash.restore_wal().unwrap();
        assert!(old_wal.into_iter().all(is_intact));
        assert!(!maps.into_iter().any(exists));
        assert!(exists("pg_wal/archive_status/0000000100000000000000FE.done"));
        assert!(!exists("pg_wal/archive_status/0000000200000000000000FF.done"));
    }
}
