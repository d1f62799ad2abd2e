//! Who the worker is: a random uid, made once, and the cluster that it joined. Kept in a file beside the data, because it
//! belongs to the data: a data directory made anew is another worker, even under the old name.

use crate::files::{locked, write_whole};
use crate::secret::random_hex;
use atoll_proto::agent::PostgresFacts;
use atoll_proto::{GroupId, WorkerId};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

/// The worker's identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// Random, tells workers of one name apart.
    pub uid: String,
    /// What the cluster knows it by, once it registered.
    pub membership: Option<Membership>,
    /// What coordinators were last told of its server: they are told the same while it can't be asked, as a group's standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub facts: Option<PostgresFacts>,
    /// Of an external server: what its data are known by, once the catalog took them for this worker's. PostgreSQL's own identity of
    /// them, or the worker's uid where that may not be read: then the claim in the database counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<String>,
    /// Whether its database was ever made as a desired state says. From then on one that was not is another.
    #[serde(default)]
    pub shaped: bool,
}

/// A worker's place in its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The cluster.
    pub cluster_id: String,
    /// The worker's id there.
    pub worker: WorkerId,
    /// Its group's id.
    pub group: GroupId,
}

/// Why the identity could not be read or kept.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file cannot be read or written.
    #[error("the identity file {} cannot be read or written", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Another agent has it.
    #[error("an agent that runs has the identity in {}: give each its own `identity_file`", path.display())]
    Claimed {
        /// The file.
        path: PathBuf,
    },
    /// The file holds something else.
    #[error("the identity file {} is damaged; restore it, or remove it to join as a new worker", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        source: serde_json::Error,
    },
}

impl Identity {
    /// Claims the file for this agent, as long as the answer is held: another would pass for the same worker, or set it aside for its new data.
    /// None where its folder may only be read, which is enough for an agent that has registered.
    pub fn claim(path: &Path) -> Result<Option<File>, IdentityError> {
        let mut lock = path.as_os_str().to_owned();
        lock.push(".lock");
        match locked(Path::new(&lock)) {
            Ok(Some(held)) => Ok(Some(held)),
            Ok(None) => Err(IdentityError::Claimed { path: path.to_owned() }),
            Err(error)
                if matches!(error.kind(), io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied) =>
            {
                Ok(None)
            }
            Err(source) => Err(IdentityError::File { path: lock.into(), source }),
        }
    }

    /// Reads the file, or makes an identity and keeps it.
    pub fn load_or_make(path: &Path) -> Result<Self, IdentityError> {
        match std::fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|source| IdentityError::Damaged { path: path.to_owned(), source }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let identity =
                    Self { uid: random_hex::<16>(), membership: None, facts: None, server: None, shaped: false };
                identity.keep(path)?;
                Ok(identity)
            }
            Err(source) => Err(IdentityError::File { path: path.to_owned(), source }),
        }
    }

    /// Writes the file, whole or not at all.
    pub fn keep(&self, path: &Path) -> Result<(), IdentityError> {
        let text = serde_json::to_vec_pretty(self).expect("strings and numbers always serialise");
        write_whole(path, &text).map_err(|source| IdentityError::File { path: path.to_owned(), source })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn made_once_and_kept() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("w1.identity");
        let mut identity = Identity::load_or_make(&path).unwrap();
        assert_eq!(Identity::load_or_make(&path).unwrap(), identity);
        identity.membership = Some(Membership { cluster_id: "c".to_owned(), worker: WorkerId(3), group: GroupId(4) });
        identity.server = Some("7".to_owned());
        identity.keep(&path).unwrap();
        assert_eq!(Identity::load_or_make(&path).unwrap(), identity);
    }

    #[test]
    fn a_lost_file_is_made_again_from_the_uid() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("w1.identity");
        std::fs::write(&path, r#"{"uid":"7f"}"#).unwrap();
        let identity = Identity { uid: "7f".to_owned(), membership: None, facts: None, server: None, shaped: false };
        assert_eq!(Identity::load_or_make(&path).unwrap(), identity);
    }

    #[test]
    fn a_damaged_file_is_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("w1.identity");
        std::fs::write(&path, "{").unwrap();
        assert!(matches!(Identity::load_or_make(&path), Err(IdentityError::Damaged { .. })));
    }
}
