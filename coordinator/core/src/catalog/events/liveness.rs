//! The leader's observation of the members that are down, which is the source of outage and election events.

use crate::catalog::{Catalog, CommandOutcome};
use atoll_proto::{CoordinatorId, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A member that has never been observed up may be starting for this long.
const STARTUP_GRACE_MS: u64 = 30_000;

/// A leader's view of the cluster's members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Liveness {
    /// The observer. `None` before the first observation.
    pub leader: Option<CoordinatorId>,
    pub down_coordinators: BTreeSet<CoordinatorId>,
    pub down_workers: BTreeSet<WorkerId>,
}

impl Catalog {
    pub(in crate::catalog) fn record_liveness(&mut self, liveness: Liveness) -> CommandOutcome {
        if self.events.liveness == liveness {
            return CommandOutcome::Unchanged;
        }

        self.events.liveness = liveness;
        CommandOutcome::Done
    }
}

/// Distinguishes the members that are down from those that are still starting.
#[derive(Debug)]
pub struct OutageTracker<Id> {
    /// The time from which each member counts as down if it does not respond.
    expected_from_ms: BTreeMap<Id, u64>,
}

impl<Id> Default for OutageTracker<Id> {
    fn default() -> Self {
        Self { expected_from_ms: BTreeMap::new() }
    }
}

impl<Id: Ord + Copy> OutageTracker<Id> {
    /// Returns the members that are down. `is_up` has all current members. One that is in `recorded_down`
    /// stays down until it responds, so that a restarted leader reports no false recovery.
    pub fn observe(&mut self, is_up: &BTreeMap<Id, bool>, recorded_down: &BTreeSet<Id>, now_ms: u64) -> BTreeSet<Id> {
        self.expected_from_ms.retain(|id, _| is_up.contains_key(id));

        let mut down = BTreeSet::new();
        for (id, is_up) in is_up {
            let expected_from_ms = self.expected_from_ms.entry(*id).or_insert(now_ms + STARTUP_GRACE_MS);
            if *is_up {
                *expected_from_ms = now_ms;
            } else if now_ms >= *expected_from_ms || recorded_down.contains(id) {
                down.insert(*id);
            }
        }

        down
    }
}
