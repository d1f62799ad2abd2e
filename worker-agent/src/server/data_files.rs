//! Operations on a managed server's files and directories, and their error.

use super::account::{AccountError, ServerAccount};
use super::roles::OWNER_ROLE;
use crate::config::secret::SecretError;
use rustix::fs::{Mode, OFlags};
use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const MAX_REMOVE_ATTEMPTS: u32 = 50;

const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The data directory could not be created or used.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    #[error("failed to read, create or write {}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// PostgreSQL's operating system user cannot access the directory.
    #[error("the data directory is not usable")]
    Account {
        #[from]
        source: AccountError,
    },
    #[error("{} is not empty and is not a PostgreSQL data directory: choose an empty directory", path.display())]
    NotEmpty { path: PathBuf },
    /// The path is a symbolic link whose target holds no cluster, possibly because a volume is not
    /// mounted.
    #[error("{} is a symbolic link to a location without PostgreSQL data: mount the volume that holds the data, \
         or remove the link", path.display())]
    SymlinkWithoutData { path: PathBuf },
    /// The staging directory cannot be renamed onto a mount point.
    #[error(
        "{} is a mount point and cannot be the data directory: mount the volume at the parent directory, or \
         use a subdirectory", path.display()
    )]
    MountPoint { path: PathBuf },
    #[error("another agent is already using {}", path.display())]
    Locked { path: PathBuf },
    #[error(
        "{} was initialized by PostgreSQL {data_version}, and PostgreSQL {binary_version} cannot read it",
        path.display()
    )]
    VersionMismatch { path: PathBuf, data_version: u32, binary_version: u32 },
    /// The superuser's password file is missing or invalid.
    #[error("failed to read the password of role `{OWNER_ROLE}`")]
    Secret {
        #[from]
        source: SecretError,
    },
    #[error("initdb failed: {details}")]
    Initdb {
        /// The exit status and standard error.
        details: String,
    },
}

/// Appends a line to a configuration file. Symbolic links are not followed, because the agent may
/// run as root and the directory belongs to PostgreSQL's user.
pub(super) fn append_line(path: &Path, line: &str) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::APPEND | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    writeln!(file, "\n{line}")?;
    file.sync_all()
}

/// Creates a directory with `mode`, regardless of the umask. Fails if it exists.
pub(crate) fn create_dir_with_mode(path: &Path, mode: u32) -> Result<(), InitError> {
    std::fs::create_dir(path).map_err(file_error(path))?;
    std::fs::set_permissions(path, Permissions::from_mode(mode)).map_err(file_error(path))
}

/// Makes `account` the owner of `path`. Does nothing if PostgreSQL runs as the agent's user.
pub(crate) fn set_owner(account: Option<&ServerAccount>, path: &Path) -> Result<(), InitError> {
    match account {
        Some(account) => account.chown(path).map_err(file_error(path)),
        None => Ok(()),
    }
}

/// Removes a directory recursively, if it exists. Retries for about 5 s while another process
/// creates files in it.
pub(crate) fn remove_tree(path: &Path) -> Result<(), InitError> {
    let mut attempts_left = MAX_REMOVE_ATTEMPTS;
    loop {
        attempts_left -= 1;
        match std::fs::remove_dir_all(path) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            // Another process is still creating files in the directory.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty && attempts_left > 0 => {
                std::thread::sleep(REMOVE_RETRY_DELAY);
            }
            Err(error) => return Err(file_error(path)(error)),
        }
    }
}

pub(crate) fn remove_file(path: &Path) -> Result<(), InitError> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error(path)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Makes a data directory durable with `syncfs`, like `--sync-method=syncfs` of PostgreSQL 17's tools.
///
/// By default, the tools call `fsync` for each file, even an unchanged one. That takes seconds for the
/// thousands of files of a worker, and a group's writes may be waiting for the repaired replica.
pub(crate) async fn sync_data_dir(data_dir: &Path) -> Result<(), InitError> {
    for directory in storage_directories(data_dir)? {
        let path = directory.clone();
        let joined = tokio::task::spawn_blocking(move || sync_file_system(&path)).await;

        let synced = joined.unwrap_or_else(|error| Err(io::Error::other(error)));
        synced.map_err(file_error(&directory))?;
    }

    Ok(())
}

/// Returns the data directory and its parts that can be on other file systems.
fn storage_directories(data_dir: &Path) -> Result<Vec<PathBuf>, InitError> {
    let mut directories = vec![data_dir.to_owned(), data_dir.join("pg_wal")];

    let tablespaces = data_dir.join("pg_tblspc");
    for entry in std::fs::read_dir(&tablespaces).map_err(file_error(&tablespaces))? {
        let path = entry.map_err(file_error(&tablespaces))?.path();
        if !path.is_file() {
            directories.push(path);
        }
    }

    Ok(directories)
}

fn sync_file_system(directory: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let descriptor = rustix::fs::open(directory, flags, Mode::empty())?;

    Ok(rustix::fs::syncfs(descriptor)?)
}

/// Returns a `map_err` closure that attaches `path` to an I/O error.
pub(crate) fn file_error(path: &Path) -> impl FnOnce(io::Error) -> InitError {
    let path = path.to_owned();
    move |source| InitError::File { path, source }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use std::os::unix::fs::symlink;

    #[tokio::test]
    async fn sync_fails_until_the_wal_and_every_tablespace_are_reachable() {
        let data_dir = tempfile::tempdir().unwrap();
        let volumes = tempfile::tempdir().unwrap();
        std::fs::create_dir(data_dir.path().join("pg_tblspc")).unwrap();
        std::fs::write(data_dir.path().join("pg_tblspc/notes.txt"), "").unwrap();

        for (link, volume) in [("pg_wal", "wal"), ("pg_tblspc/16384", "tables")] {
            let link = data_dir.path().join(link);
            let volume = volumes.path().join(volume);
            symlink(&volume, &link).unwrap();

            let error = sync_data_dir(data_dir.path()).await.unwrap_err();
            assert!(matches!(&error, InitError::File { path, .. } if *path == link), "{error:?}");

            std::fs::create_dir(&volume).unwrap();
            sync_data_dir(data_dir.path()).await.unwrap();
        }
    }
}
