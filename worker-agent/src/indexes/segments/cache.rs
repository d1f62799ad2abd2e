//! Refreshes the cache of the index files' most frequently read parts.

use crate::state::worker::WorkerContext;
use atoll_index::Store;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// With this interval, a part that is no longer read leaves the cache within about 5 minutes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// The cache may use the worker's memory divided by this. PostgreSQL and the page cache need the rest.
const MEMORY_DIVISOR: u64 = 16;
const DEFAULT_BUDGET_BYTES: u64 = 64 << 20;

/// Runs until the future is dropped. `memory_bytes` is the worker's share of its machine, if known.
pub(super) async fn refresh(worker: &WorkerContext, store: &Arc<Store>, memory_bytes: Option<u64>) -> Infallible {
    let budget_bytes = memory_bytes.map_or(DEFAULT_BUDGET_BYTES, |bytes| bytes / MEMORY_DIVISOR);

    loop {
        sleep(REFRESH_INTERVAL).await;

        let store = Arc::clone(store);
        if let Ok(cached_bytes) = spawn_blocking(move || store.refresh_cache(budget_bytes)).await {
            worker.metrics.index_cache_bytes.set(cached_bytes.cast_signed());
        }
    }
}
