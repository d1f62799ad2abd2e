//! The fault harness behind the `faults` binary.
//!
//! A *fault case* starts a workload, injects a fault, waits for the cluster to recover, reads all
//! data back, and passes the recorded history to [`crate::history::check`]. Consecutive cases share
//! a cluster until one fails.
//!
//! [`moves`], [`failover`] and [`partitions`] define the cases and their expectations. They share the
//! [`injectors`], the workload, the runner and the report. [`soak`] combines their faults on one cluster.

pub mod failover;
mod harness;
pub mod injectors;
pub mod moves;
pub mod partitions;
mod report;
mod runner;
pub mod soak;
mod summary;
