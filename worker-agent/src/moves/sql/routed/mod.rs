//! The *routed copy*, which carries the rows of every move: each target's agent reads the sources, and
//! copies the rows that match its shards' ranges. See `docs/explanation/moves.md`.
//!
//! A *marker* is a numbered row on a source that stores a snapshot. For each source group, a target
//! records the last marker that has *arrived*, and maintains this invariant:
//!
//! > Each key of a copy has the state that it had on the source in some snapshot that is no older
//! > than that marker's.
//!
//! The initial copy establishes the invariant for the first marker. To advance, the target reads the
//! source in one later snapshot, and copies every key with a write or a tombstone that the arrived
//! marker's snapshot does not see. No other key has changed since that marker, so the copies then
//! equal the later snapshot, provided that it is no older than any that was read before.
//!
//! Each row's column `written` holds the ID of its last writer, and triggers write the tombstones to
//! `atoll.deleted_rows`. See `server/migrations/` and [`crate::schema::sql::table_spec`].
//!
//! [`markers`] is the source's side. On a target, `copier` drives `batch` and `transfer` over the
//! connections in [`readers`], and commits the rows together with the [`progress`]. Both sides check
//! the [`sentinel`].

mod batch;
mod copier;
pub mod markers;
pub mod progress;
pub mod readers;
pub mod sentinel;
mod transfer;

pub use copier::RoutedCopier;

use crate::postgres::error::PgError;

/// Returns an error that a retry may fix.
fn blocked(reason: String) -> PgError {
    PgError::CopyBlocked { reason }
}

/// Returns an error that fails the job.
fn failed(reason: String) -> PgError {
    PgError::CopyFailed { reason }
}
