//! Compares pgBackRest's records with the files that the repository has. This module does no I/O.
//!
//! `pgbackrest info` reads only the records, so it still lists a backup that a bucket's lifecycle rule
//! has deleted. This check compares names and sizes. Only `pgbackrest verify` reads the contents.

use super::StanzaInfo;
use super::error::PgBackRestError;
use super::info::BackupExtent;
use crate::postgres::wal_segment::SEGMENT_BYTES;
use atoll_proto::Lsn;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

const MANIFEST_FILE: &str = "backup.manifest";

/// The files of one stanza.
#[derive(Debug, Default)]
pub(super) struct StanzaFiles {
    /// The total size of each backup's files, by label.
    backup_bytes: BTreeMap<String, u64>,
    /// The labels of the backups that have a manifest.
    manifests: BTreeSet<String>,
    /// The numbers of the WAL segments on any timeline.
    segments: BTreeSet<u64>,
}

#[derive(Deserialize)]
struct FileJson {
    /// Directories and links have no size.
    size: Option<u64>,
}

impl StanzaFiles {
    /// Parses the recursive JSON listings of the stanza's directories in `backup/` and `archive/`.
    pub(super) fn parse(backup_listing: &str, archive_listing: &str) -> Result<Self, PgBackRestError> {
        let mut files = Self::default();

        let backup_files: BTreeMap<String, FileJson> = serde_json::from_str(backup_listing)?;
        for (path, file) in backup_files {
            let Some((label, name)) = path.split_once('/') else { continue };
            *files.backup_bytes.entry(label.to_owned()).or_default() += file.size.unwrap_or(0);
            if name == MANIFEST_FILE {
                files.manifests.insert(label.to_owned());
            }
        }

        // A segment's file is named `<segment>-<checksum>`, with an extension if it is compressed.
        let archive_files: BTreeMap<String, FileJson> = serde_json::from_str(archive_listing)?;
        for path in archive_files.keys() {
            let name = path.rsplit('/').next().filter(|name| !name.ends_with(".pgbackrest.tmp"));
            files.segments.extend(name.and_then(|name| segment_number(name.split_once('-')?.0)));
        }

        Ok(files)
    }

    /// Moves the backups that lack files from `info`'s backups to its lost backups, and marks those that
    /// precede a gap. The WAL before `archived` is known to have been archived before the listing.
    pub(super) fn apply_to(&self, info: &mut StanzaInfo, archived: Option<Lsn>) {
        let archived_segment = archived.map(|lsn| lsn.0.saturating_sub(1) / SEGMENT_BYTES);
        let newest_segment = info.newest_segment.as_deref().and_then(segment_number).max(archived_segment);
        let status = &mut info.listing.status;

        for extent in &info.extents {
            let is_complete = self.is_complete(extent, &info.extents);
            info.is_newest_backup_lost = !is_complete || info.damage.affects(extent);

            if !is_complete {
                status.backups.retain(|backup| backup.label != extent.label);
                status.restore_points.retain(|point| !extent.restore_points.contains(point));
                status.lost_backups.push(extent.label.clone());
            } else if let Some(backup) = status.backups.iter_mut().find(|backup| backup.label == extent.label) {
                backup.precedes_gap |= !self.has_segments(segment_number(&extent.last_segment), newest_segment);
            }
        }
    }

    /// Returns true if the repository has everything that makes the backup consistent.
    fn is_complete(&self, extent: &BackupExtent, all: &[BackupExtent]) -> bool {
        let has_reference = |label: &String| all.iter().any(|other| other.label == *label && self.has_files(other));

        self.has_files(extent)
            && extent.references.iter().all(has_reference)
            && self.has_segments(segment_number(&extent.first_segment), segment_number(&extent.last_segment))
    }

    fn has_files(&self, extent: &BackupExtent) -> bool {
        self.manifests.contains(&extent.label)
            && self.backup_bytes.get(&extent.label).is_some_and(|bytes| *bytes >= extent.bytes)
    }

    /// Returns true if no segment from `first` to `last` is missing, or if a bound is unknown.
    fn has_segments(&self, first: Option<u64>, last: Option<u64>) -> bool {
        first.zip(last).is_none_or(|(first, last)| (first..=last).all(|number| self.segments.contains(&number)))
    }
}

/// Returns a segment's first LSN divided by the segment size, or `None` for any other file name.
fn segment_number(name: &str) -> Option<u64> {
    let field = |start: usize| u64::from_str_radix(name.get(start..start + 8)?, 16).ok();
    let number = field(8)? * ((1 << 32) / SEGMENT_BYTES) + field(16)?;
    (name.len() == 24).then_some(number)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::server::pgbackrest::info;
    use serde_json::{Value, json};

    fn segment(number: u64) -> String {
        format!("00000001{number:016X}")
    }

    /// Checks a stanza with the full backup `F` in segment 2, the incremental backup `I` in segment 4, and
    /// WAL up to segment 6. The files whose paths contain `deleted` are missing.
    fn check_without(deleted: &str) -> StanzaInfo {
        let backup = |label: &str, reference: Value, number: u64| {
            json!({
                "label": label, "type": "full", "reference": reference, "timestamp": {"start": number, "stop": number},
                "archive": {"start": segment(number), "stop": segment(number)},
                "info": {"repository": {"delta": 100}}, "annotation": {format!("atoll-point-{number}-p"): "y"},
            })
        };
        let backups = [backup("F", Value::Null, 2), backup("I", json!(["F"]), 4)];
        let records = json!([{"name": "ab-1-g", "archive": [{"max": segment(5)}], "backup": backups}]);
        let mut info = info::parse(&records.to_string()).unwrap().remove(0);

        let listing = |paths: Vec<String>| {
            let present = paths.into_iter().filter(|path| !path.contains(deleted));
            Value::Object(present.map(|path| (path, json!({"size": 60}))).collect()).to_string()
        };
        let backup_files = ["F/backup.manifest", "F/bundle/1", "I/backup.manifest", "I/bundle/1"];
        let segments = (2..=6).map(|number| format!("18-1/0000000100000000/{}-ab.zst", segment(number)));
        let files = StanzaFiles::parse(&listing(backup_files.map(str::to_owned).into()), &listing(segments.collect()));

        files.unwrap().apply_to(&mut info, Some(Lsn(7 * SEGMENT_BYTES)));
        info
    }

    #[test]
    fn backup_is_lost_with_its_manifest_its_data_its_wal_or_its_reference() {
        for (deleted, lost) in [
            ("nothing", vec![]),
            ("I/backup.manifest", vec!["I"]),
            ("I/bundle", vec!["I"]),
            ("F/bundle", vec!["F", "I"]),
            ("02-ab", vec!["F"]),
        ] {
            let info = check_without(deleted);
            assert_eq!(info.listing.status.lost_backups, lost, "{deleted}");
            assert_eq!(info.listing.status.restore_points.len(), 2 - lost.len(), "{deleted}");
            assert_eq!(info.needs_replacement_backup(), lost.contains(&"I"), "{deleted}");
        }
    }

    #[test]
    fn restorable_range_begins_after_the_last_gap() {
        for (deleted, from_unix_ms) in [("nothing", Some(3_000)), ("03-ab", Some(5_000)), ("06-ab", None)] {
            let info = check_without(deleted);
            assert_eq!(info.listing.status.restorable_from_unix_ms(), from_unix_ms, "{deleted}");
            assert_eq!(info.needs_replacement_backup(), from_unix_ms.is_none(), "{deleted}");
        }
    }
}
