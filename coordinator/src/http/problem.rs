//! Converts errors to problem documents (RFC 9457). Request errors map themselves
//! ([`RequestError::to_problem`]), and catalog errors are mapped here.
//!
//! A handler's error travels as a response extension to the middleware, which adds the path and
//! request ID, logs the causes once, and writes the document. Causes go only to the log, so a 5xx
//! response never exposes their SQL, PostgreSQL messages or host names.

use crate::routing::error::RequestError;
use atoll_core::catalog::CommandRejection;
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_raft::{MembershipError, ProposeError};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use std::any::Any;
use std::error::Error;
use std::sync::Arc;

/// The error type of handlers: a problem for the client, and an optional cause for the log.
#[derive(Debug, Clone)]
pub(crate) struct ApiError {
    pub(super) problem: Box<Problem>,
    pub(super) cause: Option<Arc<dyn Error + Send + Sync>>,
}

impl ApiError {
    pub(super) fn status(&self) -> StatusCode {
        status_code(&self.problem)
    }
}

pub(super) type ApiResult<T> = Result<T, ApiError>;

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> Self {
        Self { problem: Box::new(problem), cause: None }
    }
}

impl From<Box<Problem>> for ApiError {
    fn from(problem: Box<Problem>) -> Self {
        Self { problem, cause: None }
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let problem = Box::new(error.to_problem());
        Self { problem, cause: Some(Arc::new(error)) }
    }
}

impl From<ProposeError> for ApiError {
    fn from(error: ProposeError) -> Self {
        Self { problem: Box::new(propose_problem(&error)), cause: Some(Arc::new(error)) }
    }
}

impl From<MembershipError> for ApiError {
    fn from(error: MembershipError) -> Self {
        Self { problem: Box::new(membership_problem(&error)), cause: Some(Arc::new(error)) }
    }
}

impl From<CommandRejection> for ApiError {
    fn from(rejection: CommandRejection) -> Self {
        rejection_problem(&rejection).into()
    }
}

fn propose_problem(error: &ProposeError) -> Problem {
    match error {
        ProposeError::NoLeader => Problem::new(ProblemCode::NoLeader, "the catalog has no leader; retry shortly"),
        ProposeError::Stopped => {
            Problem::new(ProblemCode::NoLeader, "this coordinator is shutting down; use another one")
        }
        ProposeError::OutcomeUnknown => Problem::new(
            ProblemCode::WriteOutcomeUnknown,
            "the catalog did not confirm the change in time, but it may still be applied: check the current \
             state, or resend the request",
        ),
        ProposeError::Rejected(problem) => problem.as_ref().clone(),
    }
}

fn membership_problem(error: &MembershipError) -> Problem {
    let code = match error {
        MembershipError::NoLeader | MembershipError::Stopped => ProblemCode::NoLeader,
        MembershipError::Timeout => ProblemCode::WriteOutcomeUnknown,
        MembershipError::NotFound { .. } => ProblemCode::OperationNotFound,
        MembershipError::Unreachable { .. } => ProblemCode::DeadlineExceeded,
        MembershipError::LastVoter { .. } => ProblemCode::ValidationFailed,
        MembershipError::AlreadyMember { .. } => ProblemCode::AlreadyExists,
        MembershipError::CatalogRejected(rejection) => return rejection_problem(rejection),
        MembershipError::LeaderRejected(problem) => return problem.as_ref().clone(),
    };
    Problem::new(code, error.to_string())
}

