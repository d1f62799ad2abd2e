//! Detects network partitions between coordinators and workers.
//!
//! A single coordinator cannot distinguish a failed worker from a failed network path. Coordinators
//! therefore exchange the sets of agents that they can reach. A worker that any coordinator can
//! reach is not down.

use atoll_proto::{CoordinatorId, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The agents that one coordinator can and cannot reach. A worker whose state changed recently is
/// in neither set, because other coordinators may not have observed the change yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentReachability {
    /// Workers whose agents responded to all of the last few polls.
    pub reachable: BTreeSet<WorkerId>,
    /// Workers whose agents responded to none of the last few polls.
    pub unreachable: BTreeSet<WorkerId>,
}

/// Maps each partitioned coordinator to the workers that it cannot reach but another coordinator
/// can.
pub fn find_partitions(
    reports: &BTreeMap<CoordinatorId, AgentReachability>,
) -> BTreeMap<CoordinatorId, BTreeSet<WorkerId>> {
    let is_reachable = |worker: &WorkerId| reports.values().any(|report| report.reachable.contains(worker));

    let mut partitions = BTreeMap::new();
    for (id, report) in reports {
        let workers: BTreeSet<WorkerId> = report.unreachable.iter().copied().filter(is_reachable).collect();
        if !workers.is_empty() {
            partitions.insert(*id, workers);
        }
    }
    partitions
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workers(ids: &[u64]) -> BTreeSet<WorkerId> {
        ids.iter().copied().map(WorkerId).collect()
    }

    #[test]
    fn coordinator_is_partitioned_if_a_peer_reaches_the_worker() {
        let report = |id, reachable: &[u64], unreachable: &[u64]| {
            (CoordinatorId(id), AgentReachability { reachable: workers(reachable), unreachable: workers(unreachable) })
        };
        // Worker 2 is down, and worker 3 has just recovered.
        let reports = [report(1, &[], &[1, 2, 3]), report(2, &[1], &[2]), report(3, &[], &[])].into();
        assert_eq!(find_partitions(&reports), [(CoordinatorId(1), workers(&[1]))].into());
    }
}
