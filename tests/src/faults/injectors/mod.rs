//! Fault injectors: signals and restarts, network partitions, failpoints, and a throttled copy.

pub(crate) mod failpoints;
pub(crate) mod network;
pub(crate) mod processes;
pub(crate) mod slow_copy;

pub use failpoints::Failpoint;
pub use processes::{agent_pid, coordinator_name, coordinator_pid, kill_workers, restart_member};
