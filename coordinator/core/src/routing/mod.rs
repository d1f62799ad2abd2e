//! Routes an entry to the server and schema that store it.
//!
//! The shard layout maps an entry to a shard, usually by hashing its namespace, and the catalog's
//! placements map the shard to a group. Groups are not on the hash ring, so adding a group moves no
//! data. The submodules cover authorization (`grants`), replica selection (`replicas`), write
//! retries (`retry`) and the most requested namespaces (`traffic`).

pub mod disk_reserve;
pub mod grants;
pub mod outcome_record;
pub mod replicas;
pub mod request_history;
pub mod retry;
mod table;
pub mod traffic;

pub use table::{PoolerRoute, RoutingTable, ShardRoute, StandbyRoutes, WorkerRoute};
