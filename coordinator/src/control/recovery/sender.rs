//! Sends every catalog change to one worker, and records the position of the worker's copy.
//!
//! Every coordinator does this, because an agent acts on a change only after it has stored it. A
//! failover must not stall when only the leader is partitioned from the agent.

use crate::agents::AgentClient;
use atoll_core::recovery::CatalogStatus;
use atoll_core::routing::RoutingTable;
use atoll_proto::internal::catalog_copy::{CatalogCopy, CopyStatus};
use atoll_proto::{WorkerId, error_chain};
use atoll_raft::CatalogNode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// Timeout for a request without a copy. An agent that hangs delays a coordinator's start this long.
const POLL_TIMEOUT: Duration = Duration::from_millis(700);
/// Timeout for a request with a copy, which the agent writes to its disk.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay after a request that failed or did not bring the worker's copy up to date.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// Handle of one worker's task. Dropping it aborts the task.
pub(super) struct CopySender {
    has_attempted: Arc<AtomicBool>,
    _task: AbortOnDropHandle<()>,
}

impl CopySender {
    pub(super) fn start(node: CatalogNode, worker: WorkerId) -> Self {
        let has_attempted = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn(run(node, worker, Arc::clone(&has_attempted)));
        Self { has_attempted, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns true once the first request has succeeded or failed.
    pub(super) fn has_attempted(&self) -> bool {
        self.has_attempted.load(Ordering::Acquire)
    }
}

/// Runs until the catalog node shuts down.
async fn run(node: CatalogNode, worker: WorkerId, has_attempted: Arc<AtomicBool>) {
    let mut routing_watch = node.watch_routing();
    // The copy is large, so it is sent only to an agent that has responded to the previous request.
    let mut is_responsive = false;

    loop {
        let routing = routing_watch.borrow_and_update().clone();
        let may_send = node.comparison().status() == CatalogStatus::Current;
        let copy = (may_send && is_responsive).then(|| routing.catalog_copy());

        let status = exchange(&node, &routing, worker, copy).await;
        has_attempted.store(true, Ordering::Release);
        is_responsive = status.is_some();

        let stored = status.and_then(|status| status.position);
        if stored.is_some() && stored == node.routing_table().catalog.history.latest() {
            let changed = routing_watch.wait_for(|routing| routing.catalog.history.latest() != stored);
            if changed.await.is_err() {
                return;
            }
            continue;
        }

        let has_more_to_send = copy.is_none() || routing_watch.has_changed().unwrap_or(false);
        if !(may_send && is_responsive && has_more_to_send) {
            tokio::select! {
                () = sleep(RETRY_DELAY) => {}
                changed = routing_watch.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Sends `copy` to the worker's agent, and records its response. Returns `None` after a failure.
async fn exchange(
    node: &CatalogNode,
    routing: &RoutingTable,
    id: WorkerId,
    copy: Option<&CatalogCopy>,
) -> Option<CopyStatus> {
    let worker = routing.catalog.workers.get(&id)?;
    let timeout = if copy.is_some() { STORE_TIMEOUT } else { POLL_TIMEOUT };

    let agents = AgentClient::new(node.client().clone());
    let status = match agents.put_catalog_copy(&worker.agent_url, copy, Instant::now() + timeout).await {
        Ok(status) => status,
        Err(error) => {
            // The status cache reports agents that do not respond.
            tracing::debug!(worker = %worker.name, error = error_chain(&error), "failed to update a catalog copy");
            return None;
        }
    };

    // Another agent may have taken over the address.
    if status.name != worker.name {
        return None;
    }

    node.comparison().record(&node.routing_table().catalog, &status, &worker.agent_url);
    Some(status)
}
