//! The directory of a development cluster (`--data-dir`): its file layout, lock and secrets.

use super::topology::{Topology, worker_name};
use crate::output::error::CommandError;
use atoll_common::fs::write_atomically;
use atoll_proto::types::limits;
use rand::Rng;
use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// Random bytes in a generated secret, which is stored as hexadecimal.
const SECRET_BYTES: usize = 32;

/// A cluster's directory, exclusively locked by this process.
#[derive(Debug)]
pub(super) struct ClusterDirectory {
    root: PathBuf,
    /// Holds the lock while the file is open. The OS releases the lock if this process dies.
    _lock: File,
}

impl ClusterDirectory {
    /// Returns the default for `--data-dir`.
    ///
    /// Root gets a system directory, because PostgreSQL then runs as an unprivileged user that must
    /// be able to access it.
    pub(super) fn default_path() -> Result<PathBuf, CommandError> {
        if rustix::process::geteuid().is_root() {
            return Ok(PathBuf::from("/var/lib/atoll-dev"));
        }

        let env_path = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        match (env_path("XDG_DATA_HOME"), env_path("HOME")) {
            (Some(data), _) => Ok(data.join("atoll-dev")),
            (None, Some(home)) => Ok(home.join(".local/share/atoll-dev")),
            (None, None) => {
                Err(CommandError::Usage("neither XDG_DATA_HOME nor HOME is set; specify --data-dir".to_owned()))
            }
        }
    }

    /// Creates the directory if necessary and locks it.
    ///
    /// # Errors
    /// Fails if another `atoll dev` holds the lock, or if the directory belongs to another user or
    /// is world-writable. As root, also fails if PostgreSQL's user could not access it.
    pub(super) fn open(path: &Path) -> Result<Self, CommandError> {
        let path = std::path::absolute(path).map_err(file_error("access", path))?;
        if rustix::process::geteuid().is_root() {
            check_traversable(&path)?;
        }

        create_directory(&path, 0o755)?;
        let root = path.canonicalize().map_err(file_error("access", &path))?;
        check_ownership(&root, rustix::process::geteuid().as_raw())?;

        let lock = lock_directory(&root)?;
        let directory = Self { root, _lock: lock };
        for (name, mode) in [("config", 0o755), ("logs", 0o755), ("secrets", 0o700)] {
            create_directory(&directory.root.join(name), mode)?;
        }

        Ok(directory)
    }

    /// Returns the canonical path of the directory.
    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn config_dir(&self) -> PathBuf {
        self.root.join("config")
    }

    /// Returns the configuration file of the process called `name`.
    pub(super) fn config_file(&self, name: &str) -> PathBuf {
        self.config_dir().join(format!("{name}.toml"))
    }

