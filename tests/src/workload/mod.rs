//! Clients that keep a cluster busy while a test disturbs it.
//!
//! [`traffic`] repeats a request that a test supplies. The fault harness uses `recorded`, whose
//! clients record a history for [`crate::history::check`].

pub(crate) mod failover_client;
pub mod load_balancer;
pub(crate) mod recorded;
pub mod slow_export;
pub mod slow_import;
pub mod traffic;
