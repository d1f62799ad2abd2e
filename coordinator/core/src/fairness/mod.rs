//! Divides a coordinator's limited resources among API keys, so that one key cannot take all of a
//! resource, and administrators always get some of it.
//!
//! - [`Claimant`] classifies a request.
//! - [`ShareLedger`] decides who may hold a resource for which requests do not wait.
//! - [`Schedule`] decides who holds a resource for which requests wait. [`WorkerSize::limits`] has
//!   a worker's limits, and [`Wait`] has the rules for deadlines.
//! - [`AdmissionController`] rejects a search that would miss its deadline in a worker's queues.
//! - [`ConnectionTable`] chooses the connection to close when a listener is full.
//! - [`ImportWindow`] slows imports down while searches are slow.

mod activity;
mod admission;
mod claimant;
mod connections;
mod import_window;
mod ledger;
mod limits;
mod queue;
mod schedule;
#[cfg(test)]
mod simulation;
mod wait;

pub use admission::{AdmissionController, PoolLoad};
pub use claimant::{Account, Claimant};
pub use connections::ConnectionTable;
pub use import_window::ImportWindow;
pub use ledger::ShareLedger;
pub use limits::{ClassLimits, WorkClass, WorkerSize};
pub use queue::{Backlog, TicketId};
pub use schedule::{Arrival, Schedule, Ticket};
pub use wait::{TimeoutOutcome, Wait, response_reserve};
