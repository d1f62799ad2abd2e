//! Finds the backups that a failover has damaged. This module does no I/O.
//!
//! pgBackRest's locks are local to a machine, and each backup first deletes an unfinished predecessor. If
//! an agent stalls and is replaced, its backup keeps running. The new primary's backup then deletes the
//! files so far, and pgBackRest still records the old backup as complete. When the stalled agent resumes, its
//! expiry or its next backup can likewise delete the files of the new primary's backup.

use super::StanzaInfo;
use super::info::BackupExtent;
use crate::postgres::wal_segment::WalSegment;

/// Covers the workers' clock skew, and the wait for WAL that follows a backup's recorded end.
const OVERLAP_MARGIN_SECONDS: i64 = 120;

impl StanzaInfo {
    /// Returns the labels of the damaged backups that overlapped a later primary's backup, and on which
    /// no other backup and no restore point depends. The files must have been listed.
    pub fn overtaken_backups(&self) -> Vec<String> {
        let overtaken = self.extents.iter().filter(|backup| self.is_overtaken(backup));
        overtaken.map(|backup| backup.label.clone()).collect()
    }

    /// Returns the newest backup's label if it lacks files and `earlier` does not have it yet. The files must
    /// have been listed.
    pub fn new_incomplete_backup(&self, earlier: &Self) -> Option<&str> {
        let label = &self.extents.last()?.label;
        let is_new = earlier.extents.iter().all(|backup| backup.label != *label);

        (is_new && self.listing.status.lost_backups.contains(label)).then_some(label)
    }

    fn is_overtaken(&self, backup: &BackupExtent) -> bool {
        let is_damaged = self.listing.status.lost_backups.contains(&backup.label) || self.damage.affects(backup);
        let is_referenced = self.extents.iter().any(|other| other.references.contains(&backup.label));
        if !is_damaged || is_referenced || !backup.restore_points.is_empty() {
            return false;
        }

        let overlap_deadline_unix_s = backup.finished_unix_s + OVERLAP_MARGIN_SECONDS;
        let mut by_later_primaries = self.extents.iter().filter(|other| timeline(other) > timeline(backup));
        by_later_primaries.any(|other| other.started_unix_s <= overlap_deadline_unix_s)
    }
}

fn timeline(backup: &BackupExtent) -> Option<u32> {
    WalSegment::parse(&backup.first_segment).map(|segment| segment.timeline)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::server::pgbackrest::DamageRecord;
    use atoll_proto::api::archive::RestorePointId;
    use atoll_proto::internal::archive::Stanza;

    fn backup(label: &str, timeline: u32, started_unix_s: i64) -> BackupExtent {
        let segment = format!("{timeline:08X}0000000000000003");

        BackupExtent {
            label: label.to_owned(),
            bytes: 1,
            references: Vec::new(),
            started_unix_s,
            finished_unix_s: started_unix_s + 100,
            first_segment: segment.clone(),
            last_segment: segment,
            restore_points: Vec::new(),
        }
    }

    /// Returns a stanza whose backup `old` lacks files, and overlaps the next timeline's backup `new`.
    fn overlapping() -> StanzaInfo {
        let mut info = StanzaInfo::empty(Stanza::parse("ab-1-g").unwrap());
        info.extents = vec![backup("old", 1, 0), backup("new", 2, 50)];
        info.listing.status.lost_backups = vec!["old".to_owned()];
        info
    }

    #[test]
    fn overlapped_backup_is_overtaken_only_if_it_is_damaged() {
        let mut info = overlapping();
        assert_eq!(info.overtaken_backups(), ["old"]);

        info.listing.status.lost_backups.clear();
        assert!(info.overtaken_backups().is_empty());

        info.damage = DamageRecord::new(["old", "new"].into_iter());
        assert_eq!(info.overtaken_backups(), ["old"]);
    }

    #[test]
    fn backup_is_newly_incomplete_only_if_its_first_listing_lacks_files() {
        let mut earlier = overlapping();
        earlier.extents.pop();
        let mut info = overlapping();
        assert_eq!(info.new_incomplete_backup(&earlier), None);

        info.listing.status.lost_backups.push("new".to_owned());
        assert_eq!(info.new_incomplete_backup(&earlier), Some("new"));
        assert_eq!(info.new_incomplete_backup(&overlapping()), None);
    }

    #[test]
    fn damage_with_another_cause_or_with_dependents_stays_visible() {
        let changes: [fn(&mut StanzaInfo); 4] = [
            |info| info.extents[1] = backup("same primary", 1, 50),
            |info| info.extents[1] = backup("much later", 2, 101 + OVERLAP_MARGIN_SECONDS),
            |info| info.extents[1].references.push("old".to_owned()),
            |info| info.extents[0].restore_points.push(RestorePointId::new(1, "p").unwrap()),
        ];

        for change in changes {
            let mut info = overlapping();
            change(&mut info);
            assert!(info.overtaken_backups().is_empty(), "{info:?}");
        }
    }
}
