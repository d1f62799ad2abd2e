//! The cluster's internal protocols. They are not part of the public API.
//!
//! - [`agent`]: worker registration, desired state and agent status.
//! - [`join`]: adding a coordinator to the Raft cluster.
//! - [`moves`]: the commands of a shard move.
//! - [`quantized`]: candidate requests to an agent's quantized index.
//! - [`replication`]: a group's replication state, and the failover rules for its members.
//! - [`server_issue`]: problems that an agent found on its PostgreSQL server.

pub mod agent;
pub mod join;
pub mod moves;
pub mod quantized;
pub mod replication;
pub mod server_issue;
