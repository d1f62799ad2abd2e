//! Tracks, per group, the LSN below which every write is known to be visible. A cached search
//! result stores these bounds, and is served only if they cover the request's session token.
//!
//! LSNs read from a primary never decrease. Only a strictly greater LSN proves that a write is
//! visible. PostgreSQL flushes a commit before exposing it, and the gap can be long while it waits
//! for a synchronous standby. An LSN read in that gap already equals the LSN that the write's token
//! will carry. The bound is therefore exclusive:
//!
//! - A token identifies a write by an LSN `t` that was read *after* the write became visible.
//! - A coordinator tracks a bound `r`: new reads see every write with `t < r`.
//! - The LSN of any of the coordinator's own flushed writes is a valid `r`. If `t < r`, then `t`
//!   was read before `r`, and the write was visible before that.
//! - On an idle server the LSN stands still, so `t < r` would never hold. Agents therefore poll
//!   once a second. They read the LSN and *then* check for write transactions in progress. If there
//!   are none, every commit up to that LSN is visible, and they report the LSN plus 1.
//!
//! Only a flush LSN may serve as `r`. An insert LSN, which identifies an unflushed write, can be
//! ahead of commits that are not visible yet. It is safe as `t`, where it only demands more.

use super::session::{GroupPosition, SessionToken};
use atoll_proto::{CatalogVersion, GroupId, Lsn};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A coordinator's current visibility bound for each group.
#[derive(Debug, Clone, Default)]
pub struct VisibleLsnTracker(BTreeMap<GroupId, GroupPosition>);

/// The visibility bounds of the groups that a search read, taken before its fan-out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VisibleLsns {
    /// The catalog version that routed the search.
    pub catalog: CatalogVersion,
    /// The searched groups. The result includes every write below a group's position, which is
    /// `None` if no bound was known.
    pub groups: Box<[(GroupId, Option<GroupPosition>)]>,
}

impl VisibleLsnTracker {
    /// Records that new reads of `group` see every write below `position`. Ignores unknown LSNs.
    pub fn advance(&mut self, group: GroupId, position: GroupPosition) {
        if position.lsn == Lsn::UNKNOWN {
            return;
        }

        let bound = self.0.entry(group).or_insert(position);
        *bound = position.max(*bound);
    }

    /// Returns the bounds that apply to reads of `groups` that begin now.
    pub fn snapshot(&self, catalog: CatalogVersion, groups: impl IntoIterator<Item = GroupId>) -> VisibleLsns {
        let groups = groups.into_iter().map(|group| (group, self.0.get(&group).copied())).collect();
        VisibleLsns { catalog, groups }
    }
}

impl VisibleLsns {
    /// Returns true if the search result includes every write in the token that could affect it.
    ///
    /// Groups that were not searched are ignored, because they held none of the search's shards. A
    /// token with a newer catalog version is never covered, because a shard may have moved to one
    /// of its groups. Nor is a position from another generation (another primary's term), because
    /// LSNs are compared only within a generation.
    pub fn covers(&self, token: &SessionToken) -> bool {
        let is_covered = |(group, bound): &(GroupId, Option<GroupPosition>)| match (token.position_of(*group), bound) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(required), Some(bound)) => required.generation == bound.generation && required.lsn < bound.lsn,
        };

        token.is_empty() || (token.catalog_version() <= self.catalog && self.groups.iter().all(is_covered))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::Generation;

    fn position(generation: u64, lsn: u64) -> GroupPosition {
        GroupPosition { generation: Generation(generation), lsn: Lsn(lsn) }
    }

    fn token(group: u64, generation: u64, lsn: u64, catalog: u64) -> SessionToken {
        let mut token = SessionToken::default();
        token.add(GroupId(group), position(generation, lsn), CatalogVersion(catalog));
        token
    }

    fn snapshot(tracker: &VisibleLsnTracker) -> VisibleLsns {
        tracker.snapshot(CatalogVersion(5), [GroupId(1), GroupId(2)])
    }

    #[test]
    fn only_lsns_strictly_below_the_bound_are_covered() {
        let mut tracker = VisibleLsnTracker::default();
        assert!(snapshot(&tracker).covers(&SessionToken::default()));
        assert!(!snapshot(&tracker).covers(&token(1, 1, 0, 5)), "the group has no bound yet");
        tracker.advance(GroupId(1), position(1, 100));
        tracker.advance(GroupId(1), position(1, 90));
        tracker.advance(GroupId(1), position(1, Lsn::UNKNOWN.0));
        assert!(snapshot(&tracker).covers(&token(1, 1, 99, 5)));
        assert!(!snapshot(&tracker).covers(&token(1, 1, 100, 5)), "the bound is exclusive");
        assert!(!snapshot(&tracker).covers(&token(2, 1, 1, 5)));
        assert!(snapshot(&tracker).covers(&token(3, 9, 999, 5)), "the group was not searched");
    }

    #[test]
    fn other_generation_or_newer_catalog_is_not_covered() {
        let mut tracker = VisibleLsnTracker::default();
        tracker.advance(GroupId(1), position(2, 100));
        tracker.advance(GroupId(1), position(1, 500));
        assert!(snapshot(&tracker).covers(&token(1, 2, 99, 5)));
        for other in [token(1, 1, 99, 5), token(1, 3, 99, 5), token(1, 2, 99, 6), token(3, 2, 99, 6)] {
            assert!(!snapshot(&tracker).covers(&other), "{other:?}");
        }
    }
}
