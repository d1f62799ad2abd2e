//! The background task that keeps the namespace directory complete and small.
//!
//! Triggers add the directory's entries, and no result depends on this task. It removes the entries of
//! empty namespaces and dropped tables, and covers tables that were restored or had lost a trigger. See
//! `docs/explanation/namespace-directory.md`.

use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use crate::schema::sql::namespace_directory::{self, DirectoryTable};
use crate::state::worker::WorkerContext;
use atoll_common::{FailureStreak, log_failure};
use atoll_proto::error_chain;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const ROUND_INTERVAL: Duration = Duration::from_secs(60);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A table is pruned after one deleted row for this many of its names. That bounds both the share of
/// obsolete entries and the work per deleted row.
const NAMES_PER_DELETED_ROW: u64 = 10;

/// A table's state after its last pruning.
#[derive(Debug, Clone, Copy, Default)]
struct PrunedTable {
    deleted_rows: u64,
    names: u64,
}

/// Maintains the directory every minute while the server is a primary, until `stop` is cancelled.
pub async fn run(worker: Arc<WorkerContext>, stop: CancellationToken) {
    let mut failures = FailureStreak::default();
    let mut pruned = HashMap::new();

    loop {
        let round = async {
            tokio::time::sleep(ROUND_INTERVAL).await;
            maintain_tables(&worker, &mut pruned).await
        };

        match stop.run_until_cancelled(round).await {
            None => return,
            Some(Ok(())) => failures.reset(),
            // The health check reports a server that is down.
            Some(Err(error)) if error.is_starting_or_stopping() || error.is_disconnected() => {}
            Some(Err(error)) => {
                log_failure!(failures, error_chain(&error), "failed to maintain the namespace directory; will retry")
            }
        }
    }
}

/// Runs one round. `pruned` has each table's last pruning, by OID.
async fn maintain_tables(worker: &WorkerContext, pruned: &mut HashMap<i64, PrunedTable>) -> Result<(), PgError> {
    if worker.server.check_ready().is_err() {
        pruned.clear();
        return Ok(());
    }

    let session = worker.connect_options().connect(STATEMENT_TIMEOUT).await?;
    for table in namespace_directory::list_tables(&session).await? {
        match maintain_table(&session, &table, pruned).await {
            Ok(()) => {}
            Err(error) if error.is_connection_unusable() => return Err(error),
            // The table was dropped, renamed or locked. The next round retries.
            Err(error) => tracing::debug!(?table, %error, "skipped a table's part of the namespace directory"),
        }
    }

    Ok(())
}

async fn maintain_table(
    session: &PgSession,
    table: &DirectoryTable,
    pruned: &mut HashMap<i64, PrunedTable>,
) -> Result<(), PgError> {
    let Some(schema) = &table.schema else {
        pruned.remove(&table.oid);
        return namespace_directory::forget(session, table).await;
    };

    if !table.is_covered {
        namespace_directory::cover(session, schema, table).await?;
    }

    // The counter may lack the deletes from before this agent's first round.
    if pruned.get(&table.oid).is_none_or(|last_pruning| last_pruning.is_due(table.deleted_rows)) {
        let names = namespace_directory::prune(session, schema, table).await?;
        pruned.insert(table.oid, PrunedTable { deleted_rows: table.deleted_rows, names });
    }

    Ok(())
}

impl PrunedTable {
    /// Returns true if a table whose counter now shows `deleted_rows` should be pruned again.
    fn is_due(self, deleted_rows: u64) -> bool {
        match deleted_rows.checked_sub(self.deleted_rows) {
            Some(deleted_since) => deleted_since > self.names / NAMES_PER_DELETED_ROW,
            // The counter was reset.
            None => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_is_due_in_proportion_to_the_deleted_rows() {
        assert!(!PrunedTable::default().is_due(0));
        assert!(PrunedTable::default().is_due(1));

        let large = PrunedTable { deleted_rows: 50, names: 1_000 };
        assert!(!large.is_due(150));
        assert!(large.is_due(151));
        assert!(large.is_due(0));
    }
}
