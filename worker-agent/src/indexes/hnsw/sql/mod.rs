//! The SQL that creates HNSW indexes and reads the progress of index builds.

pub mod hnsw_ddl;
pub mod progress;
