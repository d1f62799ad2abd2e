//! An asynchronous client for Atoll's HTTP API. It runs on Tokio.
//!
//! [`Client`] has three levels:
//!
//! - Typed methods, such as [`Client::search`], cover collections, entries, searches and resharding.
//! - [`Client::get`], [`Client::post`], [`Client::put`] and [`Client::delete`] exchange JSON with
//!   any other endpoint. The request and response types are in [`proto::api`].
//! - [`Client::request`] adds custom headers, streaming bodies and unchecked responses.
//!
//! The client never repeats a request that a coordinator may have received. [`Error`] shows whether
//! a retry is safe, and [`ApiError::retry_after`] how long to wait first.
//!
//! `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` select a proxy, except for `localhost` and loopback
//! addresses.
//!
//! # Example
//!
//! ```no_run
//! use atoll_client::Client;
//! use atoll_client::proto::api::entry::EntryBody;
//! use atoll_client::proto::api::search::SearchRequest;
//! use atoll_client::proto::{CollectionName, EntryKey, Namespace, Vector};
//! use serde_json::json;
//! use std::time::Duration;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::builder("http://127.0.0.1:7700")
//!     .api_key(std::env::var("ATOLL_KEY")?)
//!     .timeout(Duration::from_secs(5))
//!     .build()?;
//!
//! let collection = CollectionName::parse("memory_entries")?;
//! let namespace = Namespace::parse("notes")?;
//! let key = EntryKey::parse("n-1")?;
//! let vector = Vector::new(vec![0.1; 384])?;
//! let entry = EntryBody {
//!     value: Some("buy milk".to_owned()),
//!     vector: Some(Some(vector.clone())),
//!     metadata: Default::default(),
//!     tags: vec!["todo".to_owned()],
//!     ttl_seconds: None,
//! };
//! client.put_entry(&collection, &namespace, &key, &entry).await?;
//!
//! let search = json!({"vector": vector, "namespaces": [namespace]});
//! let search: SearchRequest = serde_json::from_value(search)?;
//! for hit in client.search(&collection, &search).await?.hits {
//!     println!("{}: {:?}", hit.key, hit.value);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Cancel safety
//!
//! Dropping a request's future closes its connection and leaves the client usable. A write that was
//! already sent may still be committed.

mod builder;
mod client;
mod error;
mod operations;
pub mod path;
mod request;
mod response;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use atoll_proto as proto;
pub use builder::ClientBuilder;
pub use client::Client;
pub use error::{ApiError, BuildError, Error};
pub use http::{Method, StatusCode};
pub use request::RequestBuilder;
pub use response::{Response, StreamingResponse};
