//! The failures of an embedder, and the problems that clients receive for them.

use crate::routing::error::RequestError;
use atoll_proto::api::problem::ProblemCode;
use http::StatusCode;
use std::time::Duration;

/// A failure to embed texts. `Display` output is for the log, and may contain host names.
#[derive(Debug, thiserror::Error)]
pub(super) enum EmbedError {
    /// The collection names an embedder that this coordinator's configuration lacks.
    #[error("the embedder is not configured")]
    NotConfigured,
    /// The embedder's configuration names another model than the one of the collection's vectors.
    #[error("the embedder's model is {configured}, but the collection's is {recorded}")]
    ModelMismatch { configured: String, recorded: String },
    #[error("the connection failed")]
    Connection(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The endpoint is overloaded, rate-limited or failing.
    #[error("status {status}: {message}")]
    Unavailable { status: StatusCode, retry_after: Duration, message: String },
    #[error("the embedder's timeout expired")]
    Timeout,
    #[error("the request's deadline expired")]
    DeadlineExceeded,
    /// The endpoint rejected the API key, the URL or the model's name.
    #[error("status {status}: {message}")]
    Misconfigured { status: StatusCode, message: String },
    /// The endpoint rejected a text, for example because it is too long for the model.
    #[error("the input was rejected: {message}")]
    InputRejected { message: String },
    /// The response is malformed, or its vectors do not fit the collection.
    #[error("invalid response: {0}")]
    InvalidResponse(String),
}

impl EmbedError {
    /// Returns the minimum delay before another attempt, or `None` if the call must not be retried.
    pub(super) fn min_retry_delay(&self) -> Option<Duration> {
        match self {
            Self::Connection(_) => Some(Duration::ZERO),
            Self::Unavailable { retry_after, .. } => Some(*retry_after),
            Self::NotConfigured
            | Self::ModelMismatch { .. }
            | Self::Timeout
            | Self::DeadlineExceeded
            | Self::Misconfigured { .. }
            | Self::InputRejected { .. }
            | Self::InvalidResponse(_) => None,
        }
    }

    /// Returns whether the endpoint may recover without a change of the configuration.
    pub(super) fn is_temporary(&self) -> bool {
        self.min_retry_delay().is_some() || matches!(self, Self::Timeout | Self::DeadlineExceeded)
    }

    pub(super) fn is_rate_limit(&self) -> bool {
        matches!(self, Self::Unavailable { status: StatusCode::TOO_MANY_REQUESTS, .. })
    }

    /// Returns the endpoint's message if a text or the call's size may have caused the failure. Some
    /// servers, such as llama.cpp, report a text that is too long with status 500.
    pub(super) fn input_fault(&self) -> Option<&str> {
        match self {
            Self::InputRejected { message }
            | Self::Unavailable { status: StatusCode::INTERNAL_SERVER_ERROR, message, .. } => Some(message),
            Self::NotConfigured
            | Self::ModelMismatch { .. }
            | Self::Connection(_)
            | Self::Unavailable { .. }
            | Self::Timeout
            | Self::DeadlineExceeded
            | Self::Misconfigured { .. }
            | Self::InvalidResponse(_) => None,
        }
    }

    /// Returns the value of the metric label `outcome`.
    pub(super) fn outcome(&self) -> &'static str {
        match self {
            Self::NotConfigured | Self::Connection(_) | Self::Unavailable { .. } => "unavailable",
            Self::Timeout | Self::DeadlineExceeded => "timeout",
            Self::ModelMismatch { .. } | Self::Misconfigured { .. } | Self::InvalidResponse(_) => "failed",
            Self::InputRejected { .. } => "rejected",
        }
    }

    /// Converts the failure of the embedder `name`. Only a 4xx problem quotes the endpoint.
    pub(super) fn into_request_error(self, name: &str) -> RequestError {
        const SEE_LOG: &str = "search the log for the request ID";

        let (code, failure) = match &self {
            Self::NotConfigured => (
                ProblemCode::EmbedderUnavailable,
                format!("is not configured on this coordinator; add [embedders.{name}] to every coordinator"),
            ),
            Self::ModelMismatch { configured, recorded } => (
                ProblemCode::EmbedderFailed,
                format!(
                    "uses the model {configured} on this coordinator, but the collection's vectors are from \
                     {recorded}; see `atoll doctor`"
                ),
            ),
            Self::Connection(_) => (ProblemCode::EmbedderUnavailable, format!("is unreachable; retry, or {SEE_LOG}")),
            Self::Unavailable { status, .. } => {
                (ProblemCode::EmbedderUnavailable, format!("responded with status {status}; retry, or {SEE_LOG}"))
            }
            Self::Timeout => (
                ProblemCode::EmbedderUnavailable,
                "did not respond within its timeout_ms; retry, or lower its batch_size or concurrency".to_owned(),
            ),
            Self::DeadlineExceeded => (
                ProblemCode::DeadlineExceeded,
                "did not finish before the deadline; raise it with X-Timeout-Ms, or send less text".to_owned(),
            ),
            Self::Misconfigured { status, .. } => (
                ProblemCode::EmbedderFailed,
                format!("responded with status {status}; check its url, model and api_key_file, and {SEE_LOG}"),
            ),
            Self::InputRejected { message } => (ProblemCode::TextRejected, format!("rejected the text: {message}")),
            Self::InvalidResponse(reason) => (
                ProblemCode::EmbedderFailed,
                format!(
                    "returned an unusable response: {reason}; check that its model fits the collection's dimensions"
                ),
            ),
        };

        RequestError::Embedding { code, detail: format!("embedder {name} {failure}"), cause: Box::new(self) }
    }
}
