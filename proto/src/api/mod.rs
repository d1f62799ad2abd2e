//! Request and response types of the public HTTP API.
//!
//! The doc comments on these types become the descriptions in the OpenAPI document, so they are
//! written for API users.

pub mod admin;
pub mod api_key;
pub mod archive;
pub mod backup;
pub mod collection;
pub mod entry;
pub mod etag;
pub mod explain;
pub mod filter;
pub mod finding;
pub mod index_build;
pub mod key_scope;
pub mod moves;
pub mod problem;
pub mod rebalance;
pub mod recall;
pub mod reembed;
pub mod search;
pub mod sql;
pub mod text;
pub mod update;
