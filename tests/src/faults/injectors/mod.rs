//! Fault injectors: signals and restarts, network partitions, failpoints, a throttled copy, a
//! stalled disk and a reused address.

pub(crate) mod failpoints;
pub mod network;
pub(crate) mod processes;
pub(crate) mod slow_copy;
mod stalled_disk;
mod switched_address;

pub use failpoints::Failpoint;
pub use processes::{agent_pid, coordinator_name, coordinator_pid, kill_workers, restart_member};
pub use stalled_disk::StalledDisk;
pub use switched_address::SwitchedAddress;
