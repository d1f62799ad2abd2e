//! Gives SQL logins read-only access to the collections' tables.
//!
//! Each login is a PostgreSQL role. A login that is limited to a namespace prefix has its own
//! privilege and row-level security policy on every table. All other logins share those of one group
//! role, so creating one changes no table.
//!
//! Invariant: a limited login gains or loses its privilege on a table in the same transaction as
//! its policy. See `docs/explanation/adr/0028-sql-logins.md`.

mod pass;
mod plan;
mod reconciler;
mod sql;
pub mod watchdog;

pub use reconciler::{AccessError, AccessReconciler};
