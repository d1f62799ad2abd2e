//! Sends the measured requests of the systems that have an HTTP API.

use atoll_client::{Error, RequestBuilder};
use serde::de::DeserializeOwned;

/// Returns the parsed body of a successful response, or the code under which the report counts the failure.
pub(super) async fn send<T: DeserializeOwned>(request: RequestBuilder) -> Result<T, String> {
    let response = request.send_unchecked().await.map_err(error_code)?;
    if !response.status.is_success() {
        return Err(error_code(response.into_error()));
    }

    serde_json::from_slice(&response.body).map_err(|_| "invalid-response".to_owned())
}

fn error_code(error: Error) -> String {
    match error {
        Error::Api(problem) => problem.code,
        Error::UnexpectedResponse { status, .. } => format!("status-{status}"),
        Error::InvalidRequest(_) => "invalid-request".to_owned(),
        Error::Unreachable { .. } => "connect-failed".to_owned(),
        Error::Timeout { .. } => "timeout".to_owned(),
        Error::ConnectionLost { .. } => "connection-lost".to_owned(),
    }
}
