//! The HTTP clients: `client` for traffic between coordinators and agents, and `external` for all
//! other traffic.

pub mod client;
pub(crate) mod connector;
pub(crate) mod dns;
pub mod external;
