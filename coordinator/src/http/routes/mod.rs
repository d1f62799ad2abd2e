//! Route handlers: the public data and admin APIs, the service endpoints, and the internal API.

pub mod admin;
pub mod data;
pub mod hosts;
pub mod internal;
pub(crate) mod service;
pub(crate) mod starting;
