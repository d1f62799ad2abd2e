//! Records failover metrics: how often each group changed its primary, and how long it had none, as
//! observed by this coordinator.
//!
//! A group's generation is a number that increases with each new primary.

use crate::agents::AgentStatusCache;
use crate::telemetry::Metrics;
use atoll_core::routing::RoutingTable;
use atoll_proto::internal::replication::GroupPhase;
use atoll_proto::{Generation, GroupId};
use atoll_raft::CatalogNode;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

/// Interval between checks of the cached agent statuses, which are refreshed once a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Handle of the task that records the failover metrics. Dropping it aborts the task.
pub struct DowntimeMonitor {
    _task: AbortOnDropHandle<()>,
}

impl DowntimeMonitor {
    /// Spawns the task.
    pub fn start(node: CatalogNode, status_cache: AgentStatusCache, metrics: Metrics) -> Self {
        Self { _task: AbortOnDropHandle::new(tokio::spawn(monitor(node, status_cache, metrics))) }
    }
}

/// Detects and times the primary changes of one group.
#[derive(Debug)]
struct DowntimeTracker {
    /// The most recently observed active generation.
    generation: Generation,
    /// The last time at which the primary was known to be serving.
    last_served_at: Instant,
    /// The start of the current outage, and whether it is planned (a switchover).
    outage: Option<(Instant, bool)>,
}

/// A period without a primary that ended with the activation of a new generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FinishedOutage {
    duration: Duration,
    planned: bool,
}

impl DowntimeTracker {
    fn new(generation: Generation, now: Instant) -> Self {
        Self { generation, last_served_at: now, outage: None }
    }

    /// Records the group's current state. Returns the finished outage if the active generation has
    /// changed.
    fn observe(
        &mut self,
        generation: Generation,
        phase: GroupPhase,
        is_serving: bool,
        now: Instant,
    ) -> Option<FinishedOutage> {
        match phase {
            GroupPhase::Steady => {}
            // In a switchover, the primary was serving until now.
            GroupPhase::HandingOver { .. } => self.outage = self.outage.or(Some((now, true))),
            GroupPhase::Fencing { .. } | GroupPhase::Promoting { .. } => {
                self.outage = self.outage.or(Some((self.last_served_at, false)))
            }
        }

        if generation == self.generation {
            if is_serving {
                self.last_served_at = now;
            }
            return None;
        }

        // A watch channel can skip updates, so the whole failover may have happened between two
        // observations.
        let (since, planned) = self.outage.take().unwrap_or((self.last_served_at, false));
        self.generation = generation;
        self.last_served_at = now;

        Some(FinishedOutage { duration: now.saturating_duration_since(since), planned })
    }
}

async fn monitor(node: CatalogNode, status_cache: AgentStatusCache, metrics: Metrics) {
    let mut routing_watch = node.watch_routing();
    let mut ticker = interval(CHECK_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut trackers: BTreeMap<GroupId, DowntimeTracker> = BTreeMap::new();

    loop {
        let routing = routing_watch.borrow_and_update().clone();
        record_outages(&routing, &status_cache, &metrics, &mut trackers);

        tokio::select! {
            changed = routing_watch.changed() => if changed.is_err() { return },
            _ = ticker.tick() => {}
        }
    }
}

fn record_outages(
    routing: &RoutingTable,
    status_cache: &AgentStatusCache,
    metrics: &Metrics,
    trackers: &mut BTreeMap<GroupId, DowntimeTracker>,
) {
    let now = Instant::now();
    trackers.retain(|id, _| routing.catalog.groups.contains_key(id));

    for (id, group) in &routing.catalog.groups {
        let Some(state) = &group.replication else { continue };

        let tracker = trackers.entry(*id).or_insert_with(|| DowntimeTracker::new(group.generation, now));
        let is_serving = status_cache.has_primary(state);
        let Some(outage) = tracker.observe(group.generation, state.phase, is_serving, now) else { continue };

        let kind = if outage.planned { "planned" } else { "lost" };
        let labels = [group.name.as_str(), kind];
        metrics.failovers.with_label_values(&labels).inc();
        metrics.without_primary_seconds.with_label_values(&labels).observe(outage.duration.as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::WorkerId;
    use atoll_proto::internal::replication::{Incarnation, ReplicaId};

    const STANDBY: ReplicaId = ReplicaId { worker: WorkerId(2), incarnation: Incarnation(1) };

    /// Feeds `(ms since start, generation, phase, is_serving)` samples to a tracker. Returns each
    /// outage's duration in milliseconds and whether it was planned.
    fn outages(samples: &[(u64, u64, GroupPhase, bool)]) -> Vec<(u64, bool)> {
        let start = Instant::now();
        let mut tracker = DowntimeTracker::new(Generation(1), start);
        let observe = |(ms, generation, phase, is_serving): &(u64, u64, GroupPhase, bool)| {
            let outage =
                tracker.observe(Generation(*generation), *phase, *is_serving, start + Duration::from_millis(*ms))?;
            Some((u64::try_from(outage.duration.as_millis()).unwrap(), outage.planned))
        };
        samples.iter().filter_map(observe).collect()
    }

    #[test]
    fn unplanned_outage_starts_when_primary_last_served() {
        let fencing = GroupPhase::Fencing { preferred: None };
        let promoting = GroupPhase::Promoting { candidate: STANDBY };
        let steady = GroupPhase::Steady;
        let finished = outages(&[
            (500, 1, steady, true),
            (1_000, 1, steady, false),
            (3_400, 1, fencing, false),
            (3_600, 1, promoting, false),
            (4_000, 2, steady, false),
            (4_500, 2, steady, true),
        ]);
        assert_eq!(finished, [(3_500, false)]);
    }

    #[test]
    fn planned_outage_starts_with_the_handover() {
        let handing_over = GroupPhase::HandingOver { to: STANDBY };
        let fencing = GroupPhase::Fencing { preferred: Some(STANDBY) };
        let finished = outages(&[
            (500, 1, GroupPhase::Steady, true),
            (900, 1, handing_over, true),
            (1_500, 1, fencing, false),
            (2_000, 2, GroupPhase::Steady, false),
        ]);
        assert_eq!(finished, [(1_100, true)]);
    }

    #[test]
    fn only_a_generation_change_counts_as_a_failover() {
        assert_eq!(outages(&[(500, 1, GroupPhase::Steady, false), (9_000, 1, GroupPhase::Steady, true)]), []);
        assert_eq!(
            outages(&[(500, 1, GroupPhase::Steady, true), (800, 2, GroupPhase::Steady, false)]),
            [(300, false)],
            "the intermediate phases were not observed"
        );
    }
}
