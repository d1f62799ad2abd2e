//! Value types (IDs, names, vectors, metadata, LSNs, cron schedules) and limits that the public API
//! and the internal protocol share, and helpers for JSON deserialization and error formatting.

pub(crate) mod error_chain;
pub mod exact_number;
pub mod id;
pub mod instant;
pub mod json;
pub mod limits;
pub mod lsn;
pub mod metadata;
pub mod metadata_path;
pub mod name;
pub(crate) mod object;
pub mod quota;
pub mod ring;
pub mod schedule;
pub mod shard_map;
pub mod vector;
