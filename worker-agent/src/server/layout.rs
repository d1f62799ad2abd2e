//! The paths of a managed server's files.
//!
//! Most of the agent's own files are siblings of the data directory (`w1.secret` for `w1`). The
//! data directory belongs to PostgreSQL's user, and a base backup must not copy the agent's
//! secrets.

use atoll_proto::types::limits;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

/// The file name of [`ServerLayout::unused_marker`].
pub const UNUSED_MARKER_NAME: &str = "atoll.unused";

/// Derives all of a managed server's paths from its data directory.
#[derive(Debug, Clone)]
pub struct ServerLayout {
    data_dir: PathBuf,
}

impl ServerLayout {
    /// Normalizes `data_dir`. With a trailing slash, the sibling files would end up inside the
    /// directory.
    pub fn new(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.components().collect() }
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// The superuser's password, which only the agent can read.
    pub fn owner_password_file(&self) -> PathBuf {
        self.sibling(".secret")
    }

    pub fn identity_file(&self) -> PathBuf {
        self.sibling(".identity")
    }

    /// The server's output before its logging collector starts.
    pub fn start_log(&self) -> PathBuf {
        self.sibling(".log")
    }

    /// The logging collector's directory.
    pub fn log_dir(&self) -> PathBuf {
        self.sibling(".logs")
    }

    /// The directory in which `initdb` or a base backup builds a new data directory.
    pub fn staging_dir(&self) -> PathBuf {
        self.sibling(".init")
    }

    /// The directory in which a point-in-time restore builds a new data directory.
    pub fn restore_dir(&self) -> PathBuf {
        self.sibling(".restore")
    }

    /// A temporary copy of the superuser's password for `initdb --pwfile`.
    pub fn initdb_password_file(&self) -> PathBuf {
        self.sibling(".pwfile")
    }

    /// The libpq password file that a standby uses to connect to its primary.
    pub fn passfile(&self) -> PathBuf {
        self.sibling(".passfile")
    }

    /// Disk space that the agent releases when the disk is almost full.
    pub fn ballast_file(&self) -> PathBuf {
        self.sibling(".ballast")
    }

    /// Locked by the agent that manages the data directory.
    pub fn lock_file(&self) -> PathBuf {
        self.sibling(".lock")
    }

    /// The settings that the agent rewrites at each start.
    pub fn settings_file(&self) -> PathBuf {
        self.data_dir.join("atoll.conf")
    }

    /// The settings that are derived from the group's replication state.
    pub fn replica_settings_file(&self) -> PathBuf {
        self.data_dir.join("atoll.replica.conf")
    }

    /// PostgreSQL starts as a standby if this file exists.
    pub fn standby_signal(&self) -> PathBuf {
        self.data_dir.join("standby.signal")
    }

    /// The agent's persisted state of its replication group.
    pub fn group_file(&self) -> PathBuf {
        self.sibling(".group")
    }

    /// The restore nonce, a changing value inside the data directory. Comparing it with
    /// [`Self::group_file`] reveals whether the data was restored from a backup.
    pub fn restore_nonce_file(&self) -> PathBuf {
        self.data_dir.join("atoll.restore_nonce")
    }

    /// Exists from `initdb` until the server may receive writes. Until then, a base backup of any primary
    /// may replace the data directory.
    pub fn unused_marker(&self) -> PathBuf {
        self.data_dir.join(UNUSED_MARKER_NAME)
    }

    /// The private directory of the server's Unix socket. `None` if the socket's path would exceed
    /// the operating system's limit.
    pub fn socket_dir(&self) -> Option<PathBuf> {
        let fits = self.data_dir.as_os_str().len() <= limits::MAX_DATA_DIR_PATH_BYTES;
        fits.then(|| self.sibling(".sock"))
    }

    /// The directory with the server's copies of its certificate, its key and the CA certificates.
    pub fn tls_dir(&self) -> PathBuf {
        self.sibling(".tls")
    }

    /// The private directory with pgBackRest's configuration and locks.
    pub fn pgbackrest_dir(&self) -> PathBuf {
        self.sibling(".pgbackrest")
    }

    /// Sets `archive_command`. The file exists only on a server that may archive its WAL.
    pub fn archive_settings_file(&self) -> PathBuf {
        self.pgbackrest_dir().join("archive.conf")
    }

    /// Exists from a possible gap in the archive until a later base backup has succeeded.
    pub fn archive_gap_file(&self) -> PathBuf {
        self.pgbackrest_dir().join("archive.gap")
    }

    /// The output of the last `archive_command` that failed.
    pub fn archive_error_file(&self) -> PathBuf {
        self.pgbackrest_dir().join("archive.error")
    }

    pub fn pid_file(&self) -> PathBuf {
        self.data_dir.join("postmaster.pid")
    }

    /// Returns the PostgreSQL major version of the data directory, or `None` if it is not
    /// initialized.
    ///
    /// # Errors
    ///
    /// Fails if `PG_VERSION` is unreadable or invalid, so that existing data is never mistaken for
    /// a missing cluster.
    pub fn data_major(&self) -> io::Result<Option<u32>> {
        match std::fs::read_to_string(self.version_file()) {
            Ok(text) => text.trim().parse().map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// `PG_VERSION`, which `initdb` writes.
    pub fn version_file(&self) -> PathBuf {
        self.data_dir.join("PG_VERSION")
    }

    fn sibling(&self, suffix: &str) -> PathBuf {
        let mut name: OsString = self.data_dir.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn sibling_paths_ignore_redundant_separators() {
        for spelling in ["/x/w1", "/x/w1/", "/x//w1/."] {
            assert_eq!(
                ServerLayout::new(Path::new(spelling)).owner_password_file(),
                Path::new("/x/w1.secret"),
                "{spelling}"
            );
        }
    }

    #[test]
    fn socket_directory_is_omitted_if_path_is_too_long() {
        let longest = format!("/{}", "x".repeat(limits::MAX_DATA_DIR_PATH_BYTES - 1));
        let socket_dir = ServerLayout::new(Path::new(&longest)).socket_dir().unwrap();
        // The smallest `sun_path` is 104 bytes, including the terminating NUL.
        assert_eq!(socket_dir.join(".s.PGSQL.65535.lock").as_os_str().len(), 103);
        assert_eq!(ServerLayout::new(Path::new(&format!("{longest}x"))).socket_dir(), None);
    }

    #[test]
    fn unreadable_version_file_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let layout = ServerLayout::new(directory.path());
        assert_eq!(layout.data_major().unwrap(), None);
        std::fs::write(layout.version_file(), "18\n").unwrap();
        assert_eq!(layout.data_major().unwrap(), Some(18));
        std::fs::write(layout.version_file(), "").unwrap();
        assert!(layout.data_major().is_err());
        // Root can read any file, so use a directory to force a read error.
        std::fs::remove_file(layout.version_file()).unwrap();
        std::fs::create_dir(layout.version_file()).unwrap();
        assert!(layout.data_major().is_err());
    }
}
