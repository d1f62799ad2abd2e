//! Raft's durable state: the log, the snapshot, the state machine and the node's identity.

pub(crate) mod identity;
pub(crate) mod log_store;
pub(crate) mod log_writer;
pub(crate) mod snapshot_file;
pub(crate) mod state_machine;
#[cfg(test)]
mod tests;

/// Permissions of the identity and snapshot files before the umask applies, as for the log file.
const FILE_MODE: u32 = 0o666;
