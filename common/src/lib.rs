//! Infrastructure shared by the coordinator, the agent and the client.
//!
//! - [`http`]: the clients for internal and external requests, and their DNS cache.
//! - [`tls`]: certificate loading, the TLS listener, mutual TLS between peers, and TLS to
//!   PostgreSQL. Its types are exported from the crate root.
//! - [`ClusterSecret`]: the bearer token of internal requests, with support for rotation.
//! - [`Reloadable`]: credentials that can be reloaded from their files at run time. New connections
//!   use the reloaded value, and existing connections are not affected. [`ReloadTrigger`] decides when.
//! - [`FailureStreak`]: the log level of a failure that is retried.
//! - [`backoff`], [`failpoint`], [`fs`] and [`logging`]: retry delays, test hooks, atomic file
//!   writes and logger setup.
//!
//! # Example
//!
//! ```
//! use atoll_common::ClusterSecret;
//!
//! // During a rotation, the first line is sent and all lines are accepted.
//! let secret = ClusterSecret::new("old\nnew");
//! assert_eq!(secret.bearer(), "Bearer old");
//! assert!(secret.accepts_header(b"Bearer new"));
//! ```

pub mod backoff;
pub mod failpoint;
pub mod failure_streak;
pub mod fs;
pub mod http;
pub mod join_permit;
pub mod logging;
mod reload_trigger;
mod reloadable;
mod secret;
pub mod tls;

pub use failure_streak::FailureStreak;
pub use http::connector::MaybeTlsStream;
pub use http::dns::DnsCache;
pub use reload_trigger::ReloadTrigger;
pub use reloadable::{Reloadable, log_reload};
pub use rustls::{ClientConfig, ServerConfig};
pub use secret::ClusterSecret;
pub use tls::certificates::{
    ServerTlsFiles, TlsIdentity, TrustRoots, certificate_file_expiry, client_config, server_config,
    verify_server_certificate,
};
pub use tls::diagnosis::{TlsDiagnosis, TlsRemedy, explain_tls_error};
pub use tls::error::TlsError;
pub use tls::listener::{LogLevel, TlsListener};
pub use tls::peers::{PeerTls, PeerTlsFiles};
pub use tls::postgres::{PostgresTls, PostgresTlsMode};
pub use tokio_rustls::server::TlsStream;
