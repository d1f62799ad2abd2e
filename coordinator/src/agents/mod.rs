//! The coordinator's access to the worker agents, one of which runs next to each PostgreSQL server.
//!
//! - [`AgentClient`] sends requests to a single agent.
//! - [`relay`] carries a request through another coordinator if the direct link is broken.
//! - [`AgentStatusCache`] polls all agents every second and caches their statuses.
//! - [`cached_totals`] and [`fresh_totals`] aggregate those statuses for a collection.
//! - [`largest_tenant`] and [`query_load`] aggregate them for a shard.
//! - [`NamespaceUsageCache`] polls the primaries for the namespaces that may have reached their quota.

mod client;
pub mod relay;
mod route_finder;
mod shard_usage;
mod status_cache;
mod totals;
mod usage_cache;

pub use client::AgentClient;
pub use shard_usage::{largest_tenant, query_load};
pub use status_cache::{AgentStatusCache, AgentStatusEntry};
pub use totals::{cached_totals, fresh_totals};
pub use usage_cache::NamespaceUsageCache;
