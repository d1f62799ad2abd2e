//! Parses the output of `pgbackrest info --output=json`.

use super::damage::{DAMAGE_ANNOTATION, DamageRecord};
use super::error::{PgBackRestError, error_message};
use atoll_proto::api::archive::{ArchiveStatus, BaseBackup, RestorePointId};
use atoll_proto::internal::archive::{Stanza, StanzaListing};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// A restore point is recorded as a backup's annotation, whose key is this prefix and the point's ID.
pub const RESTORE_POINT_ANNOTATION_PREFIX: &str = "atoll-point-";
/// `info` exits successfully even if it cannot read the repository, and reports this status code.
const UNREADABLE_STATUS_CODE: u32 = 99;

/// The files that one backup needs, according to pgBackRest's records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BackupExtent {
    pub(super) label: String,
    /// The size of the backup's own files, without its manifest.
    pub(super) bytes: u64,
    /// The labels of the backups that have its other files.
    pub(super) references: Vec<String>,
    pub(super) started_unix_s: i64,
    pub(super) finished_unix_s: i64,
    /// The names of the WAL segments in which the backup began and ended.
    pub(super) first_segment: String,
    pub(super) last_segment: String,
    /// The restore points that are recorded on this backup.
    pub(super) restore_points: Vec<RestorePointId>,
}

/// One stanza in the repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StanzaInfo {
    pub listing: StanzaListing,
    /// The name of the WAL segment in which the newest backup ended. `None` without backups.
    pub newest_backup_segment: Option<String>,
    /// The name of the last archived WAL segment on the highest timeline. `None` if there is none.
    pub newest_segment: Option<String>,
    /// True if the newest backup in pgBackRest's records lacks files or has damaged ones. An incremental
    /// backup would build on it.
    pub is_newest_backup_lost: bool,
    pub(super) damage: DamageRecord,
    /// The files that each backup in pgBackRest's records needs.
    pub(super) extents: Vec<BackupExtent>,
}

impl StanzaInfo {
    /// Describes a stanza that is not in the repository.
    pub fn empty(stanza: Stanza) -> Self {
        Self {
            listing: StanzaListing { stanza, status: ArchiveStatus::default() },
            newest_backup_segment: None,
            newest_segment: None,
            is_newest_backup_lost: false,
            damage: DamageRecord::default(),
            extents: Vec::new(),
        }
    }

    /// Returns true if files are missing or damaged that only a new backup can make unnecessary.
    pub fn needs_replacement_backup(&self) -> bool {
        self.is_newest_backup_lost || self.listing.status.backups.last().is_some_and(|backup| backup.precedes_gap)
    }
}

#[derive(Deserialize)]
struct StanzaJson {
    name: String,
    #[serde(default)]
    archive: Vec<ArchiveJson>,
    #[serde(default)]
    backup: Vec<BackupJson>,
    #[serde(default)]
    repo: Vec<RepositoryJson>,
}

#[derive(Deserialize)]
struct ArchiveJson {
    max: Option<String>,
}

#[derive(Deserialize)]
struct RepositoryJson {
    status: StatusJson,
}

#[derive(Deserialize)]
struct StatusJson {
    code: u32,
    message: String,
}

