//! API keys, namespace isolation and TLS.

mod api_keys;
mod cluster_tls;
mod embedder_limits;
mod fairness;
mod foreign_pages;
mod key_propagation;
mod memory_budget;
mod namespace_isolation;
mod postgres_tls;
mod sql_access;
mod tenant_statistics;
mod tls_rejections;
