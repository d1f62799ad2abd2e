//! The cluster's internal protocols. They are not part of the public API.
//!
//! - [`agent`]: worker registration, desired state and agent status.
//! - [`join`]: adding a coordinator to the Raft cluster.
//! - [`moves`]: the commands of a shard move.
//! - [`index`]: requests to an agent's in-memory indexes.
//! - [`replication`]: a group's replication state, and the failover rules for its members.
//! - [`server_issue`]: problems that an agent found on its PostgreSQL server.

pub mod agent;
pub mod index;
pub mod join;
pub mod moves;
pub mod replication;
pub mod server_issue;
