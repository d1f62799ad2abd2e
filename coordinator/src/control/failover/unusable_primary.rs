//! Switches over from a primary whose PostgreSQL no coordinator can use, as behind a wrong firewall rule.
//!
//! The failure detector does not notice such a primary, because its agent and its standbys reach it. The
//! task keeps no state, and proposes only the switchover that an operator could request.

use crate::agents::AgentStatusCache;
use atoll_core::catalog::CatalogCommand;
use atoll_core::failover::plan_switchover;
use atoll_postgres::pool::WorkerPools;
use atoll_proto::{GroupId, error_chain};
use atoll_raft::CatalogNode;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks one group until the task is cancelled.
pub(super) async fn monitor(
    node: CatalogNode,
    status_cache: AgentStatusCache,
    pools: Arc<WorkerPools>,
    group: GroupId,
) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(command) = plan(&node, &status_cache, &pools, group).await else { continue };

        tracing::info!(%group, "no coordinator can use the primary's PostgreSQL; requesting a switchover");
        if let Err(error) = node.propose_as_leader(command, Instant::now() + PROPOSE_TIMEOUT).await {
            tracing::info!(%group, error = error_chain(&error), "failed to start a switchover; will retry");
        }
    }
}

/// Returns the switchover to a usable standby, if the primary is unusable for all coordinators.
async fn plan(
    node: &CatalogNode,
    status_cache: &AgentStatusCache,
    pools: &WorkerPools,
    group: GroupId,
) -> Option<CatalogCommand> {
    let routing = node.routing_table();
    let state = routing.catalog.groups.get(&group)?.replication.as_ref()?;
    let primary = routing.worker(state.primary.worker)?;
    if !pools.is_unusable(&primary) || !node.peer_levels().has_majority || node.may_any_peer_use(primary.worker) {
        return None;
    }

    for standby in state.in_sync_standbys() {
        let statuses = status_cache.member_statuses(&state.workers);
        let Ok(change) = plan_switchover(state, &statuses, Some(standby.worker)) else { continue };

        // The primary is probed last, in case a fault of both servers has just ended.
        let standby = pools.pool(&routing.worker(standby.worker)?);
        if standby.probe_standby().await && !pools.pool(&primary).probe_primary().await {
            return Some(CatalogCommand::ChangeGroup { id: group, decided_at: state.changed_at, change });
        }
    }

    None
}
