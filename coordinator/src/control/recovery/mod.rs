//! Keeps a copy of the catalog on every worker, and uses the copies to detect and replace an outdated
//! catalog. `atoll_core::recovery` makes the decisions. See `docs/explanation/catalog-recovery.md`.
//!
//! - [`CatalogMonitor`] compares the catalog with the copies, on every coordinator.
//! - `sender` sends each catalog change to one worker.
//! - [`recover_catalog`] executes `atoll coordinator recover`.
//! - `misplaced_rows` protects the rows that a restored catalog or server has left behind.

mod misplaced_rows;
mod monitor;
mod rebuild;
mod sender;

pub use misplaced_rows::check_no_orphaned_rows;
pub use monitor::CatalogMonitor;
pub use rebuild::{RecoverCatalogError, recover_catalog};
