//! The state that the archiver's tasks share, and the status that is derived from it.

use super::sql::Heartbeat;
use crate::server::pgbackrest::DamageRecord;
use atoll_proto::api::archive::{ArchiveStatus, ArchiveVerification, RestorePointId};
use atoll_proto::internal::archive::Stanza;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A backup that lacks files is reported for this long. pgBackRest forgets it with the next backup.
const LOST_BACKUP_REPORT_SECONDS: i64 = 24 * 60 * 60;

/// The type of a base backup. A full backup also satisfies a request for an incremental one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BackupKind {
    Incremental,
    Full,
}

/// The state of one period as the active primary.
#[derive(Debug, Default)]
pub(super) struct ArchiveState {
    /// `None` unless the server is the active primary.
    pub(super) stanza: Option<Stanza>,
    /// The backups and restore points that the repository had when it was last read.
    pub(super) listing: ArchiveStatus,
    /// The Unix time at which each backup was first found to lack files, by label.
    lost_backups: BTreeMap<String, i64>,
    /// The newest heartbeat that is in the archive.
    pub(super) archived: Option<Heartbeat>,
    /// Positive while the archive may have a gap that no base backup follows. Each new sign of a gap
    /// increments it.
    pub(super) gap_marks: u64,
    pub(super) pending_segments: u64,
    pub(super) archive_error: Option<String>,
    /// A backup that must be taken whatever the schedule says. It is retried until it succeeds.
    pub(super) required_backup: Option<BackupKind>,
    pub(super) backup_running: bool,
    pub(super) backup_error: Option<String>,
    /// True from the activation or the end of a base backup until all files have been read.
    pub(super) is_verification_due: bool,
    pub(super) verification: Option<ArchiveVerification>,
    /// The last verification's result, until the repository has it.
    pub(super) unrecorded_damage: Option<DamageRecord>,
    /// The latest restore points that are known to be in this server's WAL.
    pub(super) created_points: BTreeSet<RestorePointId>,
    /// The archived restore points that the repository does not list yet.
    pub(super) unrecorded_points: BTreeSet<RestorePointId>,
}

impl ArchiveState {
    /// A backup counts as running until the repository has been read, because one may be due.
    pub(super) fn activating(stanza: Stanza) -> Self {
        Self { stanza: Some(stanza), backup_running: true, is_verification_due: true, ..Self::default() }
    }

    pub(super) fn set_listing(&mut self, listing: ArchiveStatus, now_unix_s: i64) {
        for label in &listing.lost_backups {
            self.lost_backups.entry(label.clone()).or_insert(now_unix_s);
        }

        self.lost_backups.retain(|label, found_unix_s| {
            let is_repaired = listing.backups.iter().any(|backup| backup.label == *label);
            let is_recent = now_unix_s - *found_unix_s < LOST_BACKUP_REPORT_SECONDS;
            !is_repaired && (is_recent || listing.lost_backups.contains(label))
        });
        self.listing = listing;
    }

    pub(super) fn forget_lost_backup(&mut self, label: &str) {
        self.lost_backups.remove(label);
    }

    pub(super) fn require_backup(&mut self, kind: BackupKind) {
        self.required_backup = self.required_backup.max(Some(kind));
    }

    pub(super) fn finish_backup(&mut self, error: Option<String>) {
        self.backup_running = false;
        self.is_verification_due |= error.is_none();
        self.backup_error = error;
    }

    /// After a failed backup, each retry would cancel the verification.
    pub(super) fn may_start_verification(&self) -> bool {
        self.is_verification_due && !self.backup_running && self.backup_error.is_none()
    }

    /// Returns true if a successful backup, which began at `marks_at_start`, follows the whole gap.
    pub(super) fn close_gap(&mut self, marks_at_start: u64) -> bool {
        debug_assert!(marks_at_start <= self.gap_marks, "gap marks only increase during a backup");

        let is_closed = self.gap_marks > 0 && self.gap_marks == marks_at_start;
        if is_closed {
            // The times between the gap and the backup's end cannot be restored.
            self.gap_marks = 0;
            self.archived = None;
        }
        is_closed
    }

    pub(super) fn status(&self, now_unix_s: i64, backup_interval: Duration) -> ArchiveStatus {
        let backup_interval_seconds = backup_interval.as_secs();
        let Some(stanza) = &self.stanza else {
            return ArchiveStatus { backup_interval_seconds, ..ArchiveStatus::default() };
        };

        let archived = self.archived.filter(|_| self.gap_marks == 0);
        let newest_backup = self.listing.backups.last();
        let backup_age_seconds =
            newest_backup.map(|backup| u64::try_from(now_unix_s - backup.finished_unix_s).unwrap_or(0));
        let lost = self.lost_backups.iter().filter(|(_, found)| now_unix_s - **found < LOST_BACKUP_REPORT_SECONDS);

        ArchiveStatus {
            stanza: Some(stanza.to_string()),
            backups: self.listing.backups.clone(),
            lost_backups: lost.map(|(label, _)| label.clone()).collect(),
            restore_points: self.listing.restore_points.clone(),
            // Recovery to a time needs a commit that is strictly later.
            archived_until_unix_ms: archived.map(|heartbeat| heartbeat.unix_ms - 1),
            pending_segments: self.pending_segments,
            archive_error: self.archive_error.clone(),
            backup_running: self.backup_running,
            backup_error: self.backup_error.clone(),
            backup_age_seconds,
            backup_interval_seconds,
            verification: self.verification.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::Lsn;

    #[test]
    fn status_has_only_listed_points_and_ends_before_the_heartbeat() {
        let [first, second] = [1, 2].map(|unix_ms| RestorePointId::new(unix_ms, "p").unwrap());
        let mut state = ArchiveState::activating(Stanza::parse("ab-1-g").unwrap());
        state.listing.restore_points = vec![second.clone()];
        state.unrecorded_points = BTreeSet::from([first]);
        state.archived = Some(Heartbeat { unix_ms: 5_000, lsn: Lsn(1) });
        let status = state.status(9, Duration::from_secs(60));
        assert_eq!(status.restore_points, [second]);
        assert_eq!(status.archived_until_unix_ms, Some(4_999));

        state.stanza = None;
        assert!(state.status(9, Duration::from_secs(60)).restore_points.is_empty(), "a standby reports nothing");
    }

    #[test]
    fn gap_hides_the_archived_time_until_a_later_backup_has_succeeded() {
        let until = |state: &ArchiveState| state.status(9, Duration::from_secs(60)).archived_until_unix_ms;
        let mut state = ArchiveState::activating(Stanza::parse("ab-1-g").unwrap());
        state.archived = Some(Heartbeat { unix_ms: 5_000, lsn: Lsn(1) });
        assert!(!state.close_gap(0) && until(&state).is_some(), "a scheduled backup changes nothing");
        state.gap_marks = 2;
        assert!(!state.close_gap(0) && !state.close_gap(1), "these backups began before the gap ended");
        assert_eq!(until(&state), None);
        assert!(state.close_gap(2));
        assert_eq!(until(&state), None, "the heartbeat precedes the backup's end");
        state.archived = Some(Heartbeat { unix_ms: 8_000, lsn: Lsn(2) });
        assert_eq!(until(&state), Some(7_999));
    }
}
