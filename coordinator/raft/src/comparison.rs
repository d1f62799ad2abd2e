//! Shares the comparison of the catalog with the workers' copies, and stops an outdated catalog from
//! changing. The coordinator's `control::recovery` feeds the comparison and publishes the
//! status.

use super::node::CatalogNode;
use atoll_core::catalog::Catalog;
use atoll_core::recovery::{CatalogComparison, CatalogStatus, CopyPositions};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::catalog_copy::CopyStatus;
use atoll_proto::{WorkerId, WorkerName};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Time that a request waits for the first comparison, which normally takes milliseconds.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Time that a request waits for a worker to store the catalog change that the request made.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the comparison and its status. Clones share both.
#[derive(Debug, Clone)]
pub struct SharedComparison {
    comparison: watch::Sender<CatalogComparison>,
    status: watch::Sender<CatalogStatus>,
    started_at: Instant,
}

impl SharedComparison {
    pub(super) fn new() -> Self {
        Self {
            comparison: watch::Sender::default(),
            status: watch::Sender::new(CatalogStatus::Current),
            started_at: Instant::now(),
        }
    }

    /// Records the copy of the agent at `agent_url`.
    pub fn record(&self, catalog: &Catalog, status: &CopyStatus, agent_url: &str) {
        let now_ms = self.now_ms();
        self.comparison.send_modify(|comparison| comparison.record(catalog, status, agent_url, now_ms));
    }

    /// Adds the results of another coordinator.
    pub(super) fn merge(&self, catalog: &Catalog, peer: &CopyPositions) {
        self.comparison.send_modify(|comparison| comparison.merge(catalog, peer));
    }

    /// Records that an operator has accepted the catalog.
    pub fn accept(&self) {
        self.comparison.send_modify(CatalogComparison::accept);
    }

    /// Records that an operator lets a worker confirm its group's state without the other members.
    pub fn accept_survivor(&self, survivor: WorkerId) {
        self.comparison.send_modify(|comparison| comparison.accept_survivor(survivor));
    }

    /// Returns a copy of the recorded results.
    pub fn snapshot(&self) -> CatalogComparison {
        self.comparison.borrow().clone()
    }

    /// Subscribes to the recorded results.
    pub fn watch(&self) -> watch::Receiver<CatalogComparison> {
        self.comparison.subscribe()
    }

    /// Returns the workers of other clusters that have recently tried to register.
    pub fn foreign_workers(&self, catalog: &Catalog) -> Vec<WorkerName> {
        self.comparison.borrow().foreign_workers(catalog, self.now_ms())
    }

    /// Returns the time on the comparison's clock.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the published status.
    pub fn status(&self) -> CatalogStatus {
        self.status.borrow().clone()
    }

    /// Subscribes to the published status.
    pub fn watch_status(&self) -> watch::Receiver<CatalogStatus> {
        self.status.subscribe()
    }

    /// Publishes the status, which requests and leader tasks obey from then on.
    pub fn publish(&self, status: CatalogStatus) {
        self.status.send_replace(status);
    }

    /// Checks that this coordinator may act on its catalog. Waits briefly for the first comparison.
    ///
    /// # Errors
    ///
    /// Returns a retryable problem that names the operator's next step.
    pub async fn check_current(&self) -> Result<(), Box<Problem>> {
        if *self.status.borrow() == CatalogStatus::Current {
            return Ok(());
        }

        let mut updates = self.watch_status();
        let verified = async { updates.wait_for(|status| *status != CatalogStatus::Unverified).await.is_ok() };
        let _ = timeout(VERIFICATION_TIMEOUT, verified).await;

        let status = self.status();
        let Some(problem) = status.problem() else { return Ok(()) };
        let code =
            if status == CatalogStatus::Unverified { ProblemCode::NoLeader } else { ProblemCode::CatalogOutdated };
        Err(Problem::new(code, format!("{problem}; {}", status.remedy())).into())
    }
}

impl CatalogNode {
    /// Returns the comparison of the catalog with the workers' copies.
    pub fn comparison(&self) -> &SharedComparison {
        &self.shared().comparison
    }

    /// Waits until a worker stores the local catalog, so that its changes survive the loss of all
    /// coordinators. Gives up after 1 s, because the changes are committed regardless.
    pub async fn wait_until_copied(&self) {
        let catalog = self.routing_table().catalog.clone();
        let Some(latest) = catalog.history.latest().filter(|_| !catalog.workers.is_empty()) else { return };

        let mut comparison = self.comparison().watch();
        let stored = async { comparison.wait_for(|comparison| comparison.is_stored(latest)).await.is_ok() };
        let _ = timeout(STORE_TIMEOUT, stored).await;
    }
}
