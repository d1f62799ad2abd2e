//! Slows bulk writes down to the speed of the agents' indexes.
//!
//! Every search reads the rows that an index lacks from the table. Without this wait, a fast import
//! would let those rows accumulate until searches miss their deadlines.

use crate::agents::AgentClient;
use crate::routing::scope::{CollectionScope, ShardTarget};
use atoll_proto::internal::index::CatchUpRequest;
use atoll_proto::{IndexKind, error_chain};
use std::time::Duration;
use tokio::time::Instant;

/// The longest wait after one batch of an import. An index that is stuck must not stop the import.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// A batch waits only if it has this many rows for one shard. Smaller writes cannot outrun the index.
const MIN_BATCH_ROWS: usize = 32;
/// A batch waits only if the index lags by more than this.
const MAX_BATCH_LAG: Duration = Duration::from_millis(300);
/// A batch waits for at most this share of its remaining time, and at most `BATCH_TIMEOUT`.
const BATCH_TIME_DIVISOR: u32 = 4;
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until a shard's index has the rows that an import has just committed. The rows that the
/// indexes lack are therefore limited to the batches in flight.
pub(super) async fn throttle_import(agents: &AgentClient, scope: &CollectionScope, target: &ShardTarget) {
    wait_for_index(agents, scope, target, Duration::ZERO, IMPORT_TIMEOUT).await;
}

/// Delays the write of `rows` rows to a shard while the shard's index lags.
pub(super) async fn throttle_batch(
    agents: &AgentClient,
    scope: &CollectionScope,
    target: &ShardTarget,
    rows: usize,
    deadline: Instant,
) {
    if rows >= MIN_BATCH_ROWS {
        let timeout = deadline.saturating_duration_since(Instant::now()) / BATCH_TIME_DIVISOR;
        wait_for_index(agents, scope, target, MAX_BATCH_LAG, timeout.min(BATCH_TIMEOUT)).await;
    }
}

/// A failure only ends the wait, because the write does not depend on the agent.
async fn wait_for_index(
    agents: &AgentClient,
    scope: &CollectionScope,
    target: &ShardTarget,
    max_lag: Duration,
    timeout: Duration,
) {
    let settings = &scope.collection.settings;
    let has_agent_index = settings.index_kind() == IndexKind::Quantized || settings.text_index.is_some();
    let Some(collection) = scope.collection_id().filter(|_| has_agent_index) else { return };

    let request = CatchUpRequest {
        collection,
        schema: target.table.schema().to_owned(),
        max_lag_ms: max_lag.as_millis() as u32,
        timeout_ms: (timeout * 9 / 10).as_millis() as u32,
    };

    tokio::select! {
        result = agents.catch_up(&target.route.primary.agent_url, &request, Instant::now() + timeout) => {
            if let Err(error) = result {
                tracing::debug!(worker = target.pool.worker(), error = error_chain(&error), "failed to wait for an index");
            }
        }
        () = target.pool.superseded() => {}
    }
}
