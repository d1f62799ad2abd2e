//! The JSON request body extractor and the JSON response type. Unlike axum's `Json`, the extractor
//! enforces the request deadline and the memory budget, and reports invalid input as a problem
//! document with a JSON pointer.

use super::request_options::{caller, client_timeout, default_timeout};
use crate::http::problem::{ApiError, ApiResult};
use crate::http::response_body::{OverBudget, json_response};
use crate::http::revocation::wait_until_revoked;
use crate::http::state::AppState;
use crate::routing::error::RequestError;
use crate::routing::json_input;
use crate::write::json_size::estimate_parsed_bytes;
use atoll_fairness::memory::{self, MemoryError, Reservation};
use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::body::{Body, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

/// Extracts and deserializes a JSON request body.
pub(crate) struct JsonBody<T> {
    pub(crate) value: T,
    /// The unparsed body, used for the idempotency fingerprint.
    pub(crate) raw: Bytes,
    /// The body's share of the memory budget, released on drop. A write holds it while it waits for
    /// a cutover, so the budget also bounds the memory of queued writes.
    _reservation: Reservation,
}

/// The reason that a request body could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
enum BodyReadError {
    #[error("the body exceeds the size limit")]
    TooLarge,
    #[error(transparent)]
    Memory(#[from] MemoryError),
    #[error("the body is truncated or cannot be decompressed")]
    Interrupted,
}

impl<T: DeserializeOwned + Send + 'static> FromRequest<AppState> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &AppState) -> ApiResult<Self> {
        if !is_json(request.headers()) {
            let detail = "the body must be application/json";
            return Err(Problem::new(ProblemCode::UnsupportedMediaType, detail).into());
        }

        let (_, raw, reservation) = read_raw_body(request, app).await?;
        let value = parse(&raw)?;
        Ok(Self { value, raw, _reservation: reservation })
    }
}

/// Reads the body within the request timeout, so that a slow client cannot hold a request permit
/// indefinitely. Fails as soon as the API key is removed. The reservation covers the parsed body.
pub(crate) async fn read_raw_body(request: Request, app: &AppState) -> ApiResult<(Parts, Bytes, Reservation)> {
    let client_timeout = client_timeout(request.headers(), app)?;
    if content_length(request.headers()) > app.limits.body_bytes {
        return Err(body_error(BodyReadError::TooLarge, app));
    }

    let deadline = Instant::now() + client_timeout.unwrap_or_else(|| default_timeout(app));
    let (parts, body) = request.into_parts();
    let caller = caller(&parts.extensions)?;
    let read = tokio::select! {
        biased;
        read = timeout_at(deadline, read_body(body, app.limits.body_bytes)) => read,
        () = wait_until_revoked(app, caller) => return Err(RequestError::ApiKeyInvalidated.into()),
    };

    match read {
        Ok(Ok((raw, reservation))) => Ok((parts, raw, reservation)),
        Ok(Err(error)) => Err(body_error(error, app)),
        Err(_) => {
            let detail = "timed out reading the request body; X-Timeout-Ms sets the timeout";
            Err(Problem::new(ProblemCode::DeadlineExceeded, detail).into())
        }
    }
}

/// Reads a JSON body of at most `max_bytes`. Reserves memory as the bytes arrive, regardless of
/// `Content-Length`, and finally grows the reservation to the estimated parsed size.
async fn read_body(body: Body, max_bytes: usize) -> Result<(Bytes, Reservation), BodyReadError> {
    let mut buffer = Vec::new();
    let mut reservation = Reservation::default();
    let mut stream = body.into_data_stream();

    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(|_| BodyReadError::Interrupted)?;
        if buffer.len() + chunk.len() > max_bytes {
            return Err(BodyReadError::TooLarge);
        }

        // Copy the chunk, because even a single byte keeps a read buffer of at least 8 KiB alive.
        reservation.grow(chunk.len())?;
        buffer.extend_from_slice(&chunk);
        memory::offload_remaining_steps().await;
    }

    buffer.shrink_to_fit();
    let raw = Bytes::from(buffer);
    reservation.grow_to(estimate_parsed_bytes(&raw))?;
    memory::offload_remaining_steps().await;
    Ok((raw, reservation))
}

