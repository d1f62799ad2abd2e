//! Keeps a copy of the catalog on every worker, and uses the copies to detect and replace an outdated
//! catalog. `atoll_core::recovery` makes the decisions. See `docs/explanation/catalog-recovery.md`.
//!
//! - [`CatalogMonitor`] compares the catalog with the copies, on every coordinator.
//! - `sender` sends each catalog change to one worker.
//! - [`recover_catalog`] executes `atoll coordinator recover`.

mod monitor;
mod rebuild;
mod sender;

pub use monitor::CatalogMonitor;
pub use rebuild::{RecoverCatalogError, recover_catalog};
