//! The agent's side of a shard move, which copies a shard to another group, and of a resharding job,
//! which is a move with several sources or targets.
//!
//! The leader drives the move, and sends one command per step. `executor` rejects a stale command
//! by its fencing token, and passes any other to `source` or `target`, which run the statements in
//! [`sql`]. Locks and snapshots that span two commands are released when a timeout expires or the
//! agent exits. See `docs/explanation/moves.md` and `docs/explanation/resharding.md`.

mod archive_wait;
mod error;
mod executor;
mod source;
pub mod sql;
pub mod standby_monitor;
mod target;

pub use error::MoveCommandError;
pub use executor::MoveExecutor;
