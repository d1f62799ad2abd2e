//! Executes shard moves on the Raft leader. `atoll_core::moves` decides each step, and this module
//! sends it to an agent or commits it to the catalog. `docs/explanation/moves.md` describes the
//! protocol.
//!
//! The leader runs one `driver` task per open job, and aborts it when it loses the leadership. The
//! next leader resumes from the job's phase in the catalog. `driver` lists what a crash leaves behind.

mod driver;
mod write_pause;

use crate::agents::AgentClient;
use atoll_core::catalog::Catalog;
use atoll_raft::{CatalogNode, LeaderTasks};
use std::time::Duration;

/// Runs one task per unfinished move while this coordinator is the leader. A failed step is retried
/// after `retry_delay`.
pub fn start(node: CatalogNode, retry_delay: Duration) -> LeaderTasks {
    let agents = AgentClient::with_relays(&node);

    let open_jobs = |catalog: &Catalog| {
        let open = catalog.moves.iter().filter(|(_, job)| job.is_open());
        open.map(|(id, _)| *id).collect::<Vec<_>>()
    };

    LeaderTasks::start(node.clone(), open_jobs, move |id| driver::drive(node.clone(), agents.clone(), id, retry_delay))
}
