//! Remembers that a group has lost writes, until an operator acknowledges the loss.
//!
//! A snapshot restore rolls back a worker's whole disk, so only the catalog can remember how far the
//! server's WAL had advanced. Groups with standbys use restore nonces instead. See
//! `docs/explanation/adr/0017-restore-nonces.md`.

use super::{Catalog, CommandOutcome};
use atoll_proto::internal::wal_report::{WalReading, WalReport};
use atoll_proto::{GroupId, ShardId};
use serde::{Deserialize, Serialize};

/// The shortest time between 2 recorded positions of a running server. Each costs a Raft log entry.
const RECORD_INTERVAL_MS: i64 = 10_000;
/// Further losses of a group are not recorded until these are acknowledged.
const MAX_LOSSES_PER_GROUP: usize = 10;

/// The recorded WAL positions of a group without standbys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalHistory {
    pub latest: WalReading,
    /// A reading that is at least `RECORD_INTERVAL_MS` older than `latest`, on the same timeline.
    pub earlier: Option<WalReading>,
}

/// A loss of writes that no operator has acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteLoss {
    pub group: GroupId,
    /// The group's shards at the time of the loss.
    pub shards: Vec<ShardId>,
    pub cause: LossCause,
}

/// The evidence of a [`WriteLoss`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LossCause {
    /// The server's WAL position was `found` below one that was `recorded` before.
    WalWentBack { recorded: WalReading, found: WalReading },
    /// A restore to `latest` found the end of the group's archive long before another group's.
    ArchiveEnded { last_commit_unix_ms: i64, newest_commit_unix_ms: i64 },
}

impl WalHistory {
    /// Returns the loss that a report newer than `latest` proves, if any.
    fn find_loss(&self, report: &WalReport) -> Option<LossCause> {
        debug_assert!(report.latest.unix_ms > self.latest.unix_ms);

        let found = if self.has_reconnected(report) { report.first } else { report.latest };
        // A new timeline may be a failover behind one address. The promoted standby can lack the
        // newest WAL records without lacking any commit.
        let recorded = if found.timeline == self.latest.timeline { self.latest } else { self.earlier? };

        (found.lsn < recorded.lsn).then_some(LossCause::WalWentBack { recorded, found })
    }

    fn has_reconnected(&self, report: &WalReport) -> bool {
        report.first.unix_ms > self.latest.unix_ms
    }

    fn is_interval_over(&self, reading: WalReading) -> bool {
        reading.unix_ms - self.latest.unix_ms >= RECORD_INTERVAL_MS
    }

    /// Returns the history after a reading that showed no loss.
    fn advance(&self, reading: WalReading) -> Self {
        let earlier = if self.is_interval_over(reading) { Some(self.latest) } else { self.earlier };
        Self { latest: reading, earlier: earlier.filter(|earlier| earlier.timeline == reading.timeline) }
    }
}

impl Catalog {
    /// Returns whether [`CatalogCommand::RecordWal`](super::CatalogCommand::RecordWal) would change the
    /// catalog.
    pub fn needs_wal_report(&self, group: GroupId, report: &WalReport) -> bool {
        if self.groups.get(&group).is_none_or(|group| group.replicas() > 1 || group.members.len() > 1) {
            return false;
        }
        let Some(history) = self.wal_histories.get(&group) else { return true };

        // A delayed report has a lower position, but proves nothing.
        if report.latest.unix_ms <= history.latest.unix_ms {
            return false;
        }

        let has_advanced = report.latest.lsn != history.latest.lsn;
        let is_due = history.has_reconnected(report) || history.is_interval_over(report.latest);
        (has_advanced && is_due) || history.find_loss(report).is_some()
    }

    /// Returns the shards that a group owns.
    pub(super) fn shards_of(&self, group: GroupId) -> Vec<ShardId> {
        let owned = self.placements.iter().filter(|(_, placement)| placement.group == group);
        owned.map(|(shard, _)| *shard).collect()
    }

