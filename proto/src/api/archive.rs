//! The WAL archive, base backups and restore points. See `docs/how-to/point-in-time-recovery.md`.

use crate::ShardId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The longest name of a restore point. PostgreSQL limits the whole ID to 63 bytes.
pub const MAX_RESTORE_POINT_NAME_BYTES: usize = 48;

/// A restore point's ID, `<Unix time in milliseconds>-<name>`, which is also its name in the WAL.
///
/// The time is taken before the point is created, so a base backup that ended earlier precedes the
/// point.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RestorePointId {
    unix_ms: i64,
    name: String,
}

/// A restore point's name or ID is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "a restore point's name must start with a letter, and have at most {MAX_RESTORE_POINT_NAME_BYTES} lowercase \
     letters, digits, `-` and `_`; it must not be `latest`"
)]
pub struct RestorePointNameError;

impl RestorePointId {
    /// Returns the ID of a point that is created now.
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid.
    pub fn new(unix_ms: i64, name: &str) -> Result<Self, RestorePointNameError> {
        let is_valid = name.len() <= MAX_RESTORE_POINT_NAME_BYTES
            && name != "latest"
            && name.starts_with(|first: char| first.is_ascii_lowercase())
            && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'));
        if !is_valid {
            return Err(RestorePointNameError);
        }

        Ok(Self { unix_ms, name: name.to_owned() })
    }

    /// Parses an ID.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a time and a valid name.
    pub fn parse(text: &str) -> Result<Self, RestorePointNameError> {
        let (unix_ms, name) = text.split_once('-').ok_or(RestorePointNameError)?;
        let unix_ms = unix_ms.parse().map_err(|_| RestorePointNameError)?;
        Self::new(unix_ms, name)
    }

    pub fn unix_ms(&self) -> i64 {
        self.unix_ms
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

impl fmt::Display for RestorePointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.unix_ms, self.name)
    }
}

impl TryFrom<String> for RestorePointId {
    type Error = RestorePointNameError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text)
    }
}

impl From<RestorePointId> for String {
    fn from(id: RestorePointId) -> Self {
        id.to_string()
    }
}

/// The state of one group's archive, as its primary's agent reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ArchiveStatus {
    /// The group's pgBackRest stanza. Null until the worker has registered.
    pub stanza: Option<String>,
    /// The base backups whose files are in the repository, oldest first.
    pub backups: Vec<BaseBackup>,
    /// The labels of the base backups that were found to lack files in the last 24 hours.
    #[serde(default)]
    pub lost_backups: Vec<String>,
    /// The IDs of the restore points in the repository, oldest first.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub restore_points: Vec<RestorePointId>,
    /// The WAL is archived up to this Unix time, so earlier times after the end of the first
    /// intact base backup can be restored. Null if unknown, and from a possible gap until the next base
    /// backup has succeeded.
    pub archived_until_unix_ms: Option<i64>,
    /// The number of completed WAL segments that are not archived yet.
    pub pending_segments: u64,
    /// The reason why WAL is not being archived. Null while archiving works.
    pub archive_error: Option<String>,
    /// Whether a base backup is running or has been requested.
    pub backup_running: bool,
    /// The error of the last base backup. Null if it succeeded.
    pub backup_error: Option<String>,
    /// The age of the newest base backup by the worker's clock. Null if there is none.
    pub backup_age_seconds: Option<u64>,
    /// The configured time between base backups.
    pub backup_interval_seconds: u64,
    /// The last verification of the group's files. Null until one has ended on this primary.
    #[serde(default)]
    pub verification: Option<ArchiveVerification>,
}

/// The result of reading a group's base backups and WAL, and comparing their checksums.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ArchiveVerification {
    /// The Unix time at which the verification ended.
    pub finished_unix_s: i64,
    /// The damaged files, or the reason why the files could not be read. Null if all are valid.
    pub problem: Option<String>,
    /// Whether a damaged file belongs to the newest full backup, or to a later backup or WAL segment.
    pub affects_newest_backup: bool,
}

impl ArchiveStatus {
    /// Returns the earliest Unix time in milliseconds that is known to follow the oldest base backup
    /// that is intact and precedes no gap in the WAL.
    pub fn restorable_from_unix_ms(&self) -> Option<i64> {
        let oldest = self.backups.iter().find(|backup| backup.is_intact() && !backup.precedes_gap)?;
        Some(oldest.follows_at_unix_ms())
    }

    /// Returns the newest base backup if it has corrupt pages.
    pub fn corrupt_backup(&self) -> Option<&BaseBackup> {
        self.backups.last().filter(|backup| backup.has_corrupt_pages)
    }
}

