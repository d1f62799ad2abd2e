//! API keys, namespace isolation and TLS.

mod api_keys;
mod cluster_tls;
mod foreign_pages;
mod key_propagation;
mod namespace_isolation;
mod postgres_tls;
mod tenant_statistics;
mod tls_rejections;