    pub(super) fn logs_dir(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// Returns the log file of the process called `name`.
    pub(super) fn log_file(&self, name: &str) -> PathBuf {
        self.logs_dir().join(format!("{name}.log"))
    }

    /// Returns the PostgreSQL data directory of a worker. Workers are numbered from 1.
    pub(super) fn postgres_data_dir(&self, worker: u16) -> PathBuf {
        self.root.join(worker_name(worker)).join("postgres")
    }

    /// Returns the PostgreSQL major version of the existing data directories, or `None` if no
    /// worker has been initialized yet.
    pub(super) fn postgres_major_version(&self, topology: &Topology) -> Result<Option<String>, CommandError> {
        for worker in topology.workers() {
            let path = self.postgres_data_dir(worker).join("PG_VERSION");
            match std::fs::read_to_string(&path) {
                Ok(text) => return Ok(Some(text.trim().to_owned())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(file_error("read", &path)(error)),
            }
        }

        Ok(None)
    }

    /// Returns the file with the secret that authenticates coordinators and agents to each other.
    pub(super) fn cluster_secret_file(&self) -> PathBuf {
        self.root.join("secrets/cluster.secret")
    }

    /// Returns the file with the password of the coordinators' PostgreSQL role.
    pub(super) fn postgres_password_file(&self) -> PathBuf {
        self.root.join("secrets/postgres.password")
    }

    pub(super) fn cluster_file(&self) -> PathBuf {
        self.root.join("cluster.json")
    }

    /// Returns the marker file that `--sample` creates after loading the sample.
    pub(super) fn sample_marker_file(&self) -> PathBuf {
        self.root.join("sample.loaded")
    }

    /// Checks that the data directory paths are short enough for groups with standbys.
    ///
    /// Members of such groups create Unix sockets next to their data directories, and the length of
    /// a socket path is limited.
    pub(super) fn check_socket_path_length(&self, topology: &Topology) -> Result<(), CommandError> {
        let byte_length = |path: &Path| path.as_os_str().len();
        let longest_bytes = byte_length(&self.postgres_data_dir(topology.workers));
        if topology.replicas == 1 || longest_bytes <= limits::MAX_DATA_DIR_PATH_BYTES {
            return Ok(());
        }

        let excess_bytes = longest_bytes - limits::MAX_DATA_DIR_PATH_BYTES;
        Err(CommandError::Usage(format!(
            "the path {} is {} bytes long, but the limit is {} with standbys because of their Unix sockets; \
             use a shorter --data-dir",
            self.root.display(),
            byte_length(&self.root),
            byte_length(&self.root) - excess_bytes
        )))
    }

    /// Returns the saved topology, or `None` if this is the first start.
    pub(super) fn load_topology(&self) -> Result<Option<Topology>, CommandError> {
        let path = self.topology_file();
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(file_error("read", &path)(error)),
        };

        let parse_error = |error| CommandError::Failed(format!("failed to load {}: {error}", path.display()));
        Topology::parse(&text).map(Some).map_err(parse_error)
    }

    pub(super) fn save_topology(&self, topology: &Topology) -> Result<(), CommandError> {
        let text = serde_json::to_string_pretty(topology).expect("the topology is serializable");
        write_file(&self.topology_file(), &text, 0o644)
    }

    /// Returns the secret stored at `path`. Generates and stores a random one if the file is
    /// missing.
    pub(super) fn read_or_create_secret(&self, path: &Path) -> Result<String, CommandError> {
        match std::fs::read_to_string(path) {
            Ok(text) => return Ok(text.trim().to_owned()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(file_error("read", path)(error)),
        }

        let mut random = [0_u8; SECRET_BYTES];
        rand::rng().fill_bytes(&mut random);
        let secret: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
        write_file(path, &secret, 0o600)?;
        Ok(secret)
    }

    /// Checks the `--archive` directory and creates its parents. Returns its absolute path.
    ///
    /// When run as root, the agents create a missing repository for PostgreSQL's user. An empty one that
    /// belongs to root is therefore removed.
    pub(super) fn prepare_archive(&self, path: &Path) -> Result<PathBuf, CommandError> {
        let path = std::path::absolute(path).map_err(file_error("access", path))?;
        let parent = path.parent().unwrap_or(&path);
        create_directory(parent, 0o755)?;
        let resolved = path.canonicalize().or_else(|_| parent.canonicalize()).map_err(file_error("access", parent))?;

        if resolved.starts_with(&self.root) {
            return Err(CommandError::Usage(
                "--archive must be outside --data-dir, which it has to outlive".to_owned(),
            ));
        }

        if rustix::process::geteuid().is_root() {
            check_traversable(parent)?;
            if std::fs::metadata(&path).is_ok_and(|metadata| metadata.uid() == 0) {
                // This fails if the directory has contents.
                let _ = std::fs::remove_dir(&path);
            }
        }

        Ok(path)
    }

    pub(super) fn create_subdirectory(&self, name: &str) -> Result<(), CommandError> {
        create_directory(&self.root.join(name), 0o755)
    }

    fn topology_file(&self) -> PathBuf {
        self.root.join("topology.json")
    }
}

/// Atomically replaces the file with `text` and a trailing newline.
pub(super) fn write_file(path: &Path, text: &str, mode: u32) -> Result<(), CommandError> {
    write_atomically(path, format!("{text}\n").as_bytes(), mode).map_err(file_error("write", path))
}

/// Locks `dev.lock` in `root`, and writes this process's ID to it.
fn lock_directory(root: &Path) -> Result<File, CommandError> {
    let lock_path = root.join("dev.lock");
    let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&lock_path);
    let mut lock = opened.map_err(file_error("open", &lock_path))?;

    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            // The PID is only used in the error message, so a failed read can be ignored.
            let _ = lock.read_to_string(&mut pid);
            return Err(CommandError::Failed(format!(
                "another `atoll dev` (pid {}) is running in {}; stop it first, or use a different --data-dir and --port",
                pid.trim(),
                root.display()
            )));
        }
        Err(TryLockError::Error(source)) => return Err(file_error("lock", &lock_path)(source)),
    }

    let pid_line = format!("{}\n", std::process::id());
    lock.set_len(0).map_err(file_error("write", &lock_path))?;
    lock.write_all(pid_line.as_bytes()).map_err(file_error("write", &lock_path))?;
    Ok(lock)
}

