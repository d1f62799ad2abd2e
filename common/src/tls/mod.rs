//! TLS configuration for HTTP servers, HTTP clients and PostgreSQL connections.

pub(crate) mod certificates;
pub(crate) mod diagnosis;
pub(crate) mod error;
pub(crate) mod listener;
pub(crate) mod peers;
mod pem;
pub(crate) mod postgres;
