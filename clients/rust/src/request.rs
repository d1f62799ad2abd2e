//! Requests with custom headers, streaming bodies or unchecked responses.
//!
//! The methods that send are not generic and return boxed futures, so the HTTP stack is compiled
//! once in this crate and not again in every caller.

use crate::client::Client;
use crate::error::{BoxError, Error};
use crate::path::has_dot_segment;
use crate::response::{Response, StreamingResponse};
use atoll_common::http::external::Body;
use atoll_proto::types::limits;
use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use serde::Serialize;
use serde::de::IgnoredAny;
use std::io;
use std::time::Duration;

/// Carries the deadline that the coordinator enforces, in milliseconds.
const TIMEOUT_HEADER: &str = "x-timeout-ms";
const MAX_DEADLINE: Duration = Duration::from_millis(limits::MAX_DEADLINE_MS);
/// How long the client waits beyond the deadline, so that the coordinator's error arrives first.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// A request under construction. Created by [`Client::request`].
#[derive(Debug)]
#[must_use]
pub struct RequestBuilder {
    client: Client,
    method: Method,
    path: String,
    headers: HeaderMap,
    body: RequestBody,
    timeout: Option<Duration>,
    /// An invalid header or body, reported when the request is sent.
    error: Option<BoxError>,
}

#[derive(Debug)]
pub(crate) enum RequestBody {
    Buffered(Bytes),
    Streaming(Body),
}

impl RequestBuilder {
    pub(crate) fn new(client: Client, method: Method, path: &str, headers: HeaderMap) -> Self {
        let timeout = client.timeout();
        let body = RequestBody::Buffered(Bytes::new());
        Self { client, method, path: path.to_owned(), headers, body, timeout, error: None }
    }

    /// Appends a header. Existing headers of the same name remain.
    pub fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        if let Err(error) = append_header(&mut self.headers, name, value.as_ref()) {
            self.error = Some(error);
        }
        self
    }

    /// Overrides the client's deadline for this request.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sets a JSON body and its `Content-Type`.
    pub fn json(self, body: &impl Serialize) -> Self {
        match serde_json::to_vec(body) {
            Ok(body) => self.serialized_json(body.into()),
            Err(error) => Self { error: Some(error.into()), ..self },
        }
    }

    /// Sets a body that is already serialized as JSON, and its `Content-Type`.
    pub fn serialized_json(mut self, body: Bytes) -> Self {
        self.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.body(body)
    }

    /// Sets the body, but no `Content-Type`.
    pub fn body(self, body: Bytes) -> Self {
        Self { body: RequestBody::Buffered(body), ..self }
    }

    /// Sets a streaming body, but no `Content-Type`. An error in the stream aborts the request, so
    /// the coordinator cannot mistake the body for complete.
    pub fn streaming_body(self, chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Self {
        Self { body: RequestBody::Streaming(Body::wrap_stream(chunks)), ..self }
    }

    /// Sends the request and returns a successful JSON response.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Api`] for an error status, [`Error::UnexpectedResponse`] if the body is not
    /// JSON, and the errors of [`Self::send_unchecked`].
    pub fn send(self) -> BoxFuture<'static, Result<Response, Error>> {
        Box::pin(async move {
            let response = self.send_unchecked().await?;
            if !response.status.is_success() {
                return Err(response.into_error());
            }

            // Otherwise a web page from an unrelated server would count as success.
            response.json::<IgnoredAny>()?;
            Ok(response)
        })
    }

    /// Sends the request and returns the complete response, whatever its status and content.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Timeout`] 5 s after the deadline, or after 65 s if no deadline is set, and
    /// the errors of [`Self::stream_unchecked`].
    pub fn send_unchecked(self) -> BoxFuture<'static, Result<Response, Error>> {
        Box::pin(async move {
            let client = self.client.clone();
            let waited = self.timeout.unwrap_or(MAX_DEADLINE).saturating_add(GRACE_PERIOD);

            let exchange = async { self.execute().await?.collect().await };
            let response = tokio::time::timeout(waited, exchange).await;
            response.unwrap_or_else(|_| Err(Error::Timeout { url: client.url().to_owned(), waited }))
        })
    }

    /// Sends the request and returns as soon as a successful status has arrived. A streaming
    /// request body continues to be sent in the background. The client applies no timeout.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Api`] or [`Error::UnexpectedResponse`] for an error status, and the errors
    /// of [`Self::stream_unchecked`].
    pub fn stream(self) -> BoxFuture<'static, Result<StreamingResponse, Error>> {
        Box::pin(async move {
            let response = self.execute().await?;
            if !response.status.is_success() {
                return Err(response.collect().await?.into_error());
            }

            Ok(response)
        })
    }

    /// Like [`Self::stream`], but accepts any status.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidRequest`], [`Error::Unreachable`] or [`Error::ConnectionLost`].
    pub fn stream_unchecked(self) -> BoxFuture<'static, Result<StreamingResponse, Error>> {
        Box::pin(self.execute())
    }

    async fn execute(mut self) -> Result<StreamingResponse, Error> {
        if let Some(error) = self.error {
            return Err(Error::InvalidRequest(error));
        }
        if has_dot_segment(&self.path) {
            return Err(Error::InvalidRequest("a name or key must not be `.` or `..`".into()));
        }

        if let Some(timeout) = self.timeout {
            let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            self.headers.insert(TIMEOUT_HEADER, timeout_ms.into());
        }

        self.client.execute(&self.method, &self.path, &self.headers, self.body).await
    }
}

fn append_header(headers: &mut HeaderMap, name: &str, value: &[u8]) -> Result<(), BoxError> {
    headers.append(HeaderName::try_from(name)?, HeaderValue::from_bytes(value)?);
    Ok(())
}

impl RequestBody {
    /// Returns a copy, or `None` for a stream.
    pub(crate) fn try_clone(&self) -> Option<Self> {
        match self {
            Self::Buffered(bytes) => Some(Self::Buffered(bytes.clone())),
            Self::Streaming(_) => None,
        }
    }

    pub(crate) fn into_body(self) -> Body {
        match self {
            Self::Buffered(bytes) => bytes.into(),
            Self::Streaming(body) => body,
        }
    }
}
