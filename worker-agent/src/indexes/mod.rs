//! Builds and maintains the vector and text indexes of the worker's tables.
//!
//! The quantized index and the text index are in the agent's [`segments`]. The [`hnsw`] index is a
//! pgvector index in PostgreSQL. See `docs/explanation/indexes.md`.

pub mod hnsw;
pub mod segments;
