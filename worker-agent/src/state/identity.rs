//! The worker's persistent identity: a random UID and the cluster that the worker joined.
//!
//! The identity belongs to the data, so its file is stored next to the data directory. A
//! reinitialized data directory is a new worker, even under the old name.

use crate::config::secret::random_hex;
use crate::state::lock_file::try_lock_file;
use atoll_common::fs::write_atomically;
use atoll_proto::internal::agent::PostgresInfo;
use atoll_proto::{GroupId, WorkerId};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// The format of the identity file, and of all other files that the agent keeps next to it.
const FORMAT: u32 = 1;

/// The identity file. Every format has the field `format`.
#[derive(Serialize, Deserialize)]
struct IdentityFile<T> {
    #[serde(default)]
    format: u32,
    #[serde(flatten)]
    contents: T,
}

/// The contents of the identity file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerIdentity {
    /// A random ID that distinguishes workers with the same name.
    pub uid: String,
    /// `None` until the worker has registered.
    pub membership: Option<ClusterMembership>,
    /// The server info that was last sent to coordinators. The agent sends it again while the
    /// server cannot be queried, for example as a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_info: Option<PostgresInfo>,
    /// Identifies an external server's data. It is set once the catalog has accepted the data as
    /// this worker's.
    ///
    /// The value is PostgreSQL's system identifier. If the agent may not read that, it is the
    /// worker's UID, and the claim (a row with that UID) in `atoll.worker` identifies the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub system_identifier: Option<String>,
    /// True once the agent has started to apply a desired state. From then on, a database without
    /// an applied version must be a different database.
    #[serde(default)]
    pub provisioned: bool,
    /// The internal URLs of the cluster's coordinators, as of the last registration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub coordinators: Vec<String>,
}

/// The IDs that the cluster assigned to a worker at registration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMembership {
    pub cluster_id: String,
    pub worker: WorkerId,
    pub group: GroupId,
}

/// An error from locking, loading or saving the identity file.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("failed to read or write the identity file {}", path.display())]
    File { path: PathBuf, source: io::Error },
    /// Another agent holds the file's lock.
    #[error("another running agent uses the identity file {}: give each agent its own `identity_file`", path.display())]
    InUse { path: PathBuf },
    #[error(
        "{} was written by a newer version of Atoll (format {format}; this version supports up to {FORMAT}): \
         install that version again",
        path.display()
    )]
    TooNew { path: PathBuf, format: u32 },
    /// The file does not contain a valid identity.
    #[error("the identity file {} is corrupt: restore it, or remove it to join as a new worker", path.display())]
    Corrupt { path: PathBuf, source: serde_json::Error },
}

impl WorkerIdentity {
    /// Locks the identity file until the returned handle is dropped.
    ///
    /// Without the lock, a second agent could impersonate this worker, or replace the identity for
    /// its new data directory. Returns `None` if the directory is read-only, which is sufficient
    /// for a registered agent.
    ///
    /// # Errors
    ///
    /// Returns [`IdentityError::InUse`] if another agent holds the lock.
    pub fn lock(path: &Path) -> Result<Option<File>, IdentityError> {
        let mut lock_path = path.as_os_str().to_owned();
        lock_path.push(".lock");

        match try_lock_file(Path::new(&lock_path)) {
            Ok(Some(file)) => Ok(Some(file)),
            Ok(None) => Err(IdentityError::InUse { path: path.to_owned() }),
            Err(error)
                if matches!(error.kind(), io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied) =>
            {
                Ok(None)
            }
            Err(source) => Err(IdentityError::File { path: lock_path.into(), source }),
        }
    }

    /// Fails with [`IdentityError::TooNew`] if a newer version wrote the file. Ignores other problems,
    /// which [`Self::load_or_create`] reports.
    pub fn check_format(path: &Path) -> Result<(), IdentityError> {
        let bytes = std::fs::read(path).unwrap_or_default();
        let format = serde_json::from_slice::<IdentityFile<IgnoredAny>>(&bytes).map_or(FORMAT, |file| file.format);
        if format > FORMAT {
            return Err(IdentityError::TooNew { path: path.to_owned(), format });
        }

        Ok(())
    }

    /// Loads the identity, or generates and saves a new one if the file does not exist.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, or if the file is corrupt. A corrupt file is never replaced.
    pub fn load_or_create(path: &Path) -> Result<Self, IdentityError> {
        match std::fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|source| IdentityError::Corrupt { path: path.to_owned(), source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let identity = Self {
                    uid: random_hex::<16>(),
                    membership: None,
                    server_info: None,
                    system_identifier: None,
                    provisioned: false,
                    coordinators: Vec::new(),
                };
                identity.save(path)?;
                Ok(identity)
            }
            Err(source) => Err(IdentityError::File { path: path.to_owned(), source }),
        }
    }

    /// Writes the identity file atomically.
    pub fn save(&self, path: &Path) -> Result<(), IdentityError> {
        let file = IdentityFile { format: FORMAT, contents: self };
        let json = serde_json::to_vec_pretty(&file).expect("strings and numbers always serialize");
        write_atomically(path, &json, 0o600).map_err(|source| IdentityError::File { path: path.to_owned(), source })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn identity_is_created_once_and_persisted() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("w1.identity");
        let mut identity = WorkerIdentity::load_or_create(&path).unwrap();
        assert_eq!(WorkerIdentity::load_or_create(&path).unwrap(), identity);
        identity.membership =
            Some(ClusterMembership { cluster_id: "c".to_owned(), worker: WorkerId(3), group: GroupId(4) });
        identity.system_identifier = Some("7".to_owned());
        identity.save(&path).unwrap();
        assert_eq!(WorkerIdentity::load_or_create(&path).unwrap(), identity);
    }

    #[test]
    fn file_with_only_uid_loads_with_defaults() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("w1.identity");
        std::fs::write(&path, r#"{"uid":"7f"}"#).unwrap();
        let identity = WorkerIdentity {
            uid: "7f".to_owned(),
            membership: None,
            server_info: None,
            system_identifier: None,
            provisioned: false,
            coordinators: Vec::new(),
        };
        assert_eq!(WorkerIdentity::load_or_create(&path).unwrap(), identity);
    }

    #[test]
    fn corrupt_file_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("w1.identity");
        std::fs::write(&path, "{").unwrap();
        assert!(matches!(WorkerIdentity::load_or_create(&path), Err(IdentityError::Corrupt { .. })));
    }
}
