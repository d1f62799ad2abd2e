//! The index kinds `hnsw` (pgvector) and `vchordrq` (VectorChord): one PostgreSQL index per shard
//! table, maintained by the primary's agent. The kinds differ only in their [`IndexMethod`].
//!
//! After each row count, `planner` chooses the next step for every table and `reconciler` runs one
//! step at a time as a `job`. All statements use `CONCURRENTLY`, so reads and writes continue. A
//! replacement has a new name, and the old index is dropped only after the replacement is valid.
//!
//! All state is in PostgreSQL's catalog. A crash or failover can leave an invalid or superseded
//! index, which the next plan drops.

mod definition;
mod job;
mod params;
mod planner;
mod reconciler;
pub mod sql;

pub use definition::{IndexDefinition, IndexMethod, IndexName};
pub use params::HnswParams;
pub use reconciler::run;
