//! The control plane: tasks that run on the Raft leader, and cluster diagnostics.

pub mod archive;
pub mod diagnostics;
pub mod failover;
pub mod liveness;
pub mod maintainer;
pub mod moves;
pub mod readiness;
pub mod rebalance;
pub mod reconcile;
pub mod recovery;
pub(crate) mod reembed;
pub mod wal_positions;
