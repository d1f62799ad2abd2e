//! Handles requests that get a response before their body has been read. Closing a connection while
//! the client is still sending can reset it before the client reads the response. The rest of the
//! body is therefore read and discarded, within limits (a lingering close), and an error response
//! carries `Connection: close`, unless the body is small and was never polled.

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderValue, Response, header};
use futures::StreamExt;
use hyper::body::{Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::timeout;

/// Limits for discarding the rest of a body: total time, time between chunks, and size.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_DRAIN_BYTES: usize = 256 * 1024 * 1024;
/// A lower size limit for requests that failed authentication or authorization.
const MAX_DENIED_DRAIN_BYTES: usize = 1024 * 1024;
/// A body up to this size usually arrives along with its headers, so the connection can be reused
/// even if the handler never reads it.
const SMALL_BODY_BYTES: u64 = 64 * 1024;

/// Tracks how much of a request body has been read.
pub(crate) struct BodyReadState {
    started: AtomicBool,
    finished: AtomicBool,
    denied: AtomicBool,
    is_small: bool,
}

/// Wraps the request's body so that reads are tracked, and the unread rest is drained on drop.
pub(crate) fn track(request: Request) -> (Request, Arc<BodyReadState>) {
    // With `Expect: 100-continue`, the client sends nothing until the body is first polled.
    let expects_continue = request.headers().contains_key(header::EXPECT);
    let is_small = request.body().size_hint().upper().is_some_and(|bytes| bytes <= SMALL_BODY_BYTES);
    let finished = AtomicBool::new(request.body().is_end_stream());
    let state =
        Arc::new(BodyReadState { started: AtomicBool::new(false), finished, denied: AtomicBool::new(false), is_small });

    let wrap = |body| Body::new(TrackedBody { body, state: state.clone(), expects_continue });
    let request = request.map(wrap);
    (request, state)
}

impl BodyReadState {
    /// Lowers the drain limit, because the request was denied.
    pub(super) fn mark_denied(&self) {
        self.denied.store(true, Ordering::Relaxed);
    }

    /// Adds `Connection: close` to an error response if the unread body prevents reusing the
    /// connection.
    pub(crate) fn close_if_unread<B>(&self, response: &mut Response<B>) {
        let is_error = response.status().is_client_error() || response.status().is_server_error();
        let has_unread =
            !self.finished.load(Ordering::Relaxed) && (self.started.load(Ordering::Relaxed) || !self.is_small);
        if is_error && has_unread {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

struct TrackedBody {
    body: Body,
    state: Arc<BodyReadState>,
    expects_continue: bool,
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.state.started.store(true, Ordering::Relaxed);
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if matches!(polled, Poll::Ready(None)) || self.body.is_end_stream() {
            self.state.finished.store(true, Ordering::Relaxed);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        let BodyReadState { started, finished, denied, .. } = &*self.state;
        let awaits_continue = self.expects_continue && !started.load(Ordering::Relaxed);
        if finished.load(Ordering::Relaxed) || awaits_continue {
            return;
        }

        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let body = std::mem::take(&mut self.body);
        let max_bytes = if denied.load(Ordering::Relaxed) { MAX_DENIED_DRAIN_BYTES } else { MAX_DRAIN_BYTES };
        runtime.spawn(timeout(DRAIN_TIMEOUT, drain(body, max_bytes)));
    }
}

async fn drain(body: Body, max_bytes: usize) {
    let mut stream = body.into_data_stream();
    let mut drained_bytes = 0;
    while let Ok(Some(Ok(bytes))) = timeout(DRAIN_IDLE_TIMEOUT, stream.next()).await {
        drained_bytes += bytes.len();
        if drained_bytes > max_bytes {
            return;
        }
    }
}
