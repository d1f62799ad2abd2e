//! Monitors recall, the fraction of the true nearest neighbours that a search returns.
//!
//! Recall is measured on demand (`measure`), and estimated continuously by repeating a small
//! fraction of live searches as exact scans (`recheck`). Each coordinator keeps its own recent
//! queries and estimates in memory.

mod estimates;
mod measure;
mod probe;
mod recent;
mod recheck;
mod sample;

use crate::routing::error::RequestError;
use crate::routing::scope::{CollectionScope, RoutingWatch};
use crate::search::{PlannerStatistics, Searcher};
use crate::telemetry::Metrics;
use atoll_core::diagnostics::RecallShortfall;
use atoll_core::routing::RoutingTable;
use atoll_core::routing::grants::{AccessScope, NamespaceGrant};
use atoll_fairness::FairSemaphore;
use atoll_postgres::pool::WorkerPools;
use atoll_proto::CollectionName;
use atoll_proto::api::recall::RecallEstimateList;
use atoll_proto::api::search::SearchProfile;
use estimates::LiveEstimates;
use recent::RecentQueries;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The maximum number of queries that are measured concurrently, across all clients.
const MAX_CONCURRENT_MEASUREMENTS: usize = 2;

/// Measures and estimates the recall of all collections.
pub struct RecallMonitor {
    searcher: Searcher,
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    statistics: Arc<dyn PlannerStatistics>,
    metrics: Metrics,
    /// The fraction of live searches to repeat exactly, from 0 to 1.
    recheck_share: f64,
    recent_queries: RecentQueries,
    estimates: LiveEstimates,
    measurement_permits: FairSemaphore,
    /// Held during a recheck and the pause after it.
    recheck_permit: Arc<Semaphore>,
}

/// The components and settings that a `RecallMonitor` needs.
pub struct RecallMonitorDeps {
    /// Runs the approximate and the exact searches.
    pub searcher: Searcher,
    pub routing_watch: RoutingWatch,
    /// The connection pools, for sampling stored entries.
    pub workers: Arc<WorkerPools>,
    /// The row counts that weight the sample.
    pub statistics: Arc<dyn PlannerStatistics>,
    pub metrics: Metrics,
    /// The fraction of live searches to repeat exactly, from 0 to 1.
    pub recheck_share: f64,
}

impl RecallMonitor {
    /// Creates an instance without recent queries or estimates.
    pub fn new(deps: RecallMonitorDeps) -> Self {
        let RecallMonitorDeps { searcher, routing_watch, workers, statistics, metrics, recheck_share } = deps;
        Self {
            searcher,
            routing_watch,
            workers,
            statistics,
            metrics,
            recheck_share,
            recent_queries: RecentQueries::default(),
            estimates: LiveEstimates::default(),
            measurement_permits: FairSemaphore::new(MAX_CONCURRENT_MEASUREMENTS),
            recheck_permit: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns a collection's estimates from live searches.
    ///
    /// # Errors
    ///
    /// Fails if the collection is not available, or if `grant` does not cover all namespaces.
    pub fn collection_estimates(
        &self,
        collection: &CollectionName,
        grant: &NamespaceGrant,
    ) -> Result<RecallEstimateList, RequestError> {
        let scope = CollectionScope::resolve(&self.routing_watch, collection, grant)?;
        scope.authorize(AccessScope::All)?;

        let estimates = self.estimates.current(&scope.routing).into_iter().filter(|(name, _)| *name == scope.name);
        Ok(RecallEstimateList { estimates: estimates.map(|(_, estimate)| estimate).collect() })
    }

    /// Returns the estimated recall of unfiltered live searches, by collection and profile.
    pub fn unfiltered_estimates(&self, routing: &RoutingTable) -> Vec<(CollectionName, SearchProfile, f64)> {
        let unfiltered = self.estimates.current(routing).into_iter().filter(|(_, estimate)| !estimate.filtered);
        unfiltered.map(|(collection, estimate)| (collection, estimate.profile, estimate.recall)).collect()
    }

    /// Returns the profiles whose live recall is significantly below their target.
    pub fn shortfalls(&self, routing: &RoutingTable) -> Vec<RecallShortfall> {
        self.estimates.shortfalls(routing)
    }
}
