//! The index that the agent keeps for each table: segment files with quantized vectors, text and
//! attributes. `docs/explanation/search.md` describes the freshness protocol, and
//! `docs/explanation/indexes.md` the files.
//!
//! [`maintain`] follows the server's transactions, starts one task for each table, wakes those whose
//! table has changed, and saves checkpoints. A table's task builds its index, applies its changes and
//! merges its segments, so a slow or broken table delays no other. The tasks publish immutable versions
//! in the [`IndexRegistry`](crate::state::index_registry::IndexRegistry), which the [`Scanner`] reads
//! for searches. One more task keeps the inverted lists that a collection's tables share.

mod build;
mod cache;
pub mod change_feed;
mod checkpoint;
mod context;
mod lists;
mod maintainer;
mod manifest;
mod metrics;
mod scan_error;
mod scanner;
mod snapshot;
mod table;
mod update;

pub use maintainer::maintain;
pub use metrics::update_gauges;
pub use scan_error::ScanError;
pub use scanner::Scanner;
