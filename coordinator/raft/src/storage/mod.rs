//! Raft's durable state: the log, the snapshot, the state machine and the node's identity.

pub(crate) mod identity;
pub(crate) mod log_store;
pub(crate) mod log_writer;
pub(crate) mod snapshot_file;
pub(crate) mod state_machine;
#[cfg(test)]
mod tests;

/// Permissions of all files. The catalog contains the API keys' hashes and the SQL logins' verifiers.
const FILE_MODE: u32 = 0o600;