/// Maps a rejected catalog command to a problem.
pub(super) fn rejection_problem(rejection: &CommandRejection) -> Problem {
    let code = match rejection {
        CommandRejection::SettingsConflict { .. } => ProblemCode::CollectionSettingsConflict,
        CommandRejection::NoSuchCollection { .. } => ProblemCode::CollectionNotFound,
        CommandRejection::CollectionHasAlias { .. }
        | CommandRejection::ReembedInProgress { .. }
        | CommandRejection::ReembedSwitched { .. }
        | CommandRejection::NameIsTable { .. } => ProblemCode::CollectionInUse,
        // Retryable: the name becomes available once the drop completes.
        CommandRejection::BeingDropped { .. } => ProblemCode::ShardUnavailable,
        CommandRejection::MoveInProgress { .. }
        | CommandRejection::MoveCleanupPending { .. }
        | CommandRejection::RebalanceInProgress { .. } => ProblemCode::MoveInProgress,
        CommandRejection::StalePlan { .. } | CommandRejection::MembersChanged { .. } => ProblemCode::StalePlan,
        CommandRejection::NoRebalance => ProblemCode::OperationNotFound,
        CommandRejection::NoSuchKey { .. } => ProblemCode::KeyNotFound,
        CommandRejection::SqlLoginTaken { .. } => ProblemCode::AlreadyExists,
        CommandRejection::TooManySqlLogins => ProblemCode::ValidationFailed,
        CommandRejection::KeyNotValid => ProblemCode::Unauthenticated,
        CommandRejection::FirstKeyNotAdmin | CommandRejection::TooManyKeys => ProblemCode::ValidationFailed,
        CommandRejection::LastAdminKey { .. } | CommandRejection::LastKey { .. } => ProblemCode::KeyInUse,
        CommandRejection::NoSuchMove { .. } => ProblemCode::MoveNotFound,
        CommandRejection::NoSuchGroup { .. } => ProblemCode::GroupNotFound,
        CommandRejection::LastActiveGroup { .. }
        | CommandRejection::GroupNotDraining { .. }
        | CommandRejection::GroupHoldsShards { .. }
        | CommandRejection::GroupHasMove { .. }
        | CommandRejection::NextCopyStale { .. }
        | CommandRejection::LaterCopyInSync { .. }
        | CommandRejection::LastInSyncCopy { .. }
        | CommandRejection::CopyIsAuthoritative { .. } => ProblemCode::GroupInUse,
        CommandRejection::WorkerRemoved { .. } => ProblemCode::WorkerRemoved,
        CommandRejection::NoSuchShard { .. }
        | CommandRejection::AliasOfAlias { .. }
        | CommandRejection::AlreadyOwner { .. }
        | CommandRejection::GroupDraining { .. }
        | CommandRejection::ReplicationUnsupported { .. }
        | CommandRejection::ShardIndivisible { .. }
        | CommandRejection::AlreadyDedicated { .. }
        | CommandRejection::NotDedicated { .. }
        | CommandRejection::InvalidSpread { .. }
        | CommandRejection::TooManyShards
        | CommandRejection::TooLateToCancel { .. } => ProblemCode::ValidationFailed,
        // Retryable: the cluster is still being initialized.
        CommandRejection::NotInitialized => ProblemCode::NoLeader,
        CommandRejection::NoActiveGroup
        | CommandRejection::ResizePending { .. }
        | CommandRejection::RestoreInProgress
        | CommandRejection::RestoredWorkerExpected { .. } => ProblemCode::ShardUnavailable,
        CommandRejection::AlreadyInitialized { .. }
        | CommandRejection::NameTaken { .. }
        | CommandRejection::NameIsCollection { .. }
        | CommandRejection::NameIsAlias { .. }
        | CommandRejection::WorkerReplaced { .. }
        | CommandRejection::GroupTaken { .. }
        | CommandRejection::GroupFull { .. }
        | CommandRejection::DataDirectoryChanged { .. }
        | CommandRejection::GroupMismatch { .. }
        | CommandRejection::KeyTaken { .. } => ProblemCode::AlreadyExists,
    };
    Problem::new(code, rejection.to_string())
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        // This is a placeholder. The middleware replaces it with the problem document.
        let mut response = StatusCode::INTERNAL_SERVER_ERROR.into_response();
        response.extensions_mut().insert(self);
        response
    }
}

pub(super) fn status_code(problem: &Problem) -> StatusCode {
    StatusCode::from_u16(problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Returns a generic problem for an error response that a layer produced without an `ApiError`.
pub(super) fn problem_for_status(status: StatusCode) -> Problem {
    let code = match status {
        StatusCode::NOT_FOUND => ProblemCode::RouteNotFound,
        StatusCode::METHOD_NOT_ALLOWED => ProblemCode::MethodNotAllowed,
        StatusCode::NOT_ACCEPTABLE => ProblemCode::NotAcceptable,
        StatusCode::PAYLOAD_TOO_LARGE => ProblemCode::BodyTooLarge,
        StatusCode::UNSUPPORTED_MEDIA_TYPE => ProblemCode::UnsupportedMediaType,
        status if status.is_client_error() => ProblemCode::MalformedJson,
        _ => ProblemCode::Internal,
    };
    Problem::new(code, code.title())
}

pub(super) async fn route_not_found() -> ApiError {
    Problem::new(ProblemCode::RouteNotFound, "no such path; GET /openapi.json lists the available paths").into()
}

pub(super) async fn method_not_allowed() -> ApiError {
    Problem::new(ProblemCode::MethodNotAllowed, "this path does not support the method; see the Allow header").into()
}

/// Converts a handler's panic to a 500 response. The panic message goes only to the log.
pub(super) fn panic_response(panic: Box<dyn Any + Send>) -> Response {
    let message = match (panic.downcast_ref::<&str>(), panic.downcast_ref::<String>()) {
        (Some(message), _) => (*message).to_owned(),
        (None, Some(message)) => message.clone(),
        (None, None) => "panic without a message".to_owned(),
    };

    let problem = Problem::new(ProblemCode::Internal, "internal error; search the log for the request ID");
    let error = ApiError { problem: Box::new(problem), cause: Some(Arc::new(std::io::Error::other(message))) };
    error.into_response()
}
