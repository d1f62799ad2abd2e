//! Builds and maintains the vector indexes of the worker's tables.
//!
//! A collection's index kind selects [`quantized`], an index in the agent's memory, or [`hnsw`], a
//! pgvector index in PostgreSQL. See `docs/explanation/indexes.md`.

pub mod hnsw;
pub mod quantized;
pub mod sql;
