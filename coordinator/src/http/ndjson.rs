//! Streaming NDJSON responses. A response ends cleanly only if its producer finishes it explicitly.
//! If the producer is dropped, for example by a panic, the response is aborted so that the client
//! cannot mistake it for a complete one.

use super::response_body::{OverBudget, with_guard};
use atoll_fairness::memory::{MemoryError, Reservation};
use atoll_fairness::{STREAM_CHANNEL_BYTES, STREAM_CHANNEL_ITEMS, send_sized};
use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// A stream passes through a channel of entries and a channel of lines.
const STREAM_CHANNELS: usize = 2;
/// The number of large entries that a stream holds between PostgreSQL's socket and the client's.
const LARGE_ITEMS_IN_FLIGHT: usize = 12;

/// The producer's side of a streaming response. Dropping it without calling [`Self::finish`] or
/// [`Self::finish_with`] aborts the response.
pub(super) struct NdjsonSender {
    lines: mpsc::Sender<Bytes>,
    last_line: oneshot::Sender<Bytes>,
    idle_timeout: Duration,
    /// Covers all buffers of the stream. Each unsent line shares it.
    memory: Arc<Mutex<Reservation>>,
    over_budget: OverBudget,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum NdjsonSendError {
    Disconnected,
    /// The client read nothing within the idle timeout.
    IdleTimeout,
    Memory(MemoryError),
}

/// Creates a streaming response and its sender. A send fails if the client reads nothing for
/// `idle_timeout`.
pub(super) fn ndjson_channel(idle_timeout: Duration, over_budget: OverBudget) -> (NdjsonSender, Response) {
    let (lines, lines_rx) = mpsc::channel(STREAM_CHANNEL_ITEMS);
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
    let sender = NdjsonSender { lines, last_line, idle_timeout, memory: Arc::default(), over_budget };
    (sender, ([content_type], Body::from_stream(body)).into_response())
}

impl NdjsonSender {
    /// Sends a line, waiting for buffer space if necessary.
    pub(super) async fn send(&self, value: &impl Serialize) -> Result<(), NdjsonSendError> {
        self.send_encoded(encode_line(value)).await
    }

    /// Like [`Self::send`], for one or more complete lines. They count as one line.
    pub(super) async fn send_encoded(&self, line: Bytes) -> Result<(), NdjsonSendError> {
        let line_bytes = line.len();
        self.reserve_buffers(line_bytes).map_err(NdjsonSendError::Memory)?;

        let line = with_guard(line, self.memory.clone());
        match timeout(self.idle_timeout, send_sized(&self.lines, line, line_bytes)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(NdjsonSendError::Disconnected),
            Err(_) => Err(NdjsonSendError::IdleTimeout),
        }
    }

    /// Grows the reservation to the size that the stream's buffers reach with lines of this size.
    fn reserve_buffers(&self, line_bytes: usize) -> Result<(), MemoryError> {
        let channel_bytes = STREAM_CHANNEL_BYTES.min(STREAM_CHANNEL_ITEMS * line_bytes);
        let bytes = STREAM_CHANNELS * channel_bytes + LARGE_ITEMS_IN_FLIGHT * line_bytes;

        let mut memory = self.memory.lock();
        if bytes <= memory.bytes() {
            return Ok(());
        }

        match self.over_budget {
            OverBudget::Reject => memory.grow_to(bytes)?,
            OverBudget::Overdraw => memory.resize(bytes),
        }
        Ok(())
    }

    /// Waits until the client disconnects.
    pub(super) async fn closed(&self) {
        self.lines.closed().await;
    }

    /// Returns true if the client has disconnected.
    pub(super) fn is_closed(&self) -> bool {
        self.lines.is_closed()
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

pub(super) fn encode_line(value: &impl Serialize) -> Bytes {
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
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT, OverBudget::Reject);
        sender.send(&1).await.unwrap();
        sender.finish_with(&2);
        assert_eq!(read(response).await.unwrap(), "1\n2\n");
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT, OverBudget::Reject);
        sender.send(&1).await.unwrap();
        sender.finish();
        assert_eq!(read(response).await.unwrap(), "1\n");
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT, OverBudget::Reject);
        sender.send(&1).await.unwrap();
        drop(sender);
        assert!(read(response).await.is_err());
    }

    #[tokio::test]
    async fn idle_client_times_out_and_still_gets_the_last_line() {
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT, OverBudget::Reject);
        for number in 0..STREAM_CHANNEL_ITEMS {
            sender.send(&number).await.unwrap();
        }
        assert_eq!(sender.send(&STREAM_CHANNEL_ITEMS).await, Err(NdjsonSendError::IdleTimeout));
        sender.finish_with(&"truncated");
        let text = String::from_utf8(read(response).await.unwrap().into()).unwrap();
        assert_eq!((text.lines().count(), text.lines().last()), (STREAM_CHANNEL_ITEMS + 1, Some("\"truncated\"")));
        let (sender, response) = ndjson_channel(IDLE_TIMEOUT, OverBudget::Reject);
        drop(response);
        assert_eq!(sender.send(&1).await, Err(NdjsonSendError::Disconnected));
    }
}
