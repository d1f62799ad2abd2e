//! Records the latency of each shard's reads and writes. Searches record theirs in `search`.

use crate::routing::scope::ShardTarget;
use crate::telemetry::Metrics;
use atoll_proto::Distribution;
use std::sync::Arc;
use tokio::time::Instant;

/// The `shard_query_latency_seconds` series of one query type.
#[derive(Clone)]
pub struct ShardLatency {
    metrics: Arc<Metrics>,
    query_type: &'static str,
}

impl ShardLatency {
    /// Returns the recorder for gets, lists and counts.
    pub fn reads(metrics: &Metrics) -> Self {
        Self { metrics: Arc::new(metrics.clone()), query_type: "read" }
    }

    /// Returns the recorder for writes, deletes and the batches of imports.
    pub fn writes(metrics: &Metrics) -> Self {
        Self { metrics: Arc::new(metrics.clone()), query_type: "write" }
    }

    /// Records a successful call to `target` that began at `started`.
    pub(crate) fn record(&self, target: &ShardTarget, started: Instant) {
        // The shard in a reference collection's route is a placeholder.
        if target.table.settings.distribution != Distribution::Hash {
            return;
        }

        let shard = target.route.shard.to_string();
        let labels = [shard.as_str(), self.query_type];
        self.metrics.shard_seconds.with_label_values(&labels).observe(started.elapsed().as_secs_f64());
    }
}
