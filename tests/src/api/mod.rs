//! Clients for Atoll's HTTP API and CLI, and helpers built on them.

pub mod client;
pub mod command_line;
pub mod entries;
pub mod findings;
pub mod indexes;
pub mod keys;
pub mod mcp;
pub mod operations;
