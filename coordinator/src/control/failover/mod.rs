//! Executes the failover protocol, which is described in `docs/explanation/failover.md`.
//!
//! The Raft leader sends each group's replication state to its members, and they respond with
//! reports. `atoll_core::failover` derives the next state change from those reports.
//!
//! - [`start`] runs a driver for each replicated group, on the leader.
//! - [`DowntimeMonitor`] records failover metrics, on every coordinator.

mod downtime;
mod driver;
mod observations;
mod probe;
mod relay;
mod unusable_primary;
mod verification;

pub use downtime::DowntimeMonitor;
pub use relay::is_any_reachable_via_relay;

use crate::agents::{AgentClient, AgentStatusCache};
use atoll_core::catalog::Catalog;
use atoll_postgres::pool::WorkerPools;
use atoll_raft::{CatalogNode, LeaderTasks};
use std::sync::Arc;
use std::time::Duration;

/// Runs one task per replicated group while this coordinator is the leader. The members' restore
/// nonces, which detect a data directory that was restored from a backup, are recorded in the
/// catalog once per `nonce_interval`.
pub fn start(
    node: CatalogNode,
    status_cache: AgentStatusCache,
    pools: Arc<WorkerPools>,
    nonce_interval: Duration,
) -> LeaderTasks {
    let agents = AgentClient::with_relays(&node);

    let replicated_groups = |catalog: &Catalog| {
        let replicated = catalog.groups.iter().filter(|(_, group)| group.replication.is_some());
        replicated.map(|(id, _)| *id).collect::<Vec<_>>()
    };

    LeaderTasks::start(node.clone(), replicated_groups, move |id| {
        let driver = driver::drive(node.clone(), agents.clone(), id, nonce_interval);
        let monitor = Box::pin(unusable_primary::monitor(node.clone(), status_cache.clone(), Arc::clone(&pools), id));

        async move {
            tokio::select! {
                () = driver => {}
                () = monitor => {}
            }
        }
    })
}
