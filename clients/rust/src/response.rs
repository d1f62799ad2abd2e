//! Complete and streaming responses.

use crate::error::{ApiError, Error};
use atoll_common::http::external::Body;
use bytes::Bytes;
use http::{HeaderMap, StatusCode, header};
use http_body_util::BodyExt;
use serde::de::DeserializeOwned;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

/// A response whose body has been read completely.
#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// The body as it was received.
    pub body: Bytes,
    url: Arc<str>,
}

/// A response whose body is read incrementally. Dropping it early closes the connection.
#[derive(Debug)]
pub struct StreamingResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    body: Body,
    url: Arc<str>,
}

impl Response {
    /// Deserializes the body.
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnexpectedResponse`] if the body is not the JSON form of a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        serde_json::from_slice(&self.body).map_err(|source| self.unexpected(source))
    }

    /// Returns the body as text. Invalid UTF-8 is replaced.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.body)
    }

    /// Converts a response with an error status into [`Error::Api`], or into
    /// [`Error::UnexpectedResponse`] if its body is not a problem document.
    pub fn into_error(self) -> Error {
        let seconds = self.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
        match ApiError::parse(&self.text()) {
            Ok(error) => ApiError { retry_after: seconds.map(Duration::from_secs), ..error }.into(),
            Err(source) => self.unexpected(source),
        }
    }

    fn unexpected(&self, source: serde_json::Error) -> Error {
        Error::UnexpectedResponse { url: self.url.to_string(), status: self.status.as_u16(), source }
    }
}

impl StreamingResponse {
    pub(crate) fn new(url: Arc<str>, response: http::Response<Body>) -> Self {
        let (parts, body) = response.into_parts();
        Self { status: parts.status, headers: parts.headers, body, url }
    }

    /// Returns the next part of the body, or `None` at its end. A part can end in the middle of a
    /// line. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`] if the body is truncated.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| Error::connection_lost(&self.url, error))?;
            if let Ok(data) = frame.into_data() {
                return Ok(Some(data));
            }
        }

        Ok(None)
    }

    /// Reads the rest of the body.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ConnectionLost`] if the body is truncated.
    pub async fn collect(self) -> Result<Response, Error> {
        let Self { status, headers, body, url } = self;
        let body = body.collect().await.map_err(|error| Error::connection_lost(&url, error))?.to_bytes();
        Ok(Response { status, headers, body, url })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn error_has_the_delay_of_retry_after() {
        let headers = HeaderMap::from_iter([(header::RETRY_AFTER, HeaderValue::from_static("3"))]);
        let body = Bytes::from_static(br#"{"code":"rate-limited"}"#);
        let error = Response { status: StatusCode::TOO_MANY_REQUESTS, headers, body, url: "url".into() }.into_error();
        assert_eq!(error.api_error().and_then(|error| error.retry_after), Some(Duration::from_secs(3)));
    }
}
