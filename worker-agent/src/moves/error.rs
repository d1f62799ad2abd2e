//! The error of a move command.

use crate::postgres::error::PgError;
use atoll_proto::MoveId;

/// The reason that a move command was not executed.
#[derive(Debug, thiserror::Error)]
pub enum MoveCommandError {
    /// The server has recorded a newer `phase_version`, or the move has finished.
    #[error("the command is stale: this server has seen a later phase of move {id}")]
    Stale { id: MoveId },
    #[error("this worker belongs to another cluster or has not joined one yet")]
    WrongCluster,
    /// The server is unavailable, or a precondition of the command does not hold yet.
    #[error("not ready: {reason}")]
    NotReady { reason: String },
    /// A precondition of the move does not hold, and a retry cannot change that.
    #[error("{reason}")]
    Impossible { reason: String },
    #[error("a move step failed in PostgreSQL")]
    Postgres {
        #[from]
        source: PgError,
    },
}
