//! Finds or downloads a PostgreSQL installation with a supported pgvector.

pub(crate) mod environment;
pub mod fetch;
pub mod find;
pub mod version;
