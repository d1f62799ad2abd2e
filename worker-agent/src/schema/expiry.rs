//! The background task that deletes expired rows (TTL expiry).
//!
//! It runs periodically and apart from applying the desired state, because its duration is
//! unbounded.

use crate::postgres::error::PgError;
use crate::schema::apply::SchemaApplier;
use crate::schema::sql::expired_rows::{self, ExpiryCursors};
use crate::state::index_version::IndexDefinition;
use crate::state::worker::WorkerContext;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::error_chain;
use atoll_proto::internal::agent::{DesiredCollection, DesiredState, REFERENCE_SCHEMA};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a round that deleted at least a batch of rows. Reads must skip expired rows, so
/// a busy table must not accumulate them for a whole interval.
const BACKLOG_DELAY: Duration = Duration::from_secs(1);
/// Interval for scanning each index from its start, which finds the rows that a cursor has skipped.
const CURSOR_RESET_INTERVAL: Duration = Duration::from_mins(5);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the shard schemas in `desired`, plus the schema of the reference (unsharded)
/// collections. Other schemas, such as those of shards that moved away, are excluded.
pub fn served_schemas(desired: &DesiredState) -> Vec<String> {
    desired.shard_schemas().into_iter().chain([REFERENCE_SCHEMA.to_owned()]).collect()
}

/// Deletes expired rows every minute, or sooner while there is a backlog, until `stop` is
/// cancelled.
pub async fn run_expiry_loop(worker: Arc<WorkerContext>, applier: Arc<SchemaApplier>, stop: CancellationToken) {
    let current = applier.current();
    let mut delay = EXPIRY_INTERVAL;
    let mut failures = FailureStreak::default();
    let mut cursors = ExpiryCursors::default();
    let mut reset_at = Instant::now();

    loop {
        tokio::select! {
            _ = tokio::time::sleep(delay) => delay = EXPIRY_INTERVAL,
            () = stop.cancelled() => return,
        }

        let desired = current.borrow().clone();
        let Some(desired) = desired else {
            continue;
        };
        if worker.server.check_ready().is_err() {
            continue;
        }

        if reset_at.elapsed() >= CURSOR_RESET_INTERVAL {
            cursors.rewind();
            reset_at = Instant::now();
        }

        match expire_once(&worker, &desired, &mut cursors).await {
            Ok(0) => failures.reset(),
            Ok(rows) => {
                failures.reset();
                tracing::debug!(rows, "deleted expired rows");
                if rows >= expired_rows::BATCH_ROWS {
                    delay = BACKLOG_DELAY;
                }
            }
            Err(error) if error.is_undefined_object() => {
                tracing::debug!(error = error_chain(&error), "a table was dropped during TTL expiry")
            }
            // The health check reports a server that is down.
            Err(error) if error.is_starting_or_stopping() => {}
            Err(error) => log_failure!(failures, error_chain(&error), "failed to delete expired rows; will retry"),
        }
    }
}

async fn expire_once(
    worker: &WorkerContext,
    desired: &DesiredState,
    cursors: &mut ExpiryCursors,
) -> Result<u64, PgError> {
    let session = worker.connect_options().connect(STATEMENT_TIMEOUT).await?;
    expired_rows::delete_expired(&session, &served_schemas(desired), &unindexed_collections(desired), cursors).await
}

/// Returns the names of the collections that have no index in the agent.
fn unindexed_collections(desired: &DesiredState) -> Vec<&str> {
    let is_unindexed = |collection: &&DesiredCollection| IndexDefinition::of(&collection.settings).is_empty();
    desired.collections.iter().filter(is_unindexed).map(|collection| collection.name.as_str()).collect()
}
