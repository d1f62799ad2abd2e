//! Gives SQL logins read-only access to the collections' tables.
//!
//! Each login is a PostgreSQL role and a member of one group role, which holds the privileges on the
//! tables. Every login therefore reads all namespaces. See `docs/explanation/adr/0028-sql-logins.md`.

mod pass;
mod plan;
mod reconciler;
mod snapshot_ages;
mod sql;
pub mod watchdog;

pub use reconciler::{AccessError, AccessReconciler};
