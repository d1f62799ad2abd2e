//! Streaming NDJSON responses. A response ends cleanly only if its producer finishes it explicitly.
//! If the producer is dropped, for example by a panic, the response is aborted so that the client
//! cannot mistake it for a complete one.

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use serde::Serialize;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

const MAX_BUFFERED_LINES: usize = 64;

/// The producer's side of a streaming response. Dropping it without calling [`Self::finish`] or
/// [`Self::finish_with`] aborts the response.
pub(super) struct NdjsonSender {
    lines: mpsc::Sender<Bytes>,
    last_line: oneshot::Sender<Bytes>,
    idle_timeout: Duration,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum NdjsonSendError {
    Disconnected,
    /// The client read nothing within the idle timeout.
    IdleTimeout,
}

/// Creates a streaming response and its sender. A send fails if the client reads nothing for
/// `idle_timeout`.
pub(super) fn ndjson_channel(idle_timeout: Duration) -> (NdjsonSender, Response) {
    let (lines, lines_rx) = mpsc::channel(MAX_BUFFERED_LINES);
    let (last_line, last_line_rx) = oneshot::channel();
    let body = stream::unfold((lines_rx, Some(last_line_rx)), |(mut lines_rx, last_line_rx)| async {
        if let Some(line) = lines_rx.recv().await {
            return Some((Ok(line), (lines_rx, last_line_rx)));
        }
        match last_line_rx?.await {
            Ok(last) => Some((Ok(last), (lines_rx, None))),
            Err(_) => Some((Err(std::io::Error::other("the response stream was truncated")), (lines_rx, None))),
        }
    });
    // The compression layer polls the stream once more after it has ended.
    let body = body.fuse();
    let content_type = (header::CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    (NdjsonSender { lines, last_line, idle_timeout }, ([content_type], Body::from_stream(body)).into_response())
}

impl NdjsonSender {
    /// Sends a line, waiting for buffer space if necessary.
    pub(super) async fn send(&self, value: &impl Serialize) -> Result<(), NdjsonSendError> {
        match timeout(self.idle_timeout, self.lines.send(encode_line(value))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(NdjsonSendError::Disconnected),
            Err(_) => Err(NdjsonSendError::IdleTimeout),
        }
    }

    /// Waits until the client disconnects.
    pub(super) async fn closed(&self) {
        self.lines.closed().await;
    }

    /// Sends a line, or drops it if the buffer is full.
    pub(super) fn try_send(&self, value: &impl Serialize) {
        let _ = self.lines.try_send(encode_line(value));
    }

    /// Ends the response cleanly.
    pub(super) fn finish(self) {
        let _ = self.last_line.send(Bytes::new());
    }

    /// Ends the response with `value` as its last line. This works even if the buffer is full.
    pub(super) fn finish_with(self, value: &impl Serialize) {
        let _ = self.last_line.send(encode_line(value));
    }
}

fn encode_line(value: &impl Serialize) -> Bytes {
    let mut line = serde_json::to_vec(value).expect("API types have only string keys, so they serialize to JSON");
    line.push(b'\n');
    line.into()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const IDLE_TIMEOUT: Duration = Duration::from_millis(20);

    async fn read(response: Response) -> Result<Bytes, axum::Error> {
        axum::body::to_bytes(response.into_body(), usize::MAX).await
    }

    #[tokio::test]
    async fn unfinished_stream_is_reported_as_truncated() {
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT);
        sender.send(&1).await.unwrap();
        sender.finish_with(&2);
        assert_eq!(read(response).await.unwrap(), "1\n2\n");
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT);
        sender.send(&1).await.unwrap();
        sender.finish();
        assert_eq!(read(response).await.unwrap(), "1\n");
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT);
        sender.send(&1).await.unwrap();
        drop(sender);
        assert!(read(response).await.is_err());
    }

    #[tokio::test]
    async fn idle_client_times_out_and_still_gets_the_last_line() {
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT);
        for number in 0..MAX_BUFFERED_LINES {
            sender.send(&number).await.unwrap();
        }
        assert_eq!(sender.send(&MAX_BUFFERED_LINES).await, Err(NdjsonSendError::IdleTimeout));
        sender.finish_with(&"truncated");
        let text = String::from_utf8(read(response).await.unwrap().into()).unwrap();
        assert_eq!((text.lines().count(), text.lines().last()), (MAX_BUFFERED_LINES + 1, Some("\"truncated\"")));
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT);
        drop(response);
        assert_eq!(sender.send(&1).await, Err(NdjsonSendError::Disconnected));
    }
}
