//! Decides whether a load balancer should prefer another coordinator.
//!
//! Each coordinator reports all of its current impairments to its peers, but counts against itself only
//! those that have lasted longer than a report takes to arrive. The least impaired coordinator
//! therefore never sees a better peer, and a fault that affects all coordinators leaves one ready.

use atoll_proto::GroupId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// An impairment counts against its own coordinator after this long. A peer's report is at most one
/// interval and one timeout of the health checks old, which is 1.9 s.
const PERSISTENCE_THRESHOLD_MS: u64 = 3_000;

/// A fault that leaves a coordinator able to serve some requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impairment {
    /// A worker has applied a newer catalog than the coordinator has. Any route may be wrong.
    MissedCatalogChanges,
    /// The coordinator cannot use the PostgreSQL of this group's primary.
    UnusablePrimary(GroupId),
    /// The agent of this group's primary does not report a running server. That may fail only indexed searches.
    UnconfirmedPrimary(GroupId),
    /// The coordinator has no leader, so it would miss the next failover or move.
    NoLeader,
}

/// A summary of a coordinator's impairments. Less is better, and earlier fields take precedence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImpairmentLevel {
    missed_catalog_changes: bool,
    unusable_primaries: u32,
    unconfirmed_primaries: u32,
    no_leader: bool,
}

/// A coordinator's knowledge of the other coordinators.
#[derive(Debug, Clone, Copy)]
pub struct PeerLevels {
    /// The lowest level among the responding peers that accept requests.
    pub best: Option<ImpairmentLevel>,
    /// True if the responding peers and this coordinator are a majority.
    pub has_majority: bool,
}

/// Tracks one coordinator's impairments. Times are on any monotonic clock.
#[derive(Debug, Default)]
pub struct ImpairmentTracker {
    since_ms: BTreeMap<Impairment, u64>,
}

impl ImpairmentTracker {
    /// Replaces the current impairments.
    pub fn observe(&mut self, current: &BTreeSet<Impairment>, now_ms: u64) {
        self.since_ms.retain(|impairment, _| current.contains(impairment));

        for impairment in current {
            self.since_ms.entry(*impairment).or_insert(now_ms);
        }
    }

    /// Returns the level to report to the peers.
    pub fn level(&self) -> ImpairmentLevel {
        ImpairmentLevel::of(self.since_ms.keys())
    }

    /// Returns true if another coordinator is known or likely to serve better.
    pub fn prefers_peer(&self, peers: PeerLevels, now_ms: u64) -> bool {
        // A partition takes away the reports of the very peers that would serve better.
        let current = self.level();
        let lacks_primary = current.unusable_primaries + current.unconfirmed_primaries > 0;
        if !peers.has_majority && (current.missed_catalog_changes || (lacks_primary && current.no_leader)) {
            return true;
        }

        let persistent = self.since_ms.iter().filter(|(_, since_ms)| now_ms >= *since_ms + PERSISTENCE_THRESHOLD_MS);
        let own = ImpairmentLevel::of(persistent.map(|(impairment, _)| impairment));

        peers.best.is_some_and(|best| best < own)
    }
}

impl ImpairmentLevel {
    fn of<'a>(impairments: impl IntoIterator<Item = &'a Impairment>) -> Self {
        let mut level = Self::default();
        for impairment in impairments {
            match impairment {
                Impairment::MissedCatalogChanges => level.missed_catalog_changes = true,
                Impairment::UnusablePrimary(_) => level.unusable_primaries += 1,
                Impairment::UnconfirmedPrimary(_) => level.unconfirmed_primaries += 1,
                Impairment::NoLeader => level.no_leader = true,
            }
        }

        level
    }
}

#[cfg(test)]
mod tests {
    use super::Impairment::{MissedCatalogChanges, NoLeader, UnconfirmedPrimary, UnusablePrimary};
    use super::*;

    const G1: Impairment = UnusablePrimary(GroupId(1));
    const G2: Impairment = UnusablePrimary(GroupId(2));

    /// `peer` is `None` if no peer responds.
    fn prefers_peer(own: &[Impairment], age_ms: u64, peer: Option<&[Impairment]>) -> bool {
        let mut tracker = ImpairmentTracker::default();
        tracker.observe(&own.iter().copied().collect(), 0);

        let peers = PeerLevels { best: peer.map(ImpairmentLevel::of), has_majority: peer.is_some() };
        tracker.prefers_peer(peers, age_ms)
    }

    #[test]
    fn better_peer_is_preferred_once_it_could_have_reported_the_same_fault() {
        assert!(!prefers_peer(&[G1], 2_999, Some(&[])));
        assert!(prefers_peer(&[G1], 3_000, Some(&[])));
        assert!(prefers_peer(&[G1, G2], 3_000, Some(&[G2])));
        assert!(prefers_peer(&[NoLeader], 3_000, Some(&[])));
        assert!(prefers_peer(&[NoLeader, MissedCatalogChanges], 3_000, Some(&[G1])));
    }

    #[test]
    fn equal_or_worse_peer_is_not_preferred() {
        assert!(!prefers_peer(&[G1], 9_000, Some(&[G1])));
        assert!(!prefers_peer(&[G1], 9_000, Some(&[G2])));
        assert!(!prefers_peer(&[G1, NoLeader], 9_000, Some(&[G1, NoLeader])));
        assert!(!prefers_peer(&[NoLeader], 9_000, Some(&[G1])));
    }

    #[test]
    fn unusable_server_outweighs_any_number_of_unreachable_agents() {
        let agents = [1, 2].map(|id| UnconfirmedPrimary(GroupId(id)));

        assert!(prefers_peer(&[G1], 3_000, Some(&agents)));
        assert!(!prefers_peer(&agents, 3_000, Some(&[G1])));
    }

    #[test]
    fn minority_is_ready_only_while_it_serves_everything() {
        assert!(!prefers_peer(&[NoLeader], 9_000, None));
        assert!(prefers_peer(&[NoLeader, G1], 0, None));
        assert!(prefers_peer(&[MissedCatalogChanges], 0, None));
    }

    #[test]
    fn impairment_that_returns_starts_a_new_period() {
        let peers = PeerLevels { best: Some(ImpairmentLevel::default()), has_majority: true };
        let mut tracker = ImpairmentTracker::default();

        tracker.observe(&[G1].into(), 0);
        tracker.observe(&[].into(), 1_000);
        tracker.observe(&[G1].into(), 2_000);
        tracker.observe(&[G1].into(), 4_000);

        assert!(!tracker.prefers_peer(peers, 4_999));
        assert!(tracker.prefers_peer(peers, 5_000));
    }
}
