//! JSON that comes and goes: a request's body, with its problem when it is not as it should be, and an answer.

use super::bodies::{Held, NoBody};
use super::problem::{Answer, ApiError};
use super::state::App;
use super::terms::{timeout, usual_timeout};
use crate::error::{RequestError, fault_in_short};
use atoll_proto::problem::{Problem, ProblemCode};
use axum::extract::{FromRequest, Request};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

/// Bodies from this size on are parsed beside the runtime: other requests would wait for it, some 2 ms for each MiB.
const LARGE_BYTES: usize = 256 * 1024;

/// A JSON body.
pub(super) struct Body<T> {
    pub(super) value: T,
    /// As it came, to tell a repeated request from another one.
    pub(super) raw: Bytes,
    /// The memory that it counts for.
    _held: Held,
}

impl<T: DeserializeOwned + Send + 'static> FromRequest<App> for Body<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &App) -> Result<Self, ApiError> {
        Self::read(request, app, parse).await
    }
}

impl<T: Send + 'static> Body<T> {
    /// Reads the body, by the request's deadline: who sends slowly holds no place for longer.
    pub(super) async fn read(request: Request, app: &App, parse: fn(&[u8]) -> Answer<T>) -> Answer<Self> {
        if !is_json(request.headers()) {
            let detail = "the body must be application/json";
            return Err(Problem::new(ProblemCode::UnsupportedMediaType, detail).into());
        }
        let asked = timeout(request.headers(), app)?;
        if announced(request.headers()) > app.limits.body_bytes {
            return Err(body_problem(NoBody::TooLarge, app));
        }
        let deadline = Instant::now() + asked.unwrap_or_else(|| usual_timeout(app));
        let reading = app.bodies.read(request.into_body(), app.limits.body_bytes);
        let (raw, held) = match timeout_at(deadline, reading).await {
            Ok(Ok(read)) => read,
            Ok(Err(why)) => return Err(body_problem(why, app)),
            Err(_) => {
                let detail = "the body was not whole before the deadline; X-Timeout-Ms sets it";
                return Err(Problem::new(ProblemCode::DeadlineExceeded, detail).into());
            }
        };
        let (value, held) = if raw.len() < LARGE_BYTES {
            (parse(&raw)?, held)
        } else {
            let text = raw.clone();
            // It counts until it is parsed, also when nobody waits any more.
            let parsing = tokio::task::spawn_blocking(move || (parse(&text), held));
            let (value, held) = parsing.await.expect("parsing does not panic");
            (value?, held)
        };
        Ok(Self { value, raw, _held: held })
    }
}

/// Bytes of the body, as far as the client says.
fn announced(headers: &HeaderMap) -> usize {
    let length = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    length.and_then(|length| length.parse().ok()).unwrap_or(0)
}

fn is_json(headers: &HeaderMap) -> bool {
    let given = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = given.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    media_type == "application/json" || (media_type.starts_with("application/") && media_type.ends_with("+json"))
}

fn body_problem(why: NoBody, app: &App) -> ApiError {
    match why {
        NoBody::TooLarge => {
            let most = app.limits.body_bytes;
            let detail = format!("a body may have {most} bytes, fewer with many values; send less, or use import");
            Problem::new(ProblemCode::BodyTooLarge, detail).into()
        }
        NoBody::Overloaded => RequestError::Overloaded.into(),
        NoBody::BrokeOff => {
            Problem::new(ProblemCode::MalformedJson, "the body broke off, or can't be decompressed").into()
        }
    }
}

/// Parses JSON; the path to a fault is looked for only when there is one.
pub(super) fn parse<T: DeserializeOwned>(raw: &[u8]) -> Answer<T> {
    // serde would take an array for an object whose fields have no names.
    let is_array = raw.iter().find(|byte| !byte.is_ascii_whitespace()) == Some(&b'[');
    if is_array {
        return Err(match serde_json::from_slice::<serde::de::IgnoredAny>(raw) {
            Ok(_) => Problem::invalid("", "the body must be an object, not an array").into(),
            Err(error) => Problem::new(ProblemCode::MalformedJson, format!("the body is no JSON: {error}")).into(),
        });
    }
    let error = match serde_json::from_slice::<T>(raw) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    let told = error.to_string();
    // Another value in place of a word is told like what is no JSON.
    let is_sound = || serde_json::from_slice::<serde::de::IgnoredAny>(raw).is_ok();
    let detail = match told.as_str() {
        told if told.starts_with("number out of range") => {
            "a number is too large: vectors have finite 32-bit floats, other numbers 64 bits".to_owned()
        }
        told if told.starts_with("expected value") && is_sound() => {
            "a word is expected here; leave out what is not asked for".to_owned()
        }
        _ if error.is_data() => fault_in_short(&error, 100, 400),
        _ => return Err(Problem::new(ProblemCode::MalformedJson, format!("the body is no JSON: {error}")).into()),
    };
    let mut deserializer = serde_json::Deserializer::from_slice(raw);
    let pointer = match serde_path_to_error::deserialize::<_, T>(&mut deserializer) {
        Ok(_) => String::new(),
        Err(error) => pointer(error.path()),
    };
    Err(Problem::invalid(pointer, detail).into())
}

