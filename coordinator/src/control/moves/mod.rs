//! Executes shard moves on the Raft leader. `atoll_core::moves` decides each step, and this module
//! sends it to an agent or commits it to the catalog. `docs/explanation/moves.md` describes the
//! protocol.

mod driver;
mod write_pause;

use crate::agents::AgentClient;
use crate::raft::{CatalogNode, LeaderTasks};
use std::time::Duration;

/// Runs one task per unfinished move while this coordinator is the leader. A failed step is retried
/// after `retry_delay`.
pub fn start(node: CatalogNode, retry_delay: Duration) -> LeaderTasks {
    let agents = AgentClient::new(node.client().clone());
    LeaderTasks::start(
        node.clone(),
        |catalog| catalog.moves.iter().filter(|(_, job)| job.is_open()).map(|(id, _)| *id).collect(),
        move |id| driver::drive(node.clone(), agents.clone(), id, retry_delay),
    )
}