/// Creates a directory with exactly `mode`, regardless of the umask. Missing parents get mode 0755.
/// An existing directory is left unchanged.
fn create_directory(path: &Path, mode: u32) -> Result<(), CommandError> {
    if path.is_dir() {
        return Ok(());
    }

    if let Some(parent) = path.parent() {
        create_directory(parent, 0o755)?;
    }
    DirBuilder::new().mode(mode).create(path).map_err(file_error("create", path))?;
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).map_err(file_error("create", path))
}

/// Checks that the directory belongs to `uid` and is not world-writable.
///
/// Its contents determine which binaries are executed, and in a shared location such as `/tmp`
/// another user could have created it first.
fn check_ownership(directory: &Path, uid: u32) -> Result<(), CommandError> {
    let metadata = std::fs::metadata(directory).map_err(file_error("access", directory))?;
    let problem = if metadata.uid() != uid {
        format!("belongs to another user (uid {})", metadata.uid())
    } else if metadata.mode() & 0o002 != 0 {
        "is world-writable".to_owned()
    } else {
        return Ok(());
    };

    Err(CommandError::Failed(format!(
        "{} {problem}, which is unsafe because its contents determine which binaries are executed; set \
         --data-dir to a directory that you own or that does not exist yet",
        directory.display()
    )))
}

/// Checks that other users may traverse `path` and all its ancestors. When `atoll dev` runs as
/// root, PostgreSQL runs as an unprivileged user.
fn check_traversable(path: &Path) -> Result<(), CommandError> {
    for directory in path.ancestors() {
        let Ok(metadata) = std::fs::metadata(directory) else {
            // A missing directory is created later with mode 0755.
            continue;
        };
        if metadata.mode() & 0o001 == 0 {
            return Err(CommandError::Failed(format!(
                "when started by root, PostgreSQL runs as an unprivileged user that cannot access {}, \
                 because {} is not accessible to other users. Use another directory, such as --data-dir \
                 /var/lib/atoll-dev, or run: chmod o+x {}",
                path.display(),
                directory.display(),
                directory.display()
            )));
        }
    }

    Ok(())
}

