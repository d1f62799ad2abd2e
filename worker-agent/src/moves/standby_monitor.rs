//! Records an external server's standbys.
//!
//! PostgreSQL forgets a disconnected standby that has no replication slot. A move must still wait
//! for it, because promoting it would lose the moved shard. The record is a row on the server, so it
//! survives restarts of the agent and of PostgreSQL.

use super::sql::standbys;
use crate::postgres::error::PgError;
use crate::server::idle_connection::IdleConnection;
use crate::state::worker::WorkerContext;
use atoll_proto::error_chain;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks for connected standbys until `stop` is cancelled.
pub async fn run(worker: Arc<WorkerContext>, stop: CancellationToken) {
    stop.run_until_cancelled(Box::pin(monitor(&worker))).await;
}

async fn monitor(worker: &WorkerContext) {
    let mut connection = IdleConnection::default();

    loop {
        if worker.server.check_ready().is_ok()
            && let Err(error) = check(worker, &mut connection).await
        {
            // The health check reports a server that is down.
            tracing::debug!(error = error_chain(&error), "failed to check for standbys");
        }

        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn check(worker: &WorkerContext, connection: &mut IdleConnection) -> Result<(), PgError> {
    let session = connection.take(worker, STATEMENT_TIMEOUT).await?;
    standbys::record_connected(&session).await?;

    connection.store(session);
    Ok(())
}
