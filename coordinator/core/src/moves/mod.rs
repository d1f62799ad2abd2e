//! Decisions for moving a shard between groups, and for resharding.
//!
//! [`MoveJob`] is a move's state in the catalog, and defines the valid phase transitions.
//! [`next_step`] gives the leader's next action. `docs/explanation/moves.md` describes the
//! protocol. At the cutover, the source *retires* its schema: it renames the schema, so that no
//! request can reach it.
//!
//! # Invariants
//!
//! 1. A phase is committed to the catalog before its work starts. A transition names the catalog
//!    version that started the phase it was decided in, and is rejected if that phase has ended.
//! 2. Every command carries the same version as a fencing token. A server rejects a command whose
//!    token is lower than one that it has already seen for the move.
//! 3. A [`CleanupItem`] is recorded before its object is created, so a crash leaves no orphan.
//! 4. The entry that starts `Switching` is the commit point. It is proposed only after every
//!    source has retired its schema and every target has flushed all of the sources' changes. A
//!    failure before it rolls back, and a failure after it rolls forward.

mod job;
mod responses;
#[cfg(test)]
mod simulation;
mod step;

pub use atoll_proto::internal::moves::{MoveSource, MoveTarget};
pub use job::{CleanupItem, MoveJob, MoveSide, PhaseResult};
pub use responses::SideResponse;
pub use step::{MoveStep, PhaseProgress, next_step};
