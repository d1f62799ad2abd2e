//! The SQL statements that coordinators run on workers.
//!
//! Most functions take a worker's pool, a [`ShardTable`] and a deadline. They fail with a
//! `ShardError` and leave retries to the caller.

pub mod combined_write;
pub mod copy;
pub mod delete;
pub mod embedding;
pub mod export;
mod filter;
pub mod idempotency;
pub mod knn;
pub mod list;
pub mod matching_keys;
pub mod namespace_directory;
pub mod patch;
pub mod read;
pub mod reference;
mod row;
pub mod sample;
pub mod shard_table;
pub mod snapshot;
pub mod table_query;
#[cfg(test)]
mod testing;
pub mod update;
pub(crate) mod wal_position;
pub mod write;

pub use shard_table::ShardTable;
pub use wal_position::{LsnTracking, ReadOutput, visible_lsn};
