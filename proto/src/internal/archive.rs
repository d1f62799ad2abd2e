//! WAL archiving, base backups and restore points with pgBackRest. See
//! `docs/explanation/point-in-time-recovery.md`.

use crate::api::archive::{ArchiveStatus, RestorePointId};
use crate::{GroupId, GroupName, Lsn};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

/// Agent endpoint: `GET` reads the repository and returns an up-to-date [`ArchiveStatus`].
pub const ARCHIVE_STATUS_PATH: &str = "/agent/v1/archive";
/// Agent endpoint: `POST` takes an [`ArchiveCommand`] and returns an [`ArchiveResponse`]. Only a
/// group's active primary accepts it.
pub const ARCHIVE_COMMAND_PATH: &str = "/agent/v1/archive/commands";

/// An agent unblocks writes this long after [`ArchiveCommand::BlockWrites`] at the latest.
pub const WRITE_BLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that an agent delays its response to [`ArchiveCommand::WaitForArchive`].
pub const ARCHIVE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The pgBackRest stanza of one group. Its name is `<cluster ID>-<group ID>-<group name>`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stanza {
    pub cluster_id: String,
    pub group: GroupId,
    pub group_name: GroupName,
}

impl Stanza {
    /// Parses a stanza's name. Returns `None` for a stanza that Atoll did not create.
    pub fn parse(name: &str) -> Option<Self> {
        let (cluster_id, rest) = name.split_once('-')?;
        let (group, group_name) = rest.split_once('-')?;
        let group = GroupId(group.parse().ok()?);
        let group_name = GroupName::parse(group_name).ok()?;

        let is_cluster_id = !cluster_id.is_empty() && cluster_id.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_cluster_id.then(|| Self { cluster_id: cluster_id.to_owned(), group, group_name })
    }
}

impl fmt::Display for Stanza {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.cluster_id, self.group.0, self.group_name)
    }
}

/// A command to the agent of a group's primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum ArchiveCommand {
    /// Starts a base backup and returns at once. No-op if one is running. [`ArchiveStatus`] shows
    /// its progress.
    StartBackup {
        /// Whether to take a full backup even if an incremental one is possible.
        full: bool,
    },
    /// Blocks writes to all collections until `CreatePoint` or `UnblockWrites`, or for
    /// [`WRITE_BLOCK_TIMEOUT`].
    BlockWrites { point: RestorePointId },
    /// Creates the restore point and unblocks writes. Fails unless writes have been blocked for
    /// `point` without interruption. Returns the point's LSN.
    CreatePoint { point: RestorePointId },
    /// Unblocks writes. No-op unless they are blocked for `point`.
    UnblockWrites { point: RestorePointId },
    /// Waits until the WAL up to `lsn` is archived, for up to [`ARCHIVE_WAIT_TIMEOUT`], and then
    /// records the point in the repository. Returns `Done` only once the repository lists the point.
    /// The coordinator sends this only after every group has created the point.
    WaitForArchive { point: RestorePointId, lsn: Lsn },
}

/// The response to an [`ArchiveCommand`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum ArchiveResponse {
    Done,
    /// The response to `CreatePoint`.
    PointCreated {
        lsn: Lsn,
    },
    /// `WaitForArchive` timed out, or `BlockWrites` did not get its locks. The command can be
    /// repeated.
    Pending {
        /// The cause, such as the archiver's last error.
        reason: String,
    },
}

/// A stanza's contents, as a restore lists them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StanzaListing {
    pub stanza: Stanza,
    /// Only `backups` and `restore_points` are set.
    pub status: ArchiveStatus,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn stanza_name_round_trips_and_foreign_names_are_ignored() {
        let stanza =
            Stanza { cluster_id: "0fa1".to_owned(), group: GroupId(7), group_name: GroupName::parse("eu-1").unwrap() };
        assert_eq!(stanza.to_string(), "0fa1-7-eu-1");
        assert_eq!(Stanza::parse("0fa1-7-eu-1"), Some(stanza));
        for name in ["main", "billing-7-eu", "0fa1-x-eu", "0fa1-7-"] {
            assert_eq!(Stanza::parse(name), None, "{name}");
        }
    }
}
