//! The status and identity that the agent's tasks share.

pub mod catalog_store;
pub mod identity;
pub mod index_registry;
pub mod index_version;
pub mod issues;
pub(crate) mod list_registry;
pub(crate) mod lock_file;
pub mod server_info;
pub mod status;
pub mod wal_tracker;
pub mod worker;
