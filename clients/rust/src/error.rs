//! Errors of requests and of the client's configuration.

use atoll_common::{TlsError, explain_tls_error};
use atoll_proto::api::problem::{FieldError, ProblemCode, ShardFailure};
use serde::Deserialize;
use std::time::Duration;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A failed request. The variants differ in what the caller can do next.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path, a header or the body is malformed. Nothing was sent: fix the request.
    #[error("the request is invalid and was not sent")]
    InvalidRequest(#[source] BoxError),
    /// No connection could be established. Nothing was sent, so a retry is always safe.
    #[error("cannot connect to {url}")]
    Unreachable {
        /// The base URL of the last coordinator that was tried.
        url: String,
        /// The DNS, TCP or TLS error.
        source: BoxError,
    },
    /// No response arrived in time. The request may have been executed, so retry a write only with
    /// the same `Idempotency-Key` header.
    #[error("{url} did not respond within {} s", waited.as_secs())]
    Timeout {
        url: String,
        /// How long the client waited.
        waited: Duration,
    },
    /// The connection failed before the response was complete. The request may have been executed,
    /// so retry a write only with the same `Idempotency-Key` header.
    #[error("the connection to {url} was lost")]
    ConnectionLost {
        url: String,
        /// The transport error.
        source: BoxError,
    },
    /// The coordinator returned an error. Match on its code, or retry if it is retryable.
    #[error(transparent)]
    Api(Box<ApiError>),
    /// The response body could not be parsed. It may come from a proxy, or from a server that is
    /// not a compatible coordinator: check the URL. The request may have been executed.
    #[error("unexpected response from {url} (status {status}): the server is not a compatible Atoll coordinator")]
    UnexpectedResponse {
        url: String,
        status: u16,
        /// The error from parsing the body.
        source: serde_json::Error,
    },
}

/// A problem document (RFC 9457) from a coordinator.
///
/// Only `code` is required, and it may be unknown, so that errors of other versions are readable.
#[derive(Debug, Default, Deserialize, thiserror::Error)]
#[serde(default)]
#[error("{title}: {detail}")]
pub struct ApiError {
    /// The stable error code, such as `collection-not-found`.
    pub code: String,
    /// A summary that is the same for every error with this code.
    pub title: String,
    /// An explanation of this occurrence.
    pub detail: String,
    /// Whether the same request may succeed later.
    pub retryable: bool,
    /// The time to wait before a retry, from the `Retry-After` header of status 429 and 503.
    #[serde(skip)]
    pub retry_after: Option<Duration>,
    /// Identifies the request in the coordinator's log.
    pub request_id: Option<String>,
    /// The invalid fields of the request.
    pub errors: Vec<FieldError>,
    /// The shards that failed to respond.
    pub failures: Vec<ShardFailure>,
    /// The number of entries that a request deleted before it failed with `delete-incomplete`.
    pub deleted: Option<u64>,
    /// The position from which a delete by filter continues after `delete-incomplete`.
    pub resume_after: Option<String>,
    /// The JSON text as it was received.
    #[serde(skip)]
    pub document: String,
}

/// An invalid client configuration.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A URL is not of the form `http(s)://host[:port]`.
    #[error("invalid coordinator URL {url:?}: {reason}")]
    InvalidUrl {
        url: String,
        /// The rule that the URL violates.
        reason: &'static str,
    },
    /// The API key, or the cluster secret used in its place, is not a valid HTTP header value.
    #[error("the secret or API key contains characters that are not allowed in an HTTP header")]
    InvalidApiKey,
    /// The CA certificates or the client certificate cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Error {
    /// Returns the coordinator's problem document, if it sent one.
    pub fn api_error(&self) -> Option<&ApiError> {
        if let Self::Api(error) = self { Some(error) } else { None }
    }

    /// Returns whether the coordinator returned an error with this code.
    pub fn is(&self, code: ProblemCode) -> bool {
        self.api_error().is_some_and(|error| error.is(code))
    }

    /// Returns whether the coordinator rejected the request and would reject it again.
    pub fn is_final(&self) -> bool {
        self.api_error().is_some_and(|error| !error.retryable)
    }

    /// Returns true if the request may have taken effect: after a timeout, a lost connection,
    /// `write-outcome-unknown`, or an unparsable 2xx or 5xx response, such as a proxy's 502 or 504.
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Timeout { .. } | Self::ConnectionLost { .. } => true,
            Self::Api(error) => error.is(ProblemCode::WriteOutcomeUnknown),
            Self::UnexpectedResponse { status, .. } => matches!(*status, 200..=299 | 500..=599),
            Self::InvalidRequest(_) | Self::Unreachable { .. } => false,
        }
    }

    pub(crate) fn connection_lost(url: &str, source: impl Into<BoxError>) -> Self {
        Self::ConnectionLost { url: url.to_owned(), source: explain_tls_error(source.into()) }
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        Self::Api(Box::new(error))
    }
}

impl ApiError {
    /// Parses a problem document: the body of an error response, or the `problem` field of the line
    /// that ends a failed export stream.
    ///
    /// # Errors
    ///
    /// Fails unless `document` is a JSON object with a `code`.
    pub fn parse(document: &str) -> Result<Self, serde_json::Error> {
        let error: Self = serde_json::from_str(document)?;
        if error.code.is_empty() {
            return Err(serde::de::Error::missing_field("code"));
        }

        Ok(Self { document: document.to_owned(), ..error })
    }

    /// Returns whether the error has this code.
    pub fn is(&self, code: ProblemCode) -> bool {
        self.code == code.as_str()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_document_requires_only_a_code() {
        assert!(ApiError::parse("{}").is_err());
        assert!(ApiError::parse("<html>").is_err());
        assert!(ApiError::parse("{\"code\":\"from-the-future\",\"new\":1}").is_ok());
    }

    #[test]
    fn unparsable_success_or_server_error_has_unknown_outcome() {
        for (status, is_unknown) in [(200, true), (301, false), (404, false), (502, true), (504, true)] {
            let source = serde::de::Error::missing_field("code");
            let error = Error::UnexpectedResponse { url: String::new(), status, source };
            assert_eq!(error.is_outcome_unknown(), is_unknown, "{status}");
        }
    }
}
