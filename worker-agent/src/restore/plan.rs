//! Chooses the base backup and the exact WAL segments of a recovery. This module does no I/O.
//!
//! The recovery follows the newest timeline. PostgreSQL gets only the planned segments, because it
//! would otherwise replace a missing segment with the parent timeline's, which has another history.

use super::RestoreError;
use crate::postgres::wal_segment::SEGMENT_BYTES;
use atoll_proto::Lsn;
use atoll_proto::internal::restore::{RecoveryJob, RecoveryTarget};
use jiff::{SignedDuration, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The last 8 digits of a segment's name count up to this number.
const SEGMENTS_PER_LOG: u64 = (1 << 32) / SEGMENT_BYTES;

/// A WAL segment. Its `Display` output is the file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Segment {
    pub(super) timeline: u32,
    /// The segment's first LSN, divided by the segment size.
    number: u64,
}

impl Segment {
    /// Returns `None` unless `name` has exactly 24 hexadecimal digits.
    pub(super) fn parse(name: &str) -> Option<Self> {
        if name.len() != 24 {
            return None;
        }

        let field = |start: usize| u32::from_str_radix(name.get(start..start + 8)?, 16).ok();
        let number = u64::from(field(8)?) * SEGMENTS_PER_LOG + u64::from(field(16)?);
        Some(Self { timeline: field(0)?, number })
    }
}

impl fmt::Display for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let log = self.number / SEGMENTS_PER_LOG;
        let segment = self.number % SEGMENTS_PER_LOG;
        write!(f, "{:08X}{log:08X}{segment:08X}", self.timeline)
    }
}

/// A base backup in the repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Backup {
    pub(super) label: String,
    pub(super) first_segment: Segment,
    pub(super) stop_lsn: Lsn,
    /// The time at which the backup ended, rounded down to a second.
    pub(super) stopped_at: Timestamp,
    /// True if the backup has corrupt pages, or has failed the last verification.
    pub(super) is_damaged: bool,
}

impl Backup {
    /// Returns the earliest time that is certainly after the backup's end.
    fn restorable_from(&self) -> Timestamp {
        self.stopped_at.checked_add(SignedDuration::from_secs(1)).unwrap_or(Timestamp::MAX)
    }
}

/// The contents of one stanza.
#[derive(Debug, Default)]
pub(super) struct StanzaContents {
    /// PostgreSQL's major version.
    pub(super) major: u32,
    /// Oldest first.
    pub(super) backups: Vec<Backup>,
    pub(super) segments: BTreeSet<Segment>,
    /// The timelines that have a history file.
    pub(super) history_files: BTreeSet<u32>,
    /// The LSN at which each ancestor of the newest timeline ended. Empty without a history file.
    pub(super) switch_points: BTreeMap<u32, Lsn>,
}

impl StanzaContents {
    /// Returns the highest timeline of any file, so that a missing history file does not hide it.
    pub(super) fn newest_timeline(&self) -> u32 {
        let segments = self.segments.iter().chain(self.backups.iter().map(|backup| &backup.first_segment));
        segments.map(|segment| segment.timeline).chain(self.history_files.iter().copied()).max().unwrap_or(1)
    }
}

/// Returns the name of a timeline's history file.
pub(super) fn history_file(timeline: u32) -> String {
    format!("{timeline:08X}.history")
}

/// The input of one recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RecoveryPlan {
    pub(super) backup: Backup,
    /// The timeline to follow. `None` for the backup's own.
    pub(super) timeline: Option<u32>,
    /// The consecutive archived segments from the start of the backup.
    pub(super) segments: Vec<Segment>,
    /// The segment after `segments`, which is not in the repository.
    pub(super) next_segment: Segment,
    /// True if the repository proves that `next_segment` existed. Otherwise the archive ends there.
    pub(super) has_gap: bool,
}

