//! The coordinator's part of point-in-time recovery. See `docs/explanation/point-in-time-recovery.md`.
//!
//! - [`ClusterArchive`] reads the groups' archives, starts base backups and creates restore points.
//! - [`RestoreDriver`] restores a new cluster from an archive, while its first coordinator starts.

mod backups;
mod restore;

pub use atoll_core::restore::{GroupProgress, RestoreError, RestoreTarget};
pub use backups::ClusterArchive;
pub use restore::{RestoreDriver, RestoreFlags, RestoreProgress, RestoreStartError};

use crate::agents::AgentClient;
use atoll_core::routing::RoutingTable;
use atoll_proto::{GroupId, error_chain};
use futures::future::join_all;
use tokio::time::Instant;

/// Makes the archiving primaries of `groups` apply the catalog of `routing`, which puts a copy of it in
/// their WAL. Returns the first failure as a message.
pub(super) async fn store_catalog(
    agents: &AgentClient,
    routing: &RoutingTable,
    groups: &[GroupId],
    deadline: Instant,
) -> Result<(), String> {
    let mut calls = Vec::new();
    for id in groups {
        let Some(group) = routing.catalog.groups.get(id) else { continue };
        let primary = routing.catalog.primary(group);
        let Some(desired) = routing.desired_state(group.primary).filter(|_| primary.archives) else { continue };

        calls.push(async move {
            let result = agents.put_desired_state(&primary.agent_url, &desired, deadline).await;
            result.map_err(|error| format!("group {} did not store the catalog: {}", group.name, error_chain(&error)))
        });
    }

    join_all(calls).await.into_iter().try_for_each(|result| result.map(drop))
}
