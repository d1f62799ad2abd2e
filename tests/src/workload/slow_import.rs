//! An import whose request body the test sends piece by piece, so that the test can observe or
//! disturb the cluster while the import is in progress.

use crate::api::client::TestClient;
use atoll_client::Method;
use atoll_proto::error_chain;
use bytes::Bytes;
use futures::stream;
use serde_json::Value;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);

/// An import whose request body stays open until [`SlowImport::finish`].
#[derive(Debug)]
pub struct SlowImport {
    lines: mpsc::Sender<Bytes>,
    response_task: JoinHandle<Result<Value, String>>,
    progress: watch::Receiver<ImportProgress>,
}

/// The progress that the coordinator has reported so far.
#[derive(Debug, Clone, Copy, Default)]
struct ImportProgress {
    /// True once the coordinator has responded with 200.
    is_accepted: bool,
    /// The number of committed entries.
    written: u64,
}

impl SlowImport {
    /// Starts an import on a dedicated connection.
    pub fn start(client: &TestClient, collection: &str) -> Self {
        let (lines, mut receiver) = mpsc::channel::<Bytes>(4);
        let chunks = stream::poll_fn(move |context| receiver.poll_recv(context).map(|chunk| chunk.map(Ok)));
        let request = client.streaming_request(Method::POST, &format!("/v1/collections/{collection}/import"));
        let request = request.header("content-type", "application/x-ndjson").streaming_body(chunks);
        let (progress_sender, progress) = watch::channel(ImportProgress::default());
        let response_task = tokio::spawn(async move {
            let mut response = request.stream_unchecked().await.map_err(|error| error_chain(&error))?;
            progress_sender.send_modify(|progress| progress.is_accepted = response.status == 200);
            let (mut buffer, mut last) = (Vec::new(), Value::Null);
            while let Some(bytes) = response.chunk().await.map_err(|error| error_chain(&error))? {
                buffer.extend(bytes);
                while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                    let line: Vec<u8> = buffer.drain(..=end).collect();
                    last = serde_json::from_slice(&line).map_err(|error| error.to_string())?;
                    progress_sender.send_modify(|progress| {
                        progress.written = last["written"].as_u64().unwrap_or(progress.written)
                    });
                }
            }
            if last["done"] == true {
                Ok(last)
            } else {
                Err(format!("the import did not complete; the last line is {last}"))
            }
        });
        Self { lines, response_task, progress }
    }

    /// Sends NDJSON lines. They are silently dropped if the request has already ended.
    pub async fn send(&self, lines: impl Into<Bytes>) {
        let _ = self.lines.send(lines.into()).await;
    }

    /// Waits until the coordinator has accepted the import. Panics if it rejects the import, or on
    /// a timeout.
    pub async fn wait_until_accepted(&self) {
        let mut progress = self.progress.clone();
        let accepted = progress.wait_for(|progress| progress.is_accepted);
        drop(
            tokio::time::timeout(ACCEPT_TIMEOUT, accepted)
                .await
                .expect("the coordinator responds in time")
                .expect("the import is accepted"),
        );
    }

    /// Returns the number of committed entries, according to the latest progress line.
    pub fn written(&self) -> u64 {
        self.progress.borrow().written
    }

    /// Closes the request body, and returns the response's last line. Fails if the import did not
    /// complete.
    pub async fn finish(self) -> Result<Value, String> {
        drop(self.lines);
        self.response_task.await.expect("the response task does not panic")
    }
}
