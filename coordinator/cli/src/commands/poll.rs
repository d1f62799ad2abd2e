//! Retries for commands that poll long-running operations. A single failed request must not end the
//! command, because the coordinator may just be restarting.

use atoll_client::{Client, Error, Response};
use atoll_proto::api::problem::ProblemCode;
use std::time::Duration;

/// Interval between progress polls, and between retries.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Upper limit for the delay that a `Retry-After` header requests.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of consecutive retries after transient errors.
const MAX_TRANSIENT_RETRIES: u32 = 40;
/// Maximum number of consecutive retries when a shard move is not found. Another coordinator may
/// have started the move so recently that this one has not applied its Raft entry yet.
const MAX_MOVE_NOT_FOUND_RETRIES: u32 = 4;

/// Sends a `GET` request, retrying transient errors.
pub(crate) async fn get_with_retry(client: &Client, path: &str) -> Result<Response, Error> {
    retry_transient(async || client.get(path).await).await
}

/// Runs `operation`, retrying transient errors.
///
/// # Errors
///
/// Returns the last error if it is permanent or the retry limit is reached.
pub(crate) async fn retry_transient<T>(mut operation: impl AsyncFnMut() -> Result<T, Error>) -> Result<T, Error> {
    let mut retries = 0;
    loop {
        let retry_after = match operation().await {
            Err(error) if retries < max_retries_for(&error) => error.api_error().and_then(|error| error.retry_after),
            outcome => return outcome,
        };

        retries += 1;
        let delay = retry_after.unwrap_or_default().clamp(POLL_INTERVAL, MAX_RETRY_DELAY);
        tokio::time::sleep(delay).await;
    }
}

/// Returns the retry limit that applies when `error` is the most recent failure.
fn max_retries_for(error: &Error) -> u32 {
    if error.is(ProblemCode::MoveNotFound) {
        return MAX_MOVE_NOT_FOUND_RETRIES;
    }

    // An internal error may not recur, so it counts as transient.
    let is_permanent = error.is_final() && !error.is(ProblemCode::Internal);
    if is_permanent { 0 } else { MAX_TRANSIENT_RETRIES }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::ApiError;
    use atoll_proto::api::problem::Problem;

    #[test]
    fn only_transient_errors_are_retried() {
        let max_retries = |code| {
            let text = serde_json::to_string(&Problem::new(code, "detail")).unwrap();
            max_retries_for(&ApiError::parse(&text).unwrap().into())
        };
        assert_eq!([ProblemCode::Forbidden, ProblemCode::RouteNotFound].map(max_retries), [0, 0]);
        assert_eq!([ProblemCode::NoLeader, ProblemCode::Internal].map(max_retries), [MAX_TRANSIENT_RETRIES; 2]);
        assert_eq!(max_retries(ProblemCode::MoveNotFound), MAX_MOVE_NOT_FOUND_RETRIES);
    }
}
