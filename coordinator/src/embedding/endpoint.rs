//! The HTTP exchange with an OpenAI-compatible `/v1/embeddings` endpoint.

use super::error::EmbedError;
use crate::config::{ConfigError, EmbedderSettings};
use crate::routing::error::abbreviate_error;
use atoll_common::http::external::ExternalClient;
use atoll_proto::Vector;
use http::{HeaderMap, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use secrecy::{ExposeSecret, SecretString};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Enough for a call's maximum of 512 vectors, with 4,096 dimensions in indented JSON.
const MAX_RESPONSE_BYTES: usize = 64 * 1024 * 1024;
/// Maximum length of the part of an error response that is quoted.
const MAX_MESSAGE_CHARS: usize = 300;

/// An endpoint's URL, credentials and connection pool.
pub(super) struct Endpoint {
    client: ExternalClient,
    url: Uri,
    headers: HeaderMap,
    /// For removal from error messages.
    api_key: Option<SecretString>,
    model: String,
    dimensions: Option<u32>,
}

#[derive(Serialize)]
struct EmbeddingsRequest<'a> {
    model: &'a str,
    input: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    dimensions: Option<u32>,
}

#[derive(Deserialize)]
struct EmbeddingsResponse {
    data: Vec<IndexedEmbedding>,
}

#[derive(Deserialize)]
struct IndexedEmbedding {
    /// The text's position in the request. Servers that are based on Protocol Buffers omit a 0.
    #[serde(default)]
    index: usize,
    embedding: Vec<f32>,
}

impl Endpoint {
    /// Reads the API key and the CA certificates of the embedder `name`.
    pub(super) fn load(name: &str, settings: &EmbedderSettings) -> Result<Self, ConfigError> {
        let url = settings.parse_url(name)?;
        let tls = if url.scheme_str() == Some("https") { Some(settings.tls_config(name)?) } else { None };
        let api_key = settings.api_key(name)?;

        Ok(Self {
            client: ExternalClient::new(url.host().unwrap_or_default(), tls),
            url,
            headers: settings.request_headers(name, api_key.as_ref())?,
            api_key,
            model: settings.model.clone(),
            dimensions: settings.dimensions,
        })
    }

    /// Sends one request, and returns one finite vector per input, in the same order. Has no
    /// timeout. Cancel safe.
    pub(super) async fn embed(&self, input: &[String]) -> Result<Vec<Vector>, EmbedError> {
        let body = EmbeddingsRequest { model: &self.model, input, dimensions: self.dimensions };
        let body = serde_json::to_vec(&body).expect("strings and numbers serialize to JSON");

        let request = Request::post(self.url.clone()).body(body.into());
        let mut request = request.expect("`load` has validated the URL");
        *request.headers_mut() = self.headers.clone();

        let response = self.client.send(request).await.map_err(|error| EmbedError::Connection(error.into()))?;
        let (head, body) = response.into_parts();
        let body = match Limited::new(body, MAX_RESPONSE_BYTES).collect().await {
            Ok(body) => body.to_bytes(),
            Err(error) if error.is::<LengthLimitError>() => {
                return Err(EmbedError::InvalidResponse("the response is too large; lower batch_size".to_owned()));
            }
            Err(error) => return Err(EmbedError::Connection(error)),
        };

        if !head.status.is_success() {
            return Err(self.status_error(head.status, &head.headers, &body));
        }
        parse_vectors(&body, input.len()).map_err(EmbedError::InvalidResponse)
    }

    fn status_error(&self, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> EmbedError {
        match status.as_u16() {
            400 | 413 | 422 => EmbedError::InputRejected { message: self.error_message(body) },
            408 | 429 | 500.. => {
                EmbedError::Unavailable { status, retry_after: retry_after(headers), message: self.error_message(body) }
            }
            // These responses often quote a part of the key.
            401 | 403 => EmbedError::Misconfigured { status, message: "check api_key_file".to_owned() },
            _ => EmbedError::Misconfigured { status, message: self.error_message(body) },
        }
    }

    /// Returns the abbreviated message of an error response, without the API key.
    fn error_message(&self, body: &[u8]) -> String {
        let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
        let mut message = match json["error"]["message"].as_str().or(json["error"].as_str()) {
            Some(message) => message.to_owned(),
            None => String::from_utf8_lossy(body).into_owned(),
        };

        if let Some(key) = &self.api_key {
            message = message.replace(key.expose_secret(), "[API key]");
        }

        abbreviate_error(&message.trim(), MAX_MESSAGE_CHARS, 0)
    }
}

/// Returns the delay that `Retry-After` states in seconds, or zero.
fn retry_after(headers: &HeaderMap) -> Duration {
    let seconds = headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.trim().parse().ok());
    seconds.map_or(Duration::ZERO, Duration::from_secs)
}

/// Parses a response to `count` texts. The error is a message for the client, so it quotes nothing
/// from the response.
fn parse_vectors(body: &[u8], count: usize) -> Result<Vec<Vector>, String> {
    let Ok(EmbeddingsResponse { mut data }) = serde_json::from_slice(body) else {
        return Err("expected numbers in `data[].embedding`, as from an OpenAI-compatible /v1/embeddings".to_owned());
    };
    if data.len() != count {
        return Err(format!("expected {count} vectors, got {}", data.len()));
    }

    data.sort_unstable_by_key(|item| item.index);
    if !data.iter().map(|item| item.index).eq(0..count) {
        return Err("the vectors' `index` fields do not match the texts".to_owned());
    }

    data.into_iter().map(|item| Vector::new(item.embedding).map_err(|error| error.to_string())).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn vectors_are_ordered_by_index() {
        let vectors = parse_vectors(br#"{"data":[{"index":1,"embedding":[2]},{"embedding":[1]}]}"#, 2).unwrap();
        assert_eq!(vectors.iter().map(Vector::as_slice).collect::<Vec<_>>(), [[1.0], [2.0]]);
    }

    #[test]
    fn response_without_one_finite_vector_per_text_is_rejected() {
        for second in [
            "",
            r#",{"index":0,"embedding":[1]}"#,
            r#",{"index":2,"embedding":[1]}"#,
            r#",{"index":1,"embedding":[1e39]}"#,
            r#",{"index":1,"embedding":[null]}"#,
        ] {
            let body = format!(r#"{{"data":[{{"index":0,"embedding":[1]}}{second}]}}"#);
            assert!(parse_vectors(body.as_bytes(), 2).is_err(), "{body}");
        }
    }
}
