//! The replicated catalog. All coordinators form one Raft group, built on openraft. No openraft
//! type is exposed outside this crate.
//!
//! - [`CatalogNode`] is the handle for reading the routing table, proposing commands and changing
//!   the membership. [`LeaderTasks`] runs background tasks on the leader.
//! - `start` opens the data directory and starts Raft. `address` handles changed addresses.
//! - `first_start` creates or joins a cluster if the data directory is empty.
//! - `rejoin` has the safety checks for a restart, and `--force-new-cluster`.
//! - `comparison` stops all changes while the workers may have a newer catalog.
//! - `propose` sends commands to the leader. `membership` adds and removes coordinators.
//! - `membership_status` detects this coordinator's removal. `peer_health` polls the others.
//! - `network` sends Raft RPCs, and `receive` handles them.
//! - `storage` has the log, the snapshot, the state machine and the identity file.

mod address;
mod comparison;
mod first_start;
mod leader_tasks;
mod membership;
mod membership_status;
mod network;
mod node;
mod peer_health;
mod propose;
mod receive;
mod rejoin;
mod start;
mod storage;
mod types;

#[cfg(test)]
mod node_tests;

pub use comparison::SharedComparison;
pub use first_start::lacks_identity;
pub use leader_tasks::LeaderTasks;
pub use membership::{MembershipError, REMOVE_PATH, RemoveCoordinatorRequest, RequestOrigin};
pub use network::{APPEND_PATH, SNAPSHOT_PATH, VOTE_PATH};
pub use node::{CatalogNode, NodeStopReason};
pub use peer_health::{HEALTH_PATH, PeerHealth};
pub use propose::{CommittedCommand, ForwardedCommand, PROPOSE_PATH, ProposeError};
pub use start::REJOIN_HINT;
pub use start::{FirstStart, RaftSettings, RaftStartError};
pub use storage::identity::IdentityFileError;
pub use storage::log_store::OpenLogError;
pub use storage::snapshot_file::ReadSnapshotError;

/// The default `RUST_LOG` directives for openraft. Its core warns about late messages, which are
/// harmless and occur even in a first start.
pub const LOG_DIRECTIVES: &str = "openraft=warn,openraft::core::raft_core=error";
