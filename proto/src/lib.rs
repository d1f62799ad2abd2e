//! Data types and wire formats shared by Atoll's coordinators, worker agents, clients and tests.
//! This crate performs no I/O.
//!
//! - [`api`]: request and response types of the public HTTP API.
//! - [`internal`]: the protocol between coordinators and agents.
//! - [`types`]: IDs, names, vectors, LSNs and limits, used by both.
//!
//! Names and vectors are validated during parsing, so every value of these types is well-formed.
//! The coordinator checks constraints that depend on a collection, such as its dimensions.
//!
//! The `openapi` feature derives OpenAPI schemas for the public types.
//!
//! # Examples
//!
//! ```
//! use atoll_proto::Namespace;
//! use atoll_proto::api::search::SearchRequest;
//!
//! let body = r#"{"vector": [0.1, 0.2], "namespaces": ["team-a"]}"#;
//! let request: SearchRequest = serde_json::from_str(body)?;
//! assert_eq!(request.k, 10);
//!
//! assert!(Namespace::parse("no\ncontrol characters").is_err());
//! # Ok::<(), serde_json::Error>(())
//! ```

pub mod api;
pub mod internal;
pub mod types;

pub use api::collection::{CollectionSettings, Distribution, Durability, IndexKind, IndexProfile, IndexSettings};
pub use api::etag::ETag;
pub use types::error_chain::error_chain;
pub use types::id::{CatalogVersion, CollectionId, CoordinatorId, Generation, GroupId, MoveId, ShardId, WorkerId};
pub use types::lsn::Lsn;
pub use types::metadata::StoredMetadata;
pub use types::name::{CollectionName, EntryKey, GroupName, NameError, Namespace, SqlLoginName, WorkerName};
pub use types::vector::{Metric, Vector, VectorError, VectorType};
