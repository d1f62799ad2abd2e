//! Finds the sessions whose locks block statements on Atoll's tables, for `atoll doctor`.

use crate::postgres::error::PgError;
use crate::state::worker::WorkerContext;
use atoll_proto::error_chain;
use atoll_proto::internal::server_issue::{IssueKind, ServerIssue, TableLock};
use std::time::Duration;

/// Timeout for connecting and querying. A coordinator waits only slightly longer for the issues.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a primary's blocking locks, or the connection limit that prevents the check. Returns
/// nothing after any other failure, because the health check reports a server that is down.
pub async fn find(worker: &WorkerContext) -> Vec<ServerIssue> {
    if worker.server.check_ready().is_err() {
        return Vec::new();
    }

    let kinds = match tokio::time::timeout(CHECK_TIMEOUT, read_locks(worker)).await {
        Ok(Ok(locks)) => locks.into_iter().map(IssueKind::TableLocked).collect(),
        Ok(Err(error)) => {
            tracing::debug!(error = error_chain(&error), "failed to list table locks");
            let message = error.connection_limit_message();
            Vec::from_iter(message.map(|message| IssueKind::NoFreeConnection { error: message.to_owned() }))
        }
        Err(_) => Vec::new(),
    };

    kinds.into_iter().map(|kind| ServerIssue { kind, corrected_seconds_ago: None }).collect()
}

async fn read_locks(worker: &WorkerContext) -> Result<Vec<TableLock>, PgError> {
    let session = worker.connect_options().connect(CHECK_TIMEOUT).await?;
    let rows = session.query("list the table locks", include_str!("table_locks.sql"), &[]).await?;

    let locks = rows.iter().map(|row| TableLock {
        table: row.get("table_name"),
        mode: row.get("mode"),
        pid: row.get("pid"),
        user: row.get("user_name"),
        application: row.get("application"),
        state: row.get("state"),
        age_seconds: row.get("age_seconds"),
    });
    Ok(locks.collect())
}
