//! Sends the registration request to a coordinator, and classifies its failures.

use atoll_common::http::client::{self, InternalClient};
use atoll_proto::api::problem::Problem;
use atoll_proto::error_chain;
use atoll_proto::internal::agent::{REGISTER_PATH, RegistrationRequest, RegistrationResponse};
use std::time::Duration;
use tokio::time::Instant;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one registration to the coordinator at the base URL `url`.
///
/// # Errors
///
/// Fails if the coordinator rejects the worker, or sends no valid response within 5 s.
pub async fn register(
    client: &InternalClient,
    url: &str,
    request: &RegistrationRequest,
) -> Result<RegistrationResponse, RegistrationError> {
    Ok(client.post(url, REGISTER_PATH, request, Instant::now() + REQUEST_TIMEOUT).await?)
}

/// A registration attempt failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistrationError {
    /// The coordinator responded with a problem document.
    #[error("the coordinator rejected the registration: {0}")]
    Rejected(Box<Problem>),
    /// The connection failed or the request timed out. Another coordinator may be reachable.
    #[error("the coordinator is unreachable: {detail}")]
    Unreachable { detail: String },
    /// The response has the wrong format. The URL may not point to a coordinator.
    #[error("unexpected response (status {status}): the URL may not point to a coordinator")]
    UnexpectedResponse { status: u16 },
    /// The coordinator's cluster ID differs from the one that this worker has persisted.
    #[error("the coordinator belongs to cluster {coordinator_cluster}, but this worker belongs to {worker_cluster}")]
    ClusterMismatch { coordinator_cluster: String, worker_cluster: String },
}

/// Omits the URL, so that the same failure at several coordinators is logged only once.
impl From<client::CallError> for RegistrationError {
    fn from(error: client::CallError) -> Self {
        match error {
            client::CallError::Rejected { problem, .. } => Self::Rejected(problem),
            client::CallError::Unreachable { source, .. } | client::CallError::ConnectionLost { source, .. } => {
                Self::Unreachable { detail: error_chain(source.as_ref()) }
            }
            client::CallError::Timeout { .. } => {
                Self::Unreachable { detail: format!("no response within {} s", REQUEST_TIMEOUT.as_secs()) }
            }
            client::CallError::UnexpectedResponse { status, .. } => Self::UnexpectedResponse { status },
        }
    }
}