/// Returns a `map_err` closure that adds the operation and the path to an I/O error.
pub(super) fn file_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> CommandError + use<> {
    let path = path.to_owned();
    move |source| CommandError::File { operation, path, source }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::dev::topology::TopologyFlags;

    #[test]
    fn lock_is_exclusive_and_secrets_persist() {
        let parent = tempfile::tempdir().unwrap();
        // `open` requires traversable ancestors when the test runs as root.
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let path = parent.path().join("a/b");
        let directory = ClusterDirectory::open(&path).unwrap();
        let secret = directory.read_or_create_secret(&directory.cluster_secret_file()).unwrap();
        assert_eq!(secret.len(), 2 * SECRET_BYTES);
        assert_ne!(secret, directory.read_or_create_secret(&directory.postgres_password_file()).unwrap());
        let mode = |path: &Path| std::fs::metadata(path).unwrap().mode() & 0o777;
        assert_eq!(mode(&directory.cluster_secret_file()), 0o600);
        assert_eq!(mode(&path.join("secrets")), 0o700);
        assert_eq!(mode(&path), 0o755);

        let error = ClusterDirectory::open(&path).unwrap_err();
        assert!(error.to_string().contains(&format!("pid {}", std::process::id())), "{error}");
        drop(directory);
        let reopened = ClusterDirectory::open(&path).unwrap();
        assert_eq!(reopened.read_or_create_secret(&reopened.cluster_secret_file()).unwrap(), secret);
    }

    #[test]
    fn major_version_is_read_from_any_worker() {
        let parent = tempfile::tempdir().unwrap();
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let directory = ClusterDirectory::open(parent.path()).unwrap();
        let topology = Topology::new(&TopologyFlags::default(), "/pg".into());
        assert_eq!(directory.postgres_major_version(&topology).unwrap(), None);
        std::fs::create_dir_all(directory.postgres_data_dir(2)).unwrap();
        std::fs::write(directory.postgres_data_dir(2).join("PG_VERSION"), "18\n").unwrap();
        assert_eq!(directory.postgres_major_version(&topology).unwrap().as_deref(), Some("18"));
    }

    #[test]
    fn overlong_path_is_rejected_only_with_standbys() {
        let parent = tempfile::tempdir().unwrap();
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o755)).unwrap();
        let topology = |replicas| {
            Topology::new(
                &TopologyFlags { workers: Some(3), replicas: Some(replicas), ..TopologyFlags::default() },
                "/pg".into(),
            )
        };
        // With `/w3/postgres` appended, the path is exactly at the limit.
        let longest_bytes = limits::MAX_DATA_DIR_PATH_BYTES - "/w3/postgres".len();
        let parent_bytes = parent.path().canonicalize().unwrap().as_os_str().len();
        let name = "x".repeat(longest_bytes - parent_bytes - 1);
        assert!(
            ClusterDirectory::open(&parent.path().join(&name)).unwrap().check_socket_path_length(&topology(3)).is_ok()
        );
        let longer = ClusterDirectory::open(&parent.path().join(name + "x")).unwrap();
        let error = longer.check_socket_path_length(&topology(3)).unwrap_err().to_string();
        assert!(error.contains("67 bytes long, but the limit is 66"), "{error}");
        assert!(longer.check_socket_path_length(&topology(1)).is_ok());
    }

    #[test]
    fn untraversable_ancestor_is_named_in_the_error() {
        let parent = tempfile::tempdir().unwrap();
        std::fs::set_permissions(parent.path(), PermissionsExt::from_mode(0o700)).unwrap();
        let error = check_traversable(&parent.path().join("x/y")).unwrap_err().to_string();
        assert!(error.contains(&format!("chmod o+x {}", parent.path().display())), "{error}");
    }

    #[test]
    fn foreign_or_world_writable_directory_is_rejected_unmodified() {
        let directory = tempfile::tempdir().unwrap();
        let other_uid = rustix::process::geteuid().as_raw() + 1;
        let error = check_ownership(directory.path(), other_uid).unwrap_err().to_string();
        assert!(error.contains("belongs to another user"), "{error}");
        std::fs::set_permissions(directory.path(), PermissionsExt::from_mode(0o777)).unwrap();
        let error = ClusterDirectory::open(directory.path()).unwrap_err().to_string();
        assert!(error.contains("world-writable"), "{error}");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn write_file_replaces_content_and_leaves_no_temporary_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("f");
        write_file(&path, "one", 0o600).unwrap();
        write_file(&path, "two", 0o600).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "two\n");
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    }
}