#[derive(Deserialize)]
struct BackupJson {
    label: String,
    #[serde(rename = "type")]
    kind: String,
    timestamp: TimeRangeJson,
    archive: SegmentRangeJson,
    /// The earlier backups that have some of this backup's files.
    reference: Option<Vec<String>>,
    /// True if a page had an invalid checksum.
    error: Option<bool>,
    info: BackupSizesJson,
    annotation: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct SegmentRangeJson {
    start: Option<String>,
    stop: Option<String>,
}

#[derive(Deserialize)]
struct TimeRangeJson {
    start: i64,
    stop: i64,
}

#[derive(Deserialize)]
struct BackupSizesJson {
    repository: RepositorySizesJson,
}

#[derive(Deserialize)]
struct RepositorySizesJson {
    delta: u64,
}

/// Returns Atoll's stanzas. An unreadable stanza is skipped if another one is readable, because
/// clusters with different passphrases can share a repository.
pub(super) fn parse(json: &str) -> Result<Vec<StanzaInfo>, PgBackRestError> {
    // pgBackRest does not escape all control characters in its messages.
    let json = json.replace(char::is_control, " ");
    let entries: Vec<StanzaJson> = serde_json::from_str(&json)?;

    let mut stanzas = Vec::new();
    let mut failure = None;
    for entry in entries {
        let unreadable = entry.repo.iter().find(|repository| repository.status.code == UNREADABLE_STATUS_CODE);
        if let Some(repository) = unreadable {
            failure = Some(describe_failure(&repository.status.message));
        } else if let Some(stanza) = Stanza::parse(&entry.name) {
            stanzas.push(stanza_info(stanza, entry));
        }
    }

    match failure {
        Some(message) if stanzas.is_empty() => Err(PgBackRestError::Failed { code: None, message }),
        Some(_) | None => Ok(stanzas),
    }
}

/// With a wrong passphrase, pgBackRest's message quotes the bytes that it decrypted.
fn describe_failure(message: &str) -> String {
    if message.starts_with("[FormatError]") {
        "the repository's files cannot be decoded: check `archive.cipher_pass_file`".to_owned()
    } else {
        error_message(message)
    }
}

fn stanza_info(stanza: Stanza, entry: StanzaJson) -> StanzaInfo {
    let extents: Vec<BackupExtent> = entry.backup.iter().map(backup_extent).collect();
    let points: BTreeSet<RestorePointId> = extents.iter().flat_map(|extent| extent.restore_points.clone()).collect();
    let record = entry.backup.iter().rev().find_map(|backup| backup.annotation.as_ref()?.get(DAMAGE_ANNOTATION));
    let damage = record.map(|value| DamageRecord::from_annotation(value)).unwrap_or_default();

    let backups = entry.backup.iter().zip(&extents).map(|(backup, extent)| BaseBackup {
        label: backup.label.clone(),
        full: backup.kind == "full",
        finished_unix_s: backup.timestamp.stop,
        bytes: backup.info.repository.delta,
        has_corrupt_pages: backup.error == Some(true),
        has_damaged_files: damage.affects(extent),
        precedes_gap: damage.follows(extent),
    });
    let status = ArchiveStatus {
        backups: backups.collect(),
        restore_points: points.into_iter().collect(),
        ..ArchiveStatus::default()
    };

    StanzaInfo {
        listing: StanzaListing { stanza, status },
        newest_backup_segment: entry.backup.last().and_then(|backup| backup.archive.stop.clone()),
        newest_segment: entry.archive.last().and_then(|archive| archive.max.clone()),
        is_newest_backup_lost: extents.last().is_some_and(|extent| damage.affects(extent)),
        damage,
        extents,
    }
}

fn backup_extent(backup: &BackupJson) -> BackupExtent {
    let keys = backup.annotation.iter().flat_map(BTreeMap::keys);
    let points = keys.filter_map(|key| RestorePointId::parse(key.strip_prefix(RESTORE_POINT_ANNOTATION_PREFIX)?).ok());

    BackupExtent {
        label: backup.label.clone(),
        bytes: backup.info.repository.delta,
        references: backup.reference.clone().unwrap_or_default(),
        started_unix_s: backup.timestamp.start,
        finished_unix_s: backup.timestamp.stop,
        first_segment: backup.archive.start.clone().unwrap_or_default(),
        last_segment: backup.archive.stop.clone().unwrap_or_default(),
        restore_points: points.collect(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const UNREADABLE: &str =
        r#"{"name":"[invalid]","repo":[{"status":{"code":99,"message":"[PathOpenError] denied"}}]}"#;
    const STANZA: &str = r#"{"name":"ab-1-g","repo":[{"status":{"code":0,"message":"ok"}}],
        "archive":[{"id":"18-1","max":"000000020000000000000007","min":"000000010000000000000001"}],
        "backup":[{"label":"20261230-081500F","type":"full","timestamp":{"start":10,"stop":12},
                   "archive":{"start":"000000010000000000000002","stop":"000000010000000000000003"},
                   "info":{"size":900,"repository":{"delta":300}},
                   "annotation":{"atoll-point-15000-nightly":"y","ticket":"7"}}]}"#;

    #[test]
    fn backups_and_restore_points_of_atoll_stanzas_are_listed() {
        let stanzas = parse(&format!(r#"[{STANZA}, {{"name":"main"}}, {UNREADABLE}]"#)).unwrap();
        let [info] = stanzas.as_slice() else { panic!("{stanzas:?}") };
        let backup = BaseBackup {
            label: "20261230-081500F".to_owned(),
            full: true,
            finished_unix_s: 12,
            bytes: 300,
            ..BaseBackup::default()
        };
        assert_eq!(info.listing.status.backups, [backup]);
        assert_eq!(info.listing.status.restore_points, [RestorePointId::new(15_000, "nightly").unwrap()]);
        assert_eq!(info.newest_backup_segment.as_deref(), Some("000000010000000000000003"));
        assert_eq!(info.newest_segment.as_deref(), Some("000000020000000000000007"));
    }

    #[test]
    fn unreadable_repository_is_not_an_empty_one() {
        assert!(parse("[]").unwrap().is_empty());
        assert!(parse(&format!("[{UNREADABLE}]")).unwrap_err().to_string().contains("[PathOpenError] denied"));
        let undecodable = UNREADABLE.replace("[PathOpenError] denied", "[FormatError] \u{1}");
        assert!(parse(&format!("[{undecodable}]")).unwrap_err().to_string().contains("cipher_pass_file"));
    }
}
