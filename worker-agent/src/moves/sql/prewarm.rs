//! Loads the HNSW indexes of a moving shard's copy into the target's cache before the cutover.
//!
//! An HNSW scan reads random pages, so the first searches on a cold server are slow. Not every
//! server has `pg_prewarm`, so this module runs sample searches, which read the pages that real
//! ones will.

use super::indexes::CopyIndexPlan;
use crate::postgres::error::PgError;
use crate::postgres::quoting::qualified;
use crate::postgres::session::PgSession;
use atoll_proto::internal::agent::DesiredCollection;
use atoll_proto::internal::moves::MoveSpec;
use atoll_proto::{Metric, error_chain};
use std::time::{Duration, Instant};

/// The limit for all indexes together. One index may use half of the remaining time.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// A table gets one sample search per this many rows, because a search visits several hundred rows.
const ROWS_PER_SEARCH: u64 = 200;
const MIN_SEARCHES: u64 = 10;
const MAX_SEARCHES: u64 = 2_000;

/// Warms up every HNSW index of the copies, and changes the session's settings. Errors are only
/// logged, because a cold copy is still correct.
pub async fn warm(session: &PgSession, spec: &MoveSpec, indexes: &CopyIndexPlan) {
    let started_at = Instant::now();
    for (schema, collection, rows) in indexes.hnsw_tables() {
        let timeout = WARM_UP_TIMEOUT.saturating_sub(started_at.elapsed()) / 2;
        if let Err(error) = warm_table(session, schema, collection, rows, timeout).await {
            let id = spec.id;
            let collection = &collection.name;
            tracing::info!(%id, %collection, error = error_chain(&error), "failed to warm up an HNSW index");
        }
    }
}

async fn warm_table(
    session: &PgSession,
    schema: &str,
    collection: &DesiredCollection,
    rows: u64,
    timeout: Duration,
) -> Result<(), PgError> {
    // Disabling sorts makes the planner use the HNSW index to order rows by distance.
    let settings = format!(
        "set enable_sort = off; set hnsw.ef_search = 100; set max_parallel_workers_per_gather = 0;
         set statement_timeout = {}",
        timeout.as_millis().max(1)
    );
    session.run("prepare to warm up an HNSW index", &settings).await?;

    let table = qualified(schema, collection.name.as_str());
    let operator = match collection.settings.metric {
        Metric::Cosine => "<=>",
        Metric::L2 => "<->",
        Metric::Dot => "<#>",
    };
    let searches = (rows / ROWS_PER_SEARCH).clamp(MIN_SEARCHES, MAX_SEARCHES);
    let percent = (100.0 * searches as f64 / rows.max(1) as f64).min(100.0);

    let statement = format!(
        "select count(found.key)
           from (select embedding from {table} tablesample system ({percent}) repeatable (1)
                  where embedding is not null) as sampled
          cross join lateral (select key from {table} order by embedding {operator} sampled.embedding limit 10) as found"
    );
    session.run("warm up an HNSW index", &statement).await
}
