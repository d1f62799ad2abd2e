//! Work on the server that goes on beside requests: expired rows are deleted. It takes as long as it takes, so it is no part of applying a
//! desired state, and is done again and again.

use crate::desired::apply::Applier;
use crate::pg::connect::PgError;
use crate::pg::sweep;
use crate::stop::Stop;
use crate::worker::Worker;
use atoll_proto::agent::{DesiredState, REFERENCE_SCHEMA};
use atoll_proto::chain;
use std::sync::Arc;
use std::time::Duration;

const ROUND_EVERY: Duration = Duration::from_secs(60);
/// After a round that may have left some. Else a table whose rows expire faster than rounds take them would grow for ever.
const GO_ON_AFTER: Duration = Duration::from_secs(1);
const SWEEP_STATEMENT_LIMIT: Duration = Duration::from_secs(30);

/// The schemas that a desired state speaks of. Others, such as those of shards that moved away, are left alone.
pub fn schemas_of(desired: &DesiredState) -> Vec<String> {
    desired.shard_schemas().into_iter().chain([REFERENCE_SCHEMA.to_owned()]).collect()
}

/// Deletes expired rows each minute, and sooner while there are many, until `stop`.
pub async fn sweep_expired(worker: Arc<Worker>, applier: Arc<Applier>, mut stop: Stop) {
    let current = applier.current();
    let mut pause = ROUND_EVERY;
    loop {
        tokio::select! {
            _ = tokio::time::sleep(pause) => pause = ROUND_EVERY,
            () = stop.told() => return,
        }
        let desired = current.borrow().clone();
        let Some(desired) = desired else {
            continue;
        };
        if worker.server.ready().is_err() {
            continue;
        }
        match sweep_round(&worker, &desired).await {
            Ok(0) => {}
            Ok(rows) => {
                tracing::debug!(rows, "expired rows deleted");
                if rows >= sweep::TABLE_ROWS_MAX {
                    pause = GO_ON_AFTER;
                }
            }
            Err(error) if error.is_gone() => tracing::debug!(error = chain(&error), "dropped in the meantime"),
            Err(error) => tracing::warn!(error = chain(&error), "expired rows not deleted, trying again later"),
        }
    }
}

async fn sweep_round(worker: &Worker, desired: &DesiredState) -> Result<u64, PgError> {
    let session = worker.target().connect(SWEEP_STATEMENT_LIMIT).await?;
    sweep::sweep(&session, &schemas_of(desired)).await
}
