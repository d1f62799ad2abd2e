//! Repeats a small fraction of live searches as exact scans in the background, to estimate each
//! profile's recall. Such a repetition is a *recheck*. At most one runs at a time.

use super::RecallMonitor;
use super::estimates::SearchClass;
use crate::routing::scope::CollectionScope;
use crate::search::ExecutedSearch;
use atoll_core::search::recall::HitDistances;
use atoll_core::search::recall_estimate::RecallTransition;
use atoll_proto::api::search::SearchResponse;
use atoll_proto::error_chain;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RECHECK_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_RECHECK_DELAY: Duration = Duration::from_secs(1);
/// The delay after a recheck is at least this multiple of its duration, which bounds the CPU share
/// of rechecks.
const RECHECK_DELAY_FACTOR: u32 = 20;

impl RecallMonitor {
    /// Offers a live search to the sample of recent queries, and rechecks it with probability
    /// `recheck_share`. Skips the recheck if the search used no vector index, overrode its profile
    /// or was incomplete, if requests are queued for connections, or if the previous recheck or its
    /// delay is not over.
    pub(crate) fn observe(self: &Arc<Self>, executed: ExecutedSearch, response: &SearchResponse) {
        let ExecutedSearch { scope, search, vector } = executed;
        if search.like.is_none() {
            self.recent_queries.record(&scope, &vector, &search.scope);
        }

        // Every miss among the skipped hits shifts a later page, which would understate the recall.
        if search.offset > 0 {
            return;
        }

        let strategies = response.plan.strategies;
        let used_index = strategies.quantized + strategies.hnsw + strategies.vchordrq > 0;
        let Some(profile) = response.plan.profile.filter(|_| used_index && response.complete) else { return };

        if !rand::random_bool(self.recheck_share.clamp(0.0, 1.0)) || self.workers.has_waiters() {
            return;
        }
        let Ok(permit) = self.recheck_permit.clone().try_acquire_owned() else { return };

        let class = SearchClass { profile, filtered: search.filter.is_some() };
        let monitor = Arc::clone(self);
        let found = HitDistances::new(response.hits.iter().filter_map(|hit| hit.distance));

        tokio::spawn(async move {
            let _permit = permit;
            let started = Instant::now();
            match monitor.ground_truth(&scope, &search, &vector, started + RECHECK_TIMEOUT).await {
                Ok(Some(ground_truth)) if ground_truth.count() > 0 => {
                    monitor.add_sample(&scope, class, &found, &ground_truth)
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(error = error_chain(&error), "failed to repeat a search exactly"),
            }

            sleep((started.elapsed() * RECHECK_DELAY_FACTOR).max(MIN_RECHECK_DELAY)).await;
        });
    }

    /// Adds a recheck to its estimate, and logs when recall falls below its target or recovers.
    fn add_sample(
        &self,
        scope: &CollectionScope,
        class: SearchClass,
        found: &HitDistances,
        ground_truth: &HitDistances,
    ) {
        let found_count = found.count_found(ground_truth);
        let (transition, estimate) = self.estimates.add_recheck(scope, class, found_count, ground_truth.count() as u32);

        let collection = scope.name.as_str();
        let profile = class.profile.as_str();
        let filtered = class.filtered;
        if !filtered {
            self.metrics.recall_samples.with_label_values(&[collection, profile]).inc();
        }

        let recall = estimate.recall().unwrap_or_default();
        let target_recall = estimate.target_recall();
        match transition {
            RecallTransition::Unchanged => {}
            RecallTransition::FellBelowTarget => {
                tracing::warn!(collection, profile, filtered, recall, target_recall, "recall is below its target")
            }
            RecallTransition::Recovered => {
                tracing::info!(collection, profile, filtered, recall, target_recall, "recall meets its target again")
            }
        }
    }
}
