//! Separates the failures that a follower retries from those that stop it.

use crate::output::error::CommandError;
use atoll_client::Error as RequestError;
use atoll_proto::api::problem::ProblemCode;

/// Problems that are not marked as retryable, but that end without a change to the command.
const RECOVERABLE_PROBLEMS: [ProblemCode; 4] =
    [ProblemCode::Internal, ProblemCode::DiskFull, ProblemCode::QuotaExceeded, ProblemCode::EmbedderFailed];

/// A failure at the source or at the coordinator.
#[derive(Debug)]
pub(super) enum FollowError {
    /// The same step may succeed later.
    Transient(CommandError),
    /// The user must change the command, the table or a privilege.
    Fatal(CommandError),
}

impl FollowError {
    pub(super) fn fatal(message: impl Into<String>) -> Self {
        Self::Fatal(CommandError::Failed(message.into()))
    }

    pub(super) fn transient(message: impl Into<String>) -> Self {
        Self::Transient(CommandError::Failed(message.into()))
    }

    /// Classifies a problem that the coordinator reported within an import's response.
    pub(super) fn from_problem(code: ProblemCode, message: String) -> Self {
        let is_transient = code.retryable() || RECOVERABLE_PROBLEMS.contains(&code);
        if is_transient { Self::transient(message) } else { Self::fatal(message) }
    }
}

impl From<RequestError> for FollowError {
    fn from(error: RequestError) -> Self {
        let is_transient = !error.is_final() || RECOVERABLE_PROBLEMS.iter().any(|code| error.is(*code));
        if is_transient { Self::Transient(error.into()) } else { Self::Fatal(error.into()) }
    }
}

impl From<CommandError> for FollowError {
    fn from(error: CommandError) -> Self {
        Self::Fatal(error)
    }
}

impl From<FollowError> for CommandError {
    fn from(error: FollowError) -> Self {
        let (FollowError::Transient(error) | FollowError::Fatal(error)) = error;
        error
    }
}
