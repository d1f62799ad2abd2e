//! Subcommands that read and write data.

pub(crate) mod alias;
pub(crate) mod backup;
pub(crate) mod collection;
pub(crate) mod entry;
pub(crate) mod export;
mod export_parquet;
mod follow;
pub(crate) mod import;
pub(crate) mod index_status;
mod like;
pub(crate) mod namespace;
mod query_text;
pub(crate) mod recall;
mod recency;
mod reembed;
pub(crate) mod restore;
mod restore_catalog;
mod scope;
pub(crate) mod search;
mod vector_input;
