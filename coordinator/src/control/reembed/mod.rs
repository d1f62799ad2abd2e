//! Drives the re-embedding jobs on the maintainer. ADR 0038 describes the protocol.
//!
//! All progress is in the catalog and in the new tables, so a driver can be aborted at any point.

mod driver;
mod reporter;

use crate::agents::AgentStatusCache;
use crate::embedding::Embedders;
use atoll_core::catalog::Catalog;
use atoll_postgres::pool::WorkerPools;
use atoll_proto::CollectionId;
use atoll_raft::{CatalogNode, LeaderTasks};
use driver::Driver;
use reporter::Reporter;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for committing a command to the catalog.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The components that a job uses.
#[derive(Clone)]
pub(crate) struct ReembedDeps {
    pub(crate) node: CatalogNode,
    pub(crate) workers: Arc<WorkerPools>,
    pub(crate) status_cache: AgentStatusCache,
    pub(crate) embedders: Arc<Embedders>,
}

/// Runs a driver for each job while `is_maintainer` is true.
pub(crate) fn start(deps: ReembedDeps, is_maintainer: watch::Receiver<bool>) -> LeaderTasks {
    let node = deps.node.clone();
    LeaderTasks::start_in_role(node, is_maintainer, Catalog::running_reembeds, move |job| drive(deps.clone(), job))
}

/// Returns when the job has finished or was cancelled.
async fn drive(deps: ReembedDeps, job: CollectionId) {
    let reporter = Reporter::new(deps.node.clone(), job);

    tokio::select! {
        () = Box::pin(Driver::new(&deps, job, &reporter).run()) => {}
        () = reporter.run() => {}
    }
}