/// Like [`JsonBody`], but treats an empty body as `{}`.
pub(crate) struct OptionalJsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned + Send + 'static> FromRequest<AppState> for OptionalJsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &AppState) -> ApiResult<Self> {
        if request.body().size_hint().upper() == Some(0) {
            return parse(b"{}").map(Self);
        }

        let body = JsonBody::<T>::from_request(request, app).await?;
        Ok(Self(body.value))
    }
}

/// Returns the value of `Content-Length`, or 0 if it is missing or invalid.
fn content_length(headers: &HeaderMap) -> usize {
    let length = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    length.and_then(|length| length.parse().ok()).unwrap_or(0)
}

/// Returns the `Content-Type` in lowercase and without parameters. It is empty if the header is missing.
pub(crate) fn media_type(headers: &HeaderMap) -> String {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();

    content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

fn is_json(headers: &HeaderMap) -> bool {
    let media_type = media_type(headers);

    media_type == "application/json" || (media_type.starts_with("application/") && media_type.ends_with("+json"))
}

fn body_error(error: BodyReadError, app: &AppState) -> ApiError {
    match error {
        BodyReadError::TooLarge | BodyReadError::Memory(MemoryError::TooLarge { .. }) => {
            let max_bytes = app.limits.body_bytes;
            let detail = format!(
                "the body is too large: the limit is {max_bytes} bytes, or less if it holds many JSON \
                 values; send a smaller body, or use import"
            );
            Problem::new(ProblemCode::BodyTooLarge, detail).into()
        }
        BodyReadError::Memory(error @ MemoryError::Overloaded) => RequestError::Memory(error).into(),
        BodyReadError::Interrupted => Problem::new(ProblemCode::MalformedJson, error.to_string()).into(),
    }
}

/// Deserializes a JSON object.
fn parse<T: DeserializeOwned>(raw: &[u8]) -> ApiResult<T> {
    let raw = json_input::strip_bom(raw);

    // serde would accept an array as the positional form of a struct.
    let is_array = raw.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'[');
    if is_array {
        let problem = match serde_json::from_slice::<serde::de::IgnoredAny>(raw) {
            Ok(_) => Problem::invalid("", "the body must be an object, not an array"),
            Err(error) => Problem::new(ProblemCode::MalformedJson, format!("the body is not valid JSON: {error}")),
        };
        return Err(problem.into());
    }

    let value = serde_json::from_slice(raw).map_err(|error| json_input::describe_error::<T>(raw, &error, 400))?;
    json_input::check_numbers::<T>(raw).map_err(|problem| *problem)?;
    Ok(value)
}

