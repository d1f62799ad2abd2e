//! Computes the gauges of the indexes. Each gauge covers the quantized and the text parts together.

use crate::state::index_version::IndexPart;
use crate::state::worker::WorkerContext;
use atoll_proto::internal::index::AgentIndexState::{Building, Ready, Unavailable};

/// Sets the gauges to the current state of the indexes. The agent calls this at each scrape.
pub fn update_gauges(worker: &WorkerContext) {
    let WorkerContext { metrics, indexes, .. } = worker;
    let is_primary = worker.server.check_ready().is_ok();
    let statuses = IndexPart::ALL.map(|part| indexes.status(part, is_primary)).concat();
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
    for state in [Ready, Building, Unavailable] {
        let tables = statuses.iter().filter(|status| status.state == state).count();
        metrics.index_tables.with_label_values(&[state.as_str()]).set(tables as i64);
    }
}
