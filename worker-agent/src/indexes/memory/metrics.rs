//! Computes the gauges of the in-memory indexes. Each gauge covers all kinds of index together.

use crate::state::memory_index::MemoryIndexKind;
use crate::state::worker::WorkerContext;
use atoll_proto::internal::index::AgentIndexState::{Building, OverBudget, Ready, Unavailable};

/// Sets the gauges to the current state of the indexes. The agent calls this at each scrape.
pub fn update_gauges(worker: &WorkerContext) {
    let WorkerContext { metrics, indexes, .. } = worker;
    let is_primary = worker.server.check_ready().is_ok();
    let statuses = MemoryIndexKind::ALL.map(|kind| indexes.status(kind, is_primary)).concat();
    metrics.index_rows.reset();
    metrics.index_bytes.reset();
    metrics.index_lag_seconds.reset();
    for status in &statuses {
        let collection = [status.collection.as_str()];
        metrics.index_rows.with_label_values(&collection).add(status.rows.cast_signed());
        metrics.index_bytes.with_label_values(&collection).add(status.bytes.cast_signed());
        let lag = metrics.index_lag_seconds.with_label_values(&collection);
        lag.set(lag.get().max(status.lag_seconds));
    }
    for state in [Ready, Building, OverBudget, Unavailable] {
        let tables = statuses.iter().filter(|status| status.state == state).count();
        metrics.index_tables.with_label_values(&[state.as_str()]).set(tables as i64);
    }
    metrics.index_memory_limit_bytes.set(indexes.memory_limit_bytes().cast_signed());
}
