//! API keys, namespace isolation and TLS.

mod api_keys;
mod cluster_tls;
mod key_propagation;
mod namespace_isolation;
mod postgres_tls;
mod tls_rejections;
