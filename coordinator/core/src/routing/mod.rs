//! Routes a namespace to the server and schema that store it.
//!
//! A consistent hash ring maps a namespace to a shard, and the catalog's placements map the shard
//! to a group. Groups are not on the ring, so adding a group moves no data. The submodules cover
//! authorization (`grants`), replica selection (`replicas`) and write retries (`retry`).

pub mod grants;
pub mod replicas;
pub mod retry;
mod table;

pub use table::{RoutingTable, ShardRoute, StandbyRoutes, WorkerRoute};
