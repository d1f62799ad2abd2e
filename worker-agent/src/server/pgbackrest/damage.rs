//! The result of the last verification, as the repository stores it. This module does no I/O.
//!
//! The record is an annotation, so a restore finds it after the cluster is lost. The newest backup that
//! has the annotation has the current record.

use super::info::BackupExtent;
use std::collections::BTreeSet;

pub(super) const DAMAGE_ANNOTATION: &str = "atoll-damaged";
/// pgBackRest deletes an annotation whose value is empty, which would expose an older record.
const NO_DAMAGE: &str = "none";
/// Bounds the length of the command line. The newest segments decide the restorable range.
const MAX_SEGMENTS: usize = 1_000;
const SEGMENT_NAME_BYTES: usize = 24;
/// A segment's name starts with its timeline, and the remaining digits sort by LSN.
const TIMELINE_BYTES: usize = 8;

/// The base backups and WAL segments that have damaged files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DamageRecord {
    labels: BTreeSet<String>,
    segments: BTreeSet<String>,
}

impl DamageRecord {
    /// Creates a record from backup labels and segment names.
    pub(super) fn new<'a>(names: impl Iterator<Item = &'a str>) -> Self {
        let is_segment = |name: &String| name.len() == SEGMENT_NAME_BYTES;
        let (mut segments, labels): (BTreeSet<_>, _) = names.map(str::to_owned).partition(is_segment);

        while segments.len() > MAX_SEGMENTS {
            segments.pop_first();
        }
        Self { labels, segments }
    }

    pub(super) fn from_annotation(value: &str) -> Self {
        Self::new(value.split(',').filter(|name| *name != NO_DAMAGE))
    }

    pub(super) fn to_annotation(&self) -> String {
        let names: Vec<&str> = self.labels.iter().chain(&self.segments).map(String::as_str).collect();
        if names.is_empty() { NO_DAMAGE.to_owned() } else { names.join(",") }
    }

    /// Returns true if the backup, one that it builds on, or the WAL that makes it consistent is damaged.
    pub(super) fn affects(&self, backup: &BackupExtent) -> bool {
        let own_wal = position(&backup.first_segment)..=position(&backup.last_segment);

        self.labels.contains(&backup.label)
            || backup.references.iter().any(|label| self.labels.contains(label))
            || self.segments.iter().any(|segment| own_wal.contains(&position(segment)))
    }

    /// Returns true if a segment after the backup's end is damaged.
    pub(super) fn follows(&self, backup: &BackupExtent) -> bool {
        self.segments.iter().any(|segment| position(segment) > position(&backup.last_segment))
    }
}

fn position(segment: &str) -> Option<&str> {
    segment.get(TIMELINE_BYTES..)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::server::pgbackrest::{StanzaInfo, info};
    use serde_json::json;

    fn segment(number: u64) -> String {
        format!("00000001{number:016X}")
    }

    /// Parses a stanza with the full backup `F` in segment 2, and the incremental backup `I` in segment 4.
    /// `F` has an outdated record.
    fn stanza_with(damaged: &str) -> StanzaInfo {
        let backups =
            [("F", vec![], 2, "I"), ("I", vec!["F"], 4, damaged)].map(|(label, reference, number, damaged)| {
                json!({
                    "label": label, "type": "full", "reference": reference,
                    "timestamp": {"start": number, "stop": number},
                    "archive": {"start": segment(number), "stop": segment(number)},
                    "info": {"repository": {"delta": 1}}, "annotation": {DAMAGE_ANNOTATION: damaged},
                })
            });
        info::parse(&json!([{"name": "ab-1-g", "backup": backups}]).to_string()).unwrap().remove(0)
    }

    #[test]
    fn restorable_range_excludes_what_needs_a_damaged_file() {
        for (damaged, from_unix_ms, needs_replacement) in [
            (NO_DAMAGE, Some(3_000), false),
            ("F", None, true),
            ("I", Some(3_000), true),
            (&segment(1), Some(3_000), false),
            (&segment(2), Some(5_000), false),
            (&segment(3), Some(5_000), false),
            (&segment(4), None, true),
            (&segment(5), None, true),
        ] {
            let info = stanza_with(damaged);
            assert_eq!(info.listing.status.restorable_from_unix_ms(), from_unix_ms, "{damaged}");
            assert_eq!(info.needs_replacement_backup(), needs_replacement, "{damaged}");
            assert_eq!(info.damage.to_annotation(), damaged);
        }
    }

    #[test]
    fn record_retains_the_newest_segments() {
        let names: Vec<String> = (0..5_000).map(segment).collect();
        let record = DamageRecord::new(names.iter().map(String::as_str));
        assert_eq!(record.segments.first(), Some(&segment(4_000)));
    }
}
