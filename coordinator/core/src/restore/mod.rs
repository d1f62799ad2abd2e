//! Decides how a cluster is restored from its archive. See
//! `docs/explanation/point-in-time-recovery.md`.
//!
//! - [`RestorePlanner`] turns the agents' reports into instructions, and finally into a plan or an
//!   error.
//! - `source` parses the target and chooses the cluster in the repository.
//! - `resolve` decides the outcome of the moves that were open at the target.
//! - [`archive_overview`] reports the times and points that a running cluster can be restored to.

mod error;
mod overview;
mod planner;
mod resolve;
mod source;
#[cfg(test)]
mod testing;

pub use error::RestoreError;
pub use overview::archive_overview;
pub use planner::{GroupProgress, RestorePlanner, RestoreStatus};
pub use source::{RestoreRequest, RestoreTarget, format_unix_micros};
