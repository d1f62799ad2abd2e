//! Keeps Atoll's schemas and tables in the desired state.
//!
//! [`plan`] computes the missing steps and [`apply`] executes them. [`drift`] detects manual
//! changes, and [`expiry`] deletes expired rows.

pub mod apply;
pub mod drift;
pub mod expiry;
pub mod plan;
pub mod sql;

pub use drift::monitor::DriftMonitor;
