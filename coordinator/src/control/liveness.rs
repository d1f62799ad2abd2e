//! Records elections and the members' outages in the catalog, which turns them into events.
//!
//! Every coordinator observes the members, so that a new leader knows which of them were up before.

use super::diagnostics::Diagnostics;
use crate::agents::AgentStatusCache;
use atoll_core::catalog::{CatalogCommand, Liveness, OutageTracker};
use atoll_raft::CatalogNode;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Spawns the task. Dropping the handle aborts it.
pub fn start(node: CatalogNode, status_cache: AgentStatusCache, diagnostics: Diagnostics) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(run(node, status_cache, diagnostics)))
}

async fn run(node: CatalogNode, status_cache: AgentStatusCache, diagnostics: Diagnostics) {
    let started = Instant::now();
    let mut coordinator_outages = OutageTracker::default();
    let mut worker_outages = OutageTracker::default();

    loop {
        sleep(CHECK_INTERVAL).await;

        let routing = node.routing_table();
        let recorded = &routing.catalog.events.liveness;
        let now_ms = started.elapsed().as_millis() as u64;

        let coordinators: BTreeMap<_, _> =
            node.cluster_info().coordinators.iter().map(|coordinator| (coordinator.id, coordinator.up)).collect();
        // A worker that other coordinators can reach is not down.
        let partitioned = diagnostics.partitioned_workers();
        let workers: BTreeMap<_, _> = routing
            .catalog
            .workers
            .keys()
            .map(|id| (*id, status_cache.is_up(*id) || partitioned.contains(id)))
            .collect();

        let liveness = Liveness {
            leader: Some(node.id()),
            down_coordinators: coordinator_outages.observe(&coordinators, &recorded.down_coordinators, now_ms),
            down_workers: worker_outages.observe(&workers, &recorded.down_workers, now_ms),
        };
        if liveness == *recorded || !node.is_confirmed_leader() {
            continue;
        }

        let command = CatalogCommand::RecordLiveness { liveness };
        if let Err(error) = node.propose_as_leader(command, Instant::now() + PROPOSE_TIMEOUT).await {
            tracing::debug!(%error, "failed to record the members' liveness; will retry");
        }
    }
}
