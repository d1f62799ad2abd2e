//! The HTTP client for traffic between coordinators and agents, with its connector and DNS cache.

pub mod client;
pub(crate) mod connector;
pub(crate) mod dns;
