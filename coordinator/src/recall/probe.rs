//! Runs probes: internal searches for measuring recall, of which only the distances and timing are
//! used.

use super::RecallMonitor;
use crate::routing::error::RequestError;
use crate::routing::replicas::ReadPolicy;
use crate::routing::scope::CollectionScope;
use crate::routing::search_request::ValidatedSearch;
use atoll_core::search::recall::HitDistances;
use atoll_proto::Vector;
use atoll_proto::api::search::PartialResultPolicy;
use std::time::Duration;
use tokio::time::Instant;

/// An exact search that finishes within this time is trusted even if there were concurrent writes,
/// because few rows can change in that time.
const FAST_SEARCH_THRESHOLD: Duration = Duration::from_secs(2);

/// The result of one probe.
pub(super) struct ProbeResult {
    pub(super) hits: HitDistances,
    /// The search's total duration.
    pub(super) duration_ms: f64,
    /// The largest `hnsw.ef_search` of a shard, if an HNSW index was used.
    pub(super) ef: Option<u32>,
}

impl RecallMonitor {
    /// Runs one search, bypassing the result cache.
    pub(super) async fn probe(
        &self,
        scope: &CollectionScope,
        search: &ValidatedSearch,
        vector: &Vector,
        deadline: Instant,
    ) -> Result<ProbeResult, RequestError> {
        let response = self.searcher.search_uncached(scope, search, vector, deadline).await?;
        let hits = HitDistances::new(response.hits.iter().filter_map(|hit| hit.distance));

        Ok(ProbeResult { hits, duration_ms: response.timings.total_ms, ef: response.plan.ef })
    }

    /// Repeats a search that has just run as an exact scan, and returns the true nearest distances.
    ///
    /// Returns `None` if the scan was slow and this coordinator wrote to the collection meanwhile.
    /// Rows that did not exist during the original search would otherwise count as missed.
    pub(super) async fn ground_truth(
        &self,
        scope: &CollectionScope,
        search: &ValidatedSearch,
        vector: &Vector,
        deadline: Instant,
    ) -> Result<Option<HitDistances>, RequestError> {
        let exact = ValidatedSearch {
            exact: true,
            include: Default::default(),
            read_policy: ReadPolicy::default(),
            // A partial result would omit true neighbours.
            partial: PartialResultPolicy::default(),
            explain: false,
            is_background: true,
            ..search.clone()
        };

        let started = Instant::now();
        let is_unmodified = self.searcher.watch_unmodified(scope);
        let result = self.probe(scope, &exact, vector, deadline).await?;

        let is_trusted = started.elapsed() < FAST_SEARCH_THRESHOLD || is_unmodified();
        Ok(is_trusted.then_some(result.hits))
    }
}
