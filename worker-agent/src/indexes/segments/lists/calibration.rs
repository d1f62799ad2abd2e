//! Repeats some real queries against all inverted lists, to measure how many probes they need.

use super::tables::Tables;
use crate::indexes::segments::update::run_blocking;
use crate::state::worker::WorkerContext;
use atoll_index::ListBuilder;
use atoll_proto::error_chain;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause after a round is this many times its duration, which limits the work to 2 % of one CPU.
const PAUSE_FACTOR: u32 = 50;
const MIN_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Measures each collection's latest query in each round, until the future is dropped.
pub(super) async fn run(worker: &WorkerContext) -> Infallible {
    let registry = &worker.indexes.lists;

    loop {
        let started = Instant::now();
        for collection in registry.collections() {
            let Some((query, lists)) = registry.take_query(collection).zip(registry.get(collection)) else { continue };
            let Some(tables) = Tables::of(worker, collection) else { continue };

            // A damaged file records its failure, and its owner then rebuilds it.
            let calibrated = run_blocking(move || Ok(ListBuilder::calibrate(&lists, &tables.indexes, &query))).await;
            if let Err(error) = calibrated.unwrap_or_else(|error| Err(error.into())) {
                tracing::debug!(error = error_chain(&error), "failed to calibrate the inverted lists");
            }
        }

        sleep((started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)).await;
    }
}