/// Where the fault is; or what it is in, if a name on the way is so long that it is not repeated.
fn pointer(path: &serde_path_to_error::Path) -> String {
    use serde_path_to_error::Segment;
    let mut pointer = String::new();
    for segment in path.iter() {
        match segment {
            Segment::Seq { index } => pointer.push_str(&format!("/{index}")),
            Segment::Map { key } if key.len() > 500 => break,
            Segment::Map { key } => pointer.push_str(&format!("/{}", key.replace('~', "~0").replace('/', "~1"))),
            Segment::Enum { .. } | Segment::Unknown => {}
        }
    }
    pointer
}

/// A JSON answer.
pub(super) struct Json<T>(pub(super) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        // Room for the hits of a usual search, so that it does not grow six times.
        let mut body = Vec::with_capacity(8 * 1024);
        match serde_json::to_writer(&mut body, &self.0) {
            Ok(()) => ([(header::CONTENT_TYPE, "application/json")], body).into_response(),
            Err(error) => {
                let problem = Problem::new(ProblemCode::Internal, "the answer could not be written");
                ApiError { problem: Box::new(problem), cause: Some(std::sync::Arc::new(error)) }.into_response()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::entry::WriteBatch;
    use atoll_proto::search::SearchBatch;

    fn fault(body: &str) -> (ProblemCode, String) {
        let problem = parse::<WriteBatch>(body.as_bytes()).unwrap_err().problem;
        (problem.code, problem.errors.first().map_or_else(String::new, |error| error.pointer.clone()))
    }

    #[test]
    fn faults_are_told_apart_and_located() {
        let at = |pointer: &str| (ProblemCode::ValidationFailed, pointer.to_owned());
        let malformed = (ProblemCode::MalformedJson, String::new());
        assert_eq!(fault("{"), malformed);
        assert_eq!(fault(""), malformed);
        assert_eq!(fault(&"[".repeat(100_000)), malformed);
        assert_eq!(fault("{\"entries\":[]} x"), malformed);
        assert_eq!(fault(" [[]]"), at(""));
        assert_eq!(fault("{\"entries\":[],\"mode\":null}"), at("/mode"));
        assert_eq!(fault("{\"entries\":[],\"mode\":nul}"), malformed);
        assert_eq!(fault("{\"entries\":[{\"namespace\":\"a b\",\"key\":\"k\"}]}"), at("/entries/0/namespace"));
        assert_eq!(
            fault("{\"entries\":[{\"namespace\":\"a\",\"key\":\"k\",\"vector\":[1e39]}]}"),
            at("/entries/0/vector")
        );
        assert_eq!(fault("{\"entries\":[{\"namespace\":\"a\",\"key\":\"k\",\"colour\":1}]}"), at("/entries/0/colour"));
        assert_eq!(
            fault("{\"entries\":[{\"namespace\":\"a\",\"key\":\"k\",\"vector\":[1e999]}]}").0,
            ProblemCode::ValidationFailed
        );
    }

    #[test]
    fn what_is_long_is_not_repeated() {
        let long = "ä".repeat(10_000);
        for (body, at) in [(format!("{{\"entries\":\"{long}\"}}"), "/entries"), (format!("{{\"{long}\":1}}"), "")] {
            let error = parse::<WriteBatch>(body.as_bytes()).unwrap_err().problem.errors.remove(0);
            assert_eq!(error.pointer, at);
            assert!(error.detail.len() < 1_100 && error.detail.contains("expected"), "{}", error.detail);
        }
    }

    #[test]
    fn a_list_that_is_not_read_to_its_end_is_located() {
        let body = format!("{{\"searches\":[{}]}}", vec!["{}"; 1_000].join(","));
        let problem = parse::<SearchBatch>(body.as_bytes()).unwrap_err().problem;
        assert_eq!((problem.code, problem.errors[0].pointer.as_str()), (ProblemCode::ValidationFailed, "/searches"));
    }
}