/// A JSON response that is sent even beyond the key's share of the memory budget, because its
/// request may have changed something. A read of entries uses `read_response` instead.
pub(crate) struct Json<T>(pub(crate) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        json_response(&self.0, OverBudget::Overdraw).into_response()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::api::entry::WriteBatchRequest;
    use atoll_proto::api::search::SearchBatchRequest;

    fn parse_error(body: &str) -> (ProblemCode, String) {
        let problem = parse::<WriteBatchRequest>(body.as_bytes()).unwrap_err().problem;
        (problem.code, problem.errors.first().map_or_else(String::new, |error| error.pointer.clone()))
    }

    #[test]
    fn parse_errors_have_the_right_code_and_pointer() {
        let invalid_at = |pointer: &str| (ProblemCode::ValidationFailed, pointer.to_owned());
        let malformed = (ProblemCode::MalformedJson, String::new());
        assert_eq!(parse_error("{"), malformed);
        assert_eq!(parse_error(""), malformed);
        assert_eq!(parse_error(&"[".repeat(100_000)), malformed);
        assert_eq!(parse_error("{\"entries\":[]} x"), malformed);
        assert_eq!(parse_error(" [[]]"), invalid_at(""));
        assert_eq!(parse_error("{\"entries\":[],\"mode\":null}"), invalid_at("/mode"));
        assert_eq!(parse_error("{\"entries\":[],\"mode\":nul}"), malformed);
        assert_eq!(
            parse_error("{\"entries\":[{\"namespace\":\"a\\nb\",\"key\":\"k\"}]}"),
            invalid_at("/entries/0/namespace")
        );
        assert_eq!(
            parse_error("{\"entries\":[{\"namespace\":\"a\",\"key\":\"k\",\"vector\":[1e39]}]}"),
            invalid_at("/entries/0/vector")
        );
        assert_eq!(
            parse_error("{\"entries\":[{\"namespace\":\"a\",\"key\":\"k\",\"colour\":1}]}"),
            invalid_at("/entries/0/colour")
        );
        assert_eq!(
            parse_error("{\"entries\":[{\"namespace\":\"a\",\"key\":\"k\",\"vector\":[1e999]}]}").0,
            ProblemCode::ValidationFailed
        );
    }

    #[test]
    fn non_finite_number_error_points_at_the_entry_and_the_member() {
        for number in ["NaN", "Infinity", "-Infinity"] {
            let valid = r#"{"namespace":"é","key":"a"}"#;
            let invalid = format!(r#"{{"namespace":"é","key":"b","metadata":{{"price": {number}}}}}"#);
            let body = format!("{{\"entries\":[{valid},\n{invalid}]}}");

            let error = parse::<WriteBatchRequest>(body.as_bytes()).unwrap_err().problem.errors.remove(0);
            assert_eq!(error.pointer, "/entries/1/metadata/price");
            assert!(error.detail.contains("NaN or Infinity"), "{}", error.detail);
        }
    }

    #[tokio::test]
    async fn body_is_charged_at_its_parsed_size() {
        let budget = memory::MemoryBudget::new(2 * 1024 * 1024);
        let read = async |objects: usize| {
            let reading = read_body(Body::from(r#"{"":0},"#.repeat(objects)), usize::MAX);
            budget.begin_request(Default::default()).run(std::pin::pin!(reading)).await
        };

        let (_, reservation) = read(1_000).await.unwrap();
        assert_eq!(read(1_000).await.err(), Some(BodyReadError::Memory(MemoryError::Overloaded)));
        assert!(matches!(read(2_000).await, Err(BodyReadError::Memory(MemoryError::TooLarge { .. }))));

        drop(reservation);
        assert!(read(1_000).await.is_ok());
    }

    #[tokio::test]
    async fn chunk_is_released_before_the_next_one_is_read() {
        let read_buffer = Bytes::from(b"[1]".to_vec());
        let chunks = (0..3).map(move |index| {
            assert!(read_buffer.is_unique(), "an earlier chunk still holds the read buffer");
            Ok::<_, std::convert::Infallible>(read_buffer.slice(index..=index))
        });

        let read = read_body(Body::from_stream(futures::stream::iter(chunks)), 3).await;
        assert!(read.is_ok_and(|(raw, _)| raw == "[1]"));
    }

    #[test]
    fn long_input_is_not_echoed_in_errors() {
        let long = "ä".repeat(10_000);
        for (body, pointer) in [(format!("{{\"entries\":\"{long}\"}}"), "/entries"), (format!("{{\"{long}\":1}}"), "")]
        {
            let error = parse::<WriteBatchRequest>(body.as_bytes()).unwrap_err().problem.errors.remove(0);
            assert_eq!(error.pointer, pointer);
            assert!(error.detail.len() < 1_100 && error.detail.contains("expected"), "{}", error.detail);
        }
    }

    #[test]
    fn oversized_list_error_points_at_the_list() {
        let body = format!("{{\"searches\":[{}]}}", vec!["{}"; 1_000].join(","));
        let problem = parse::<SearchBatchRequest>(body.as_bytes()).unwrap_err().problem;
        assert_eq!((problem.code, problem.errors[0].pointer.as_str()), (ProblemCode::ValidationFailed, "/searches"));
    }
}
