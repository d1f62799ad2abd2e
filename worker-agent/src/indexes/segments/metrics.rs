//! Computes the gauges of the indexes. Each gauge covers the quantized and the text parts together.

use super::lists;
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

    set_list_gauges(worker);

    for state in [Ready, Building, Unavailable] {
        let tables = statuses.iter().filter(|status| status.state == state).count();
        metrics.index_tables.with_label_values(&[state.as_str()]).set(tables as i64);
    }
}

/// Sets the rows of each collection's inverted lists, and adds their size to that of its indexes.
fn set_list_gauges(worker: &WorkerContext) {
    let WorkerContext { metrics, indexes, .. } = worker;
    metrics.index_list_rows.reset();

    for collection in indexes.desired().iter().flat_map(|desired| &desired.collections) {
        let Some(collection_lists) = indexes.lists.get(collection.id) else { continue };
        let rows = lists::listed_rows(worker, collection.id, &collection_lists);

        let label = [collection.name.as_str()];
        metrics.index_list_rows.with_label_values(&label).set(rows.cast_signed());
        metrics.index_bytes.with_label_values(&label).add(collection_lists.bytes().cast_signed());
    }
}
