//! Divides a coordinator's limited resources among API keys, so that one key cannot take all of a
//! resource, and administrators always get some of it.
//!
//! - [`Claimant`] classifies a request.
//! - [`ShareLedger`] decides who may hold a resource for which requests do not wait.
//! - [`RecentActivity`] detects that several keys use a worker.
//! - [`ConnectionTable`] chooses the connection to close when a listener is full.
//! - [`ImportWindow`] slows imports down while searches are slow.

mod activity;
mod claimant;
mod connections;
mod import_window;
mod ledger;

pub use activity::RecentActivity;
pub use claimant::{Account, Claimant};
pub use connections::ConnectionTable;
pub use import_window::ImportWindow;
pub use ledger::ShareLedger;
