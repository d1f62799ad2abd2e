//! Decides whether this coordinator may act on its catalog, and runs a sender for each worker.

use super::sender::CopySender;
use atoll_core::catalog::Catalog;
use atoll_core::recovery::{CatalogComparison, CatalogStatus};
use atoll_proto::WorkerId;
use atoll_raft::CatalogNode;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// Interval between checks while the catalog is unverified, which delays the start.
const STARTUP_INTERVAL: Duration = Duration::from_millis(25);
/// Interval between checks otherwise. A new result or catalog change is checked immediately.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for a follower to apply a change that a worker already stores. After it, a read barrier
/// settles whether the change exists.
const FOLLOWER_LAG_TIMEOUT: Duration = Duration::from_millis(300);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Handle of the monitor's task. Dropping it aborts the task.
pub struct CatalogMonitor {
    _task: AbortOnDropHandle<()>,
}

impl CatalogMonitor {
    /// Marks the catalog as unverified, and spawns the task. Call this before anything uses `node`.
    pub fn start(node: CatalogNode) -> Self {
        node.comparison().publish(CatalogStatus::Unverified);

        let state = MonitorState { node, senders: BTreeMap::new(), was_verified: false };
        Self { _task: AbortOnDropHandle::new(tokio::spawn(state.run())) }
    }
}

struct MonitorState {
    node: CatalogNode,
    senders: BTreeMap<WorkerId, CopySender>,
    /// True once the status has been current. Workers that join later do not undo that.
    was_verified: bool,
}

impl MonitorState {
    /// Runs until the catalog node shuts down.
    async fn run(mut self) {
        let mut routing_watch = self.node.watch_routing();
        let mut comparison_watch = self.node.comparison().watch();

        loop {
            let catalog = routing_watch.borrow_and_update().catalog.clone();
            self.update_senders(&catalog);

            let comparison = comparison_watch.borrow_and_update().clone();
            if let Some(status) = self.decide(&comparison).await {
                self.publish(status);
            }

            let interval = if self.was_verified { IDLE_INTERVAL } else { STARTUP_INTERVAL };
            tokio::select! {
                changed = routing_watch.changed() => if changed.is_err() { return },
                _ = comparison_watch.changed() => {}
                () = sleep(interval) => {}
            }
        }
    }

    fn update_senders(&mut self, catalog: &Catalog) {
        self.senders.retain(|id, _| catalog.workers.contains_key(id));

        for id in catalog.workers.keys() {
            self.senders.entry(*id).or_insert_with(|| CopySender::start(self.node.clone(), *id));
        }
    }

    /// Returns the status to publish, or `None` to keep the published one.
    async fn decide(&self, comparison: &CatalogComparison) -> Option<CatalogStatus> {
        // Read the flag first, so that the catalog is at least as new as the catch-up.
        let has_caught_up = self.node.has_caught_up();
        let catalog = self.node.routing_table().catalog.clone();

        match comparison.status(&catalog, self.node.comparison().now_ms()) {
            status @ CatalogStatus::Lost(_) => has_caught_up.then_some(status),
            status @ CatalogStatus::Outdated(_) => self.confirm_outdated(comparison, status).await,
            CatalogStatus::Current | CatalogStatus::Unverified if self.was_verified => Some(CatalogStatus::Current),
            // Give every worker the chance to object before the first one confirms the catalog.
            CatalogStatus::Current => self.has_contacted_all(&catalog).then_some(CatalogStatus::Current),
            CatalogStatus::Unverified => {
                (has_caught_up && catalog.workers.is_empty()).then_some(CatalogStatus::Current)
            }
        }
    }

    fn has_contacted_all(&self, catalog: &Catalog) -> bool {
        catalog.workers.keys().all(|id| self.senders.get(id).is_some_and(CopySender::has_attempted))
    }

    /// Returns `status` if the leader's catalog lacks the workers' changes too.
    async fn confirm_outdated(&self, comparison: &CatalogComparison, status: CatalogStatus) -> Option<CatalogStatus> {
        if status == self.node.comparison().status() {
            return None;
        }

        let mut routing_watch = self.node.watch_routing();
        let applied = async {
            routing_watch.wait_for(|routing| comparison.workers_ahead(&routing.catalog).is_empty()).await.is_ok()
        };
        if timeout(FOLLOWER_LAG_TIMEOUT, applied).await.is_ok() {
            return None;
        }

        self.node.catch_up(Instant::now() + CATCH_UP_TIMEOUT).await.ok()?;

        let ahead = comparison.workers_ahead(&self.node.routing_table().catalog);
        (!ahead.is_empty()).then(|| CatalogStatus::Outdated(ahead.into_keys().collect()))
    }

    fn publish(&mut self, status: CatalogStatus) {
        self.was_verified |= status == CatalogStatus::Current;
        if status == self.node.comparison().status() {
            return;
        }

        match status.problem() {
            Some(problem) => {
                tracing::error!(problem, remedy = status.remedy(), "this coordinator changes and serves nothing");
            }
            None => tracing::info!("no worker is known to have a newer catalog"),
        }
        self.node.comparison().publish(status);
    }
}
