//! Helpers that submit an operator's command to the catalog. They work on any coordinator, because
//! proposals are forwarded to the leader.

use crate::http::extract::request_options::RequestOptions;
use crate::http::problem::ApiResult;
use crate::http::state::AppState;
use atoll_core::catalog::{CatalogCommand, CommandOutcome};
use std::time::Duration;

pub(crate) const DEFAULT_PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Proposes `command`, and treats a rejection as an error.
pub(crate) async fn commit_command(app: &AppState, command: CatalogCommand, options: &RequestOptions) -> ApiResult<()> {
    if let CommandOutcome::Rejected(rejection) = propose_command(app, command, options).await? {
        return Err(rejection.into());
    }
    Ok(())
}

/// Proposes `command` and returns its outcome, which may be a rejection.
pub(crate) async fn propose_command(
    app: &AppState,
    command: CatalogCommand,
    options: &RequestOptions,
) -> ApiResult<CommandOutcome> {
    let deadline = options.deadline_or(DEFAULT_PROPOSE_TIMEOUT);
    let committed = app.node.propose(command, deadline).await?;
    Ok(committed.outcome)
}
