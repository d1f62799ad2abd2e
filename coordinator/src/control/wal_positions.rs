//! Records the WAL positions that agents report when they register. The catalog compares them, and
//! detects a server that was restored to an earlier state.

use atoll_core::catalog::CatalogCommand;
use atoll_proto::GroupId;
use atoll_proto::internal::wal_report::WalReport;
use atoll_raft::CatalogNode;
use std::time::Duration;
use tokio::time::Instant;

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Commits the report if the catalog needs it. Returns at once, so that a catalog without a leader
/// does not delay the registration.
pub fn record(node: &CatalogNode, group: GroupId, report: WalReport) {
    if !node.routing_table().catalog.needs_wal_report(group, &report) {
        return;
    }

    let node = node.clone();
    tokio::spawn(async move {
        let command = CatalogCommand::RecordWal { group, report };
        if let Err(error) = node.propose(command, Instant::now() + PROPOSE_TIMEOUT).await {
            // The agent's next registration repeats the report.
            tracing::debug!(%group, %error, "failed to record a WAL position");
        }
    });
}