/// One pgBackRest backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BaseBackup {
    /// pgBackRest's label, such as `20261230-081500F`.
    pub label: String,
    /// Whether the backup is full. Otherwise it depends on earlier backups.
    pub full: bool,
    /// The Unix time at which the backup ended, rounded down.
    pub finished_unix_s: i64,
    /// The space that the backup's own files take in the repository.
    pub bytes: u64,
    /// Whether pgBackRest copied pages with invalid checksums.
    #[serde(default)]
    pub has_corrupt_pages: bool,
    /// Whether the last verification found damage in a file that makes the backup consistent.
    #[serde(default)]
    pub has_damaged_files: bool,
    /// Whether a later WAL segment is missing or damaged, so that the backup does not lead to the present.
    #[serde(default)]
    pub precedes_gap: bool,
}

impl BaseBackup {
    /// Returns true if the backup has no known corrupt page or damaged file.
    pub fn is_intact(&self) -> bool {
        !self.has_corrupt_pages && !self.has_damaged_files
    }

    /// Returns the earliest Unix time in milliseconds that is known to follow the backup's end.
    pub fn follows_at_unix_ms(&self) -> i64 {
        (self.finished_unix_s + 1) * 1_000
    }
}

/// Response of `GET /v1/admin/archive`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ArchiveOverview {
    /// The cluster's ID, for `--restore-from`. Null until the cluster is initialized.
    pub cluster_id: Option<String>,
    /// The earliest Unix time that all groups with data can be restored to. Null if there is none. A
    /// time before one of them joined the cluster may be restorable too.
    pub restorable_from_unix_ms: Option<i64>,
    /// The latest such time. Null if there is none.
    pub restorable_until_unix_ms: Option<i64>,
    /// The IDs of the cluster's restore points, oldest first. Empty if the status of a group with data
    /// is unknown.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub restore_points: Vec<RestorePointId>,
    /// The groups whose primary does not archive.
    pub unarchived_groups: Vec<String>,
    /// All groups, oldest first.
    pub groups: Vec<GroupArchive>,
    /// The restore that created this cluster. Null if there was none.
    pub restored: Option<RestoreSummary>,
}

/// The state that a restore from an archive reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoreSummary {
    /// The requested time, restore point or `latest`.
    pub target: String,
    /// The ID of the original cluster.
    pub source_cluster: String,
    /// The restored groups, oldest first.
    pub groups: Vec<RestoredGroupSummary>,
    /// The ephemeral collections, which were restored without entries.
    pub emptied_collections: Vec<String>,
}

/// One group in a [`RestoreSummary`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestoredGroupSummary {
    /// The group's name.
    pub group: String,
    /// The Unix time of the group's last restored commit. Null if none followed its base backup.
    pub last_commit_unix_ms: Option<i64>,
    /// The shards that the group had.
    pub shards: Vec<ShardId>,
}

/// One group in an [`ArchiveOverview`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct GroupArchive {
    /// The group's name.
    pub group: String,
    /// The name of the group's primary.
    pub primary: String,
    /// Whether the primary's agent has an archive.
    pub archives: bool,
    /// The primary's report. Null if it does not archive or did not respond.
    pub status: Option<ArchiveStatus>,
    /// The reason why an archiving primary did not report.
    pub error: Option<String>,
}

/// Request of `POST /v1/admin/archive/backups`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct StartBaseBackupsRequest {
    /// Whether to take full backups even where an incremental one is possible. Defaults to false.
    #[serde(default)]
    pub full: bool,
}

/// Request of `POST /v1/admin/archive/restore-points`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateRestorePointRequest {
    /// Up to 48 lowercase letters, digits, `-` and `_`, starting with a letter. Names may repeat.
    pub name: String,
}

/// A restore point that all groups have archived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RestorePoint {
    /// The point's unique ID, `<Unix time in milliseconds>-<name>`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub id: RestorePointId,
    /// The point's name.
    pub name: String,
    /// The Unix time just before writes were blocked.
    pub unix_ms: i64,
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn restore_point_id_round_trips_and_fits_postgresql() {
        let id = RestorePointId::new(1_798_618_500_123, &"a".repeat(MAX_RESTORE_POINT_NAME_BYTES)).unwrap();
        assert!(id.to_string().len() <= 63);
        assert_eq!(RestorePointId::parse(&id.to_string()), Ok(id));
        for name in ["", "1st", "Upper", "a b", "a'", "latest"] {
            assert!(RestorePointId::new(1, name).is_err(), "{name}");
        }
    }
}
