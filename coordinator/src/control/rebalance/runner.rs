//! The leader task that drives a rebalance run, which is the execution of a plan. It starts each
//! planned move, or skips it if a move that it depends on has failed. The catalog's state machine
//! records the outcomes.

use super::can_acknowledge_writes;
use crate::agents::AgentStatusCache;
use atoll_common::{FailureStreak, log_failure};
use atoll_core::catalog::Group;
use atoll_raft::CatalogNode;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Timeout for committing a command to the catalog.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed proposal.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Polling interval while no move can start. A move starts only if its source and target groups can
/// acknowledge writes, which can change without a catalog update.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Handle of the task. Dropping it aborts the task, which is safe at any point: the next leader
/// resumes from the run's state in the catalog.
pub struct PlanRunner {
    _task: AbortOnDropHandle<()>,
}

impl PlanRunner {
    /// Spawns the task, which is idle unless this coordinator is the leader.
    pub fn start(node: CatalogNode, status_cache: AgentStatusCache) -> Self {
        let task = tokio::spawn(async move { node.while_leading(|| start_planned_moves(&node, &status_cache)).await });
        Self { _task: AbortOnDropHandle::new(task) }
    }
}

/// Runs until it is cancelled or the catalog node shuts down.
async fn start_planned_moves(node: &CatalogNode, status_cache: &AgentStatusCache) {
    let mut routing_watch = node.watch_routing();
    let mut failures = FailureStreak::default();

    loop {
        let is_writable = |group: &Group| can_acknowledge_writes(status_cache, group);
        let next = routing_watch.borrow_and_update().catalog.next_rebalance_command(is_writable);
        let Some(command) = next else {
            if let Ok(Err(_)) = timeout(RECHECK_INTERVAL, routing_watch.changed()).await {
                return;
            }
            continue;
        };

        // The next routing table's catalog shows the outcome. An outdated command has no effect.
        if let Err(error) = node.propose_as_leader(command, Instant::now() + PROPOSE_TIMEOUT).await {
            log_failure!(failures, error.to_string(), "failed to start a planned move; will retry");
            sleep(RETRY_DELAY).await;
        } else {
            failures.reset();
        }

        if routing_watch.has_changed().is_err() {
            return;
        }
    }
}
