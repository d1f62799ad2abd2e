//! Keeps Atoll's schemas and tables in the desired state.
//!
//! [`plan`] computes the missing steps and [`apply`] executes them. [`drift`] detects manual
//! changes, and [`expiry`] deletes expired rows. [`access`] gives SQL logins their privileges.
//! [`directory_maintenance`] keeps the namespace directory complete and small.

pub mod access;
pub mod apply;
mod apply_error;
pub mod blocked;
pub mod directory_maintenance;
pub mod drift;
mod execute;
pub mod expiry;
pub mod plan;
pub mod sql;

pub use drift::monitor::DriftMonitor;
