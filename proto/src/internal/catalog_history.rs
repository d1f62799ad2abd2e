//! Identifies the changes that a catalog contains, so that two catalogs can be compared.
//!
//! Version numbers are not enough. A catalog that was restored from a backup issues the lost versions
//! again, for different changes. Each coordinator process therefore has a random *timeline* ID, as
//! a promoted PostgreSQL server does, and every change records the timeline of the leader that
//! committed it. A restored catalog always continues on a new timeline.

use crate::CatalogVersion;
use serde::{Deserialize, Serialize};

/// The number of leader changes that a history remembers.
const MAX_SEGMENTS: usize = 64;

/// The random ID of one coordinator process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TimelineId(pub u64);

/// Identifies one catalog change, and with it all earlier changes of the same history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogPosition {
    pub timeline: TimelineId,
    pub version: CatalogVersion,
}

/// The timelines that a catalog has passed through.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogHistory {
    /// The last change of each run of changes on one timeline, in ascending order of versions.
    segments: Vec<CatalogPosition>,
    /// The end of the newest segment that was discarded. Older positions count as included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    discarded_through: Option<CatalogVersion>,
}

impl CatalogHistory {
    /// Returns true if no change has been recorded.
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Records a change, which must be newer than all recorded ones.
    pub fn record(&mut self, change: CatalogPosition) {
        debug_assert!(
            self.latest().is_none_or(|latest| latest.version < change.version),
            "changes are recorded in the order of their versions"
        );

        self.segments.pop_if(|latest| latest.timeline == change.timeline);
        self.segments.push(change);

        while self.segments.len() > MAX_SEGMENTS {
            let oldest = self.segments.remove(0);
            self.discarded_through = Some(oldest.version);
        }
    }

    /// Makes the history include a position of another history, whose changes an operator has given
    /// up. Workers at that position then accept this catalog.
    pub fn supersede(&mut self, abandoned: CatalogPosition) {
        if self.includes(abandoned) {
            return;
        }

        let index = self.segments.partition_point(|segment| segment.version < abandoned.version);
        self.segments.insert(index, abandoned);
    }

    /// Calls [`Self::supersede`] for every timeline of `abandoned`.
    pub fn supersede_all(&mut self, abandoned: &Self) {
        for segment in &abandoned.segments {
            self.supersede(*segment);
        }
    }

    /// Returns the position of the latest change, or `None` before the first.
    pub fn latest(&self) -> Option<CatalogPosition> {
        self.segments.last().copied()
    }

    /// Returns the position of the change at `version`, or `None` if the history ends before it.
    pub fn position_of(&self, version: CatalogVersion) -> Option<CatalogPosition> {
        let segment = self.segments.iter().find(|segment| segment.version >= version)?;
        Some(CatalogPosition { timeline: segment.timeline, version })
    }

    /// Returns true if the catalog contains the change at `position`.
    pub fn includes(&self, position: CatalogPosition) -> bool {
        let covers =
            |segment: &CatalogPosition| segment.timeline == position.timeline && segment.version >= position.version;
        Some(position.version) <= self.discarded_through || self.segments.iter().any(covers)
    }

    /// Returns true if the catalog contains every change of `other`. A history continues itself.
    pub fn continues(&self, other: &Self) -> bool {
        other.latest().is_none_or(|latest| self.includes(latest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(timeline: u64, version: u64) -> CatalogPosition {
        CatalogPosition { timeline: TimelineId(timeline), version: CatalogVersion(version) }
    }

    fn history(changes: &[(u64, u64)]) -> CatalogHistory {
        let mut history = CatalogHistory::default();
        for (timeline, version) in changes {
            history.record(position(*timeline, *version));
        }
        history
    }

    #[test]
    fn restored_catalog_does_not_continue_the_lost_history_at_any_version() {
        let backup = history(&[(1, 10)]);
        let original = history(&[(1, 10), (1, 15)]);
        let restored = history(&[(1, 10), (2, 15), (2, 1_000_000)]);

        assert!(original.continues(&backup) && restored.continues(&backup));
        assert!(!backup.continues(&original));
        assert!(!restored.continues(&original) && !original.continues(&restored));
    }

    #[test]
    fn position_of_a_change_stays_the_same_when_its_leader_returns() {
        let before = history(&[(1, 10), (2, 20)]);
        let after = history(&[(1, 10), (2, 20), (1, 30)]);

        assert_eq!(before.position_of(CatalogVersion(5)), Some(position(1, 5)));
        assert_eq!(after.position_of(CatalogVersion(5)), Some(position(1, 5)));
        assert_eq!(after.position_of(CatalogVersion(11)), Some(position(2, 11)));
        assert_eq!(before.position_of(CatalogVersion(21)), None);
        assert!(!before.includes(position(1, 25)));
    }

    #[test]
    fn superseded_position_is_included_but_its_successors_are_not() {
        let mut chosen = history(&[(1, 10), (2, 20)]);

        chosen.supersede(position(3, 14));

        assert!(chosen.includes(position(3, 14)) && !chosen.includes(position(3, 15)));
        assert_eq!(chosen.latest(), Some(position(2, 20)));
    }

    #[test]
    fn long_history_stays_bounded_and_includes_its_oldest_change() {
        let changes: Vec<(u64, u64)> = (1..=1_000).map(|number| (number, number)).collect();

        let history = history(&changes);

        assert_eq!(history.segments.len(), MAX_SEGMENTS);
        assert!(history.includes(position(1, 1)) && !history.includes(position(1, 1_000)));
    }
}