/// Plans the recovery of `job`. A gap is no error yet, because the target may precede it.
///
/// # Errors
///
/// Fails if no base backup leads to the target.
pub(super) fn plan(job: &RecoveryJob, contents: &StanzaContents) -> Result<RecoveryPlan, RestoreError> {
    let timeline = contents.newest_timeline();
    let is_ancestor = |backup: &&Backup| {
        let backup_timeline = backup.first_segment.timeline;
        backup_timeline == timeline
            || contents.switch_points.get(&backup_timeline).is_some_and(|end| backup.stop_lsn <= *end)
    };
    let ancestors: Vec<&Backup> = contents.backups.iter().filter(is_ancestor).collect();

    let time = target_time(&job.target)?;
    let Some(backup) = choose_backup(&ancestors, &job.target, time) else {
        let stanza = job.stanza.to_string();
        let has_earlier_backup = contents.backups.iter().any(|backup| backup.restorable_from() <= time);
        if has_earlier_backup && !contents.history_files.contains(&timeline) {
            return Err(RestoreError::MissingHistory { stanza, file: history_file(timeline) });
        }

        return Err(match ancestors.first() {
            Some(oldest) => RestoreError::TargetTooEarly { earliest: oldest.restorable_from() },
            None => RestoreError::NoBackup { stanza },
        });
    };

    // The segment that contains a switch point belongs to the new timeline.
    let segment_at = |number: u64| {
        let ancestor = contents.switch_points.iter().find(|(_, end)| number < end.0 / SEGMENT_BYTES);
        Segment { timeline: ancestor.map_or(timeline, |(ancestor, _)| *ancestor), number }
    };

    // An older, clean backup and the WAL since then yield the data that this backup has damaged. Without one,
    // the damaged backup is tried: its files may have been repaired, and pgBackRest checks them.
    let leads_to_backup = |older: &&Backup| {
        let mut between = (older.first_segment.number..=backup.first_segment.number).map(segment_at);
        older.stopped_at <= backup.stopped_at && between.all(|segment| contents.segments.contains(&segment))
    };
    let clean = ancestors.iter().copied().filter(|older| !older.is_damaged).rfind(leads_to_backup);
    let backup = clean.filter(|_| backup.is_damaged).unwrap_or(backup);

    let first = backup.first_segment.number;
    let segments: Vec<Segment> =
        (first..).map(segment_at).take_while(|segment| contents.segments.contains(segment)).collect();
    let next_segment = segment_at(first + segments.len() as u64);

    let archived = contents.segments.iter().filter(|segment| segment.timeline == timeline);
    let mut known_to_exist = archived
        .map(|segment| segment.number)
        .chain(contents.switch_points.values().map(|end| end.0 / SEGMENT_BYTES))
        .chain(ancestors.iter().map(|backup| backup.stop_lsn.0.saturating_sub(1) / SEGMENT_BYTES));
    let has_gap = known_to_exist.any(|number| number >= next_segment.number);

    Ok(RecoveryPlan {
        backup: backup.clone(),
        timeline: (backup.first_segment.timeline != timeline).then_some(timeline),
        segments,
        next_segment,
        has_gap,
    })
}

/// Returns the target's time, which for a restore point is just before the point.
pub(super) fn target_time(target: &RecoveryTarget) -> Result<Timestamp, RestoreError> {
    let time = match target {
        RecoveryTarget::Time { unix_micros } => Timestamp::from_microsecond(*unix_micros),
        RecoveryTarget::Point(point) => Timestamp::from_millisecond(point.unix_ms()),
        RecoveryTarget::Latest => Ok(Timestamp::MAX),
    };
    time.map_err(|_| RestoreError::InvalidTime)
}

/// Returns the newest backup that certainly ended before `time`. A restore point falls back to one
/// that ended in the same second, because PostgreSQL fails unless it finds the point after the backup.
fn choose_backup<'a>(backups: &[&'a Backup], target: &RecoveryTarget, time: Timestamp) -> Option<&'a Backup> {
    let is_point = matches!(target, RecoveryTarget::Point(_));
    let certain = backups.iter().rev().find(|backup| backup.restorable_from() <= time);
    certain.or(backups.first().filter(|oldest| is_point && oldest.stopped_at <= time)).copied()
}

#[cfg(test)]
#[path = "plan_tests.rs"]
pub(super) mod tests;
