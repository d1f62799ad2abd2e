//! Keeps the removal of a group from making a known loss of rows permanent.

use crate::agents::{AgentClient, AgentStatusCache};
use atoll_core::catalog::{Catalog, Group};
use atoll_proto::GroupId;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::agent::{AgentStatus, FRESH_STATUS_TIMEOUT};
use atoll_raft::CatalogNode;
use std::sync::Arc;
use tokio::time::Instant;

/// Checks that a group has no rows outside the catalog's shards. They may be a shard's only copy.
///
/// # Errors
///
/// Returns `group-in-use` with the names of the schemas.
pub async fn check_no_orphaned_rows(
    node: &CatalogNode,
    status_cache: &AgentStatusCache,
    id: GroupId,
) -> Result<(), Box<Problem>> {
    let catalog = node.routing_table().catalog.clone();
    let Some(group) = catalog.groups.get(&id) else { return Ok(()) };

    let status = primary_status(node, status_cache, &catalog, group).await;
    let Some(status) = status.filter(|status| !status.unplaced_schemas.is_empty()) else { return Ok(()) };

    let detail = format!(
        "group {} has orphaned rows in {}, which may be the only copy of a shard: import or drop them first \
         (see docs/how-to/runbooks/moves.md)",
        group.name,
        status.unplaced_schemas.join(", ")
    );
    Err(Problem::new(ProblemCode::GroupInUse, detail).into())
}

/// Returns the primary's status after a new check of its schemas, or else its last status.
async fn primary_status(
    node: &CatalogNode,
    status_cache: &AgentStatusCache,
    catalog: &Catalog,
    group: &Group,
) -> Option<Arc<AgentStatus>> {
    let agents = AgentClient::new(node.client().clone());
    let deadline = Instant::now() + 2 * FRESH_STATUS_TIMEOUT;

    match agents.fresh_status(&catalog.primary(group).agent_url, deadline).await {
        Ok(status) => Some(Arc::new(status)),
        Err(_) => status_cache.status(group.primary),
    }
}