    pub(super) fn record_wal(&mut self, group: GroupId, report: &WalReport) -> CommandOutcome {
        if !self.needs_wal_report(group, report) {
            return CommandOutcome::Unchanged;
        }

        let mut next = WalHistory { latest: report.latest, earlier: None };
        if let Some(history) = self.wal_histories.get(&group).copied() {
            match history.find_loss(report) {
                Some(cause) => self.add_loss(group, cause),
                None => next = history.advance(report.latest),
            }
        }

        self.wal_histories.insert(group, next);
        CommandOutcome::Done
    }

    pub(super) fn acknowledge_losses(&mut self, group: GroupId) -> CommandOutcome {
        if self.losses.iter().all(|loss| loss.group != group) {
            return CommandOutcome::Unchanged;
        }

        self.losses.retain(|loss| loss.group != group);
        CommandOutcome::Done
    }

    fn add_loss(&mut self, group: GroupId, cause: LossCause) {
        if self.losses.iter().filter(|loss| loss.group == group).count() < MAX_LOSSES_PER_GROUP {
            self.losses.push(WriteLoss { group, shards: self.shards_of(group), cause });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::CatalogCommand;
    use crate::catalog::testing::{apply_next, two_groups};
    use atoll_proto::Lsn;

    const GROUP: GroupId = GroupId(2);

    fn reading(unix_s: i64, lsn: u64) -> WalReading {
        WalReading { timeline: 1, lsn: Lsn(lsn), unix_ms: unix_s * 1_000 }
    }

    fn report(catalog: &mut Catalog, first: WalReading, latest: WalReading) {
        apply_next(catalog, CatalogCommand::RecordWal { group: GROUP, report: WalReport { first, latest } });
    }

    /// Returns a catalog that has recorded LSN 200 at 1 s, and LSN 500 at 20 s.
    fn recorded() -> Catalog {
        let mut catalog = two_groups(&["a", "b"]);
        report(&mut catalog, reading(0, 100), reading(1, 200));
        report(&mut catalog, reading(0, 100), reading(20, 500));
        catalog
    }

    #[test]
    fn restored_server_is_a_loss_even_after_its_wal_has_passed_the_record() {
        let mut catalog = recorded();
        report(&mut catalog, reading(30, 300), reading(31, 900));
        assert!(catalog.version > recorded().version);
        let cause = LossCause::WalWentBack { recorded: reading(20, 500), found: reading(30, 300) };
        assert_eq!(catalog.losses, [WriteLoss { group: GROUP, shards: vec![ShardId(0), ShardId(2)], cause }]);

        report(&mut catalog, reading(30, 300), reading(50, 1_000));
        assert_eq!(catalog.losses.len(), 1, "later reports neither repeat nor clear the loss");

        apply_next(&mut catalog, CatalogCommand::AcknowledgeLoss { group: GROUP });
        report(&mut catalog, reading(30, 300), reading(70, 1_100));
        assert!(catalog.losses.is_empty());
    }

    #[test]
    fn restart_and_delayed_report_are_no_loss_and_keep_the_version() {
        let mut catalog = recorded();
        let version = catalog.version;

        report(&mut catalog, reading(30, 500), reading(31, 600));
        report(&mut catalog, reading(0, 100), reading(25, 500));

        assert!(catalog.losses.is_empty());
        assert_eq!(catalog.wal_histories[&GROUP].latest, reading(31, 600));
        assert_eq!(catalog.version, version);
    }

    #[test]
    fn new_timeline_is_a_loss_only_if_it_lacks_old_wal() {
        for (lsn, expected_losses) in [(499, 0), (200, 0), (199, 1)] {
            let mut catalog = recorded();
            let promoted = WalReading { timeline: 2, ..reading(30, lsn) };
            report(&mut catalog, promoted, promoted);
            assert_eq!(catalog.losses.len(), expected_losses, "LSN {lsn}");
        }
    }

    #[test]
    fn idle_server_and_frequent_reports_need_no_log_entry() {
        let is_needed = |latest| recorded().needs_wal_report(GROUP, &WalReport { first: reading(0, 100), latest });
        assert!(!is_needed(reading(29, 600)));
        assert!(!is_needed(reading(90, 500)));
        assert!(is_needed(reading(30, 600)));
    }
}
