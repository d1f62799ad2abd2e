//! Response bodies that count against the memory budget until the client has received them.

use crate::http::problem::{ApiError, ApiResult, status_code};
use crate::routing::error::RequestError;
use atoll_fairness::memory::{self, MemoryError, Reservation};
use atoll_proto::api::problem::{Problem, ProblemCode};
use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use serde::Serialize;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;

/// A body is sent in chunks of this size. Compressing one takes about a millisecond.
const CHUNK_BYTES: usize = 256 * 1024;
/// Fits a typical search response, which would otherwise reallocate the buffer 6 times.
const INITIAL_CAPACITY_BYTES: usize = 8 * 1024;

/// The treatment of a response that exceeds its key's share of the memory budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OverBudget {
    /// The request fails. Only for requests that have changed nothing.
    Reject,
    /// The response is sent, and the key's further requests fail meanwhile.
    Overdraw,
}

/// Serializes a response to a read, whose size depends on stored data.
///
/// # Errors
///
/// Fails if the response exceeds the key's share of the memory budget.
pub(super) async fn read_response(value: impl Serialize) -> ApiResult<Response> {
    memory::offload_next_step().await;
    json_response(&value, OverBudget::Reject)
}

/// Serializes a JSON response, and reserves its memory as it grows.
pub(super) fn json_response(value: &impl Serialize, over_budget: OverBudget) -> ApiResult<Response> {
    let mut writer = ChunkWriter {
        chunks: Vec::new(),
        buffer: Vec::with_capacity(INITIAL_CAPACITY_BYTES),
        over_budget,
        error: None,
    };
    let serialized = serde_json::to_writer(&mut writer, value);

    if let Some(error) = writer.error {
        return Err(RequestError::Memory(error).into());
    }
    if let Err(error) = serialized {
        let problem = Problem::new(ProblemCode::Internal, "failed to serialize the response");
        return Err(ApiError { problem: Box::new(problem), cause: Some(Arc::new(error)) });
    }
    writer.end_chunk().map_err(RequestError::Memory)?;

    let mut response = ([(header::CONTENT_TYPE, HeaderValue::from_static("application/json"))], ()).into_response();
    set_chunks(&mut response, writer.chunks);
    Ok(response)
}

/// Renders `problem` as an `application/problem+json` response.
pub(super) fn problem_response(problem: &Problem) -> Response {
    let status = status_code(problem);
    let body = serde_json::to_vec(problem).unwrap_or_default();
    let content_type = (header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
    let mut response = (status, [content_type], ()).into_response();
    set_body(&mut response, body.into());

    if matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Sets a body that already exists, and counts it even beyond the key's share.
pub(super) fn set_body(response: &mut Response, body: Bytes) {
    let mut memory = Reservation::default();
    memory.resize(body.len());
    let mut rest = with_guard(body, memory);

    let mut chunks = Vec::new();
    while !rest.is_empty() {
        let length = rest.len().min(CHUNK_BYTES);
        chunks.push(rest.split_to(length));
    }
    set_chunks(response, chunks);
}

/// Returns bytes that drop `guard` together with their last clone. hyper drops a body while its
/// last chunks still wait for the socket, so the body itself cannot own a reservation.
pub(super) fn with_guard(bytes: impl AsRef<[u8]> + Send + 'static, guard: impl Send + 'static) -> Bytes {
    struct GuardedBytes<B, G> {
        bytes: B,
        _guard: G,
    }

    impl<B: AsRef<[u8]>, G> AsRef<[u8]> for GuardedBytes<B, G> {
        fn as_ref(&self) -> &[u8] {
            self.bytes.as_ref()
        }
    }

    Bytes::from_owner(GuardedBytes { bytes, _guard: guard })
}

fn set_chunks(response: &mut Response, mut chunks: Vec<Bytes>) {
    if chunks.len() <= 1 {
        *response.body_mut() = Body::from(chunks.pop().unwrap_or_default());
        return;
    }

    let length: usize = chunks.iter().map(Bytes::len).sum();
    response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(length));

    // Without the yield, the compression layer could process the whole body in one poll.
    let body = stream::iter(chunks).then(|chunk| async {
        tokio::task::yield_now().await;
        Ok::<_, Infallible>(chunk)
    });
    *response.body_mut() = Body::from_stream(body.fuse());
}

/// Collects a body in chunks, each of which owns its reservation.
struct ChunkWriter {
    chunks: Vec<Bytes>,
    buffer: Vec<u8>,
    over_budget: OverBudget,
    /// The cause of a failed write.
    error: Option<MemoryError>,
}

impl ChunkWriter {
    fn end_chunk(&mut self) -> Result<(), MemoryError> {
        let mut memory = Reservation::default();
        match self.over_budget {
            OverBudget::Reject => memory.grow(self.buffer.capacity())?,
            OverBudget::Overdraw => memory.resize(self.buffer.capacity()),
        }

        let bytes = std::mem::take(&mut self.buffer);
        self.chunks.push(with_guard(bytes, memory));
        Ok(())
    }
}

impl io::Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        debug_assert!(self.buffer.len() <= CHUNK_BYTES, "a chunk never exceeds its maximum size");

        if self.buffer.len() == CHUNK_BYTES {
            if let Err(error) = self.end_chunk() {
                self.error = Some(error);
                return Err(io::ErrorKind::OutOfMemory.into());
            }
            self.buffer.reserve_exact(CHUNK_BYTES);
        }

        let length = bytes.len().min(CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_core::fairness::Claimant;
    use atoll_fairness::memory::MemoryBudget;

    #[tokio::test]
    async fn response_counts_against_the_budget_until_it_is_read() {
        let budget = MemoryBudget::new(12 * CHUNK_BYTES);
        let respond = |text: &str, over_budget| {
            budget.begin_request(Claimant::default()).in_scope(|| json_response(&text, over_budget))
        };
        let text = "x".repeat(3 * CHUNK_BYTES);

        let unread = respond(&text, OverBudget::Reject).unwrap();
        assert_eq!(respond(&text, OverBudget::Reject).unwrap_err().problem.code, ProblemCode::Overloaded);
        assert!(respond(&text, OverBudget::Overdraw).is_ok());

        assert_eq!(unread.headers()[header::CONTENT_LENGTH], (text.len() + 2).to_string());
        assert_eq!(axum::body::to_bytes(unread.into_body(), usize::MAX).await.unwrap(), format!("\"{text}\""));
        assert!(respond(&text, OverBudget::Reject).is_ok());

        // Each control character is escaped as 6 bytes.
        let error = respond(&"\u{1}".repeat(2 * CHUNK_BYTES), OverBudget::Reject).unwrap_err();
        assert_eq!(error.problem.code, ProblemCode::MemoryLimitExceeded);
    }
}
