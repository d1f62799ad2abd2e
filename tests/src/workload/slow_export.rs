//! An export or backup whose client stops reading, so that a test can disturb the cluster while the
//! stream is in progress.

use crate::api::client::TestClient;
use crate::cluster::layout::WorkerLayout;
use crate::cluster::{Cluster, sql};
use crate::support::poll;
use atoll_client::{Method, StreamingResponse};
use atoll_proto::error_chain;
use bytes::Bytes;
use serde_json::Value;
use std::time::Duration;

const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Finds export queries whose transaction has been open for 3 s, which indicates backpressure from
/// the client.
const STALLED_EXPORTS_SQL: &str = "select pid::text from pg_stat_activity
                        where query like '%order by namespace, key' and xact_start < now() - interval '3 seconds'";

/// A streaming response of which only the first chunk has been read.
#[derive(Debug)]
pub struct SlowExport {
    first_chunk: Bytes,
    response: StreamingResponse,
}

impl SlowExport {
    /// Starts an export, waits until its query stalls on a worker, and also returns that worker.
    ///
    /// The collection must be larger than the buffers between PostgreSQL and the client.
    pub async fn start(cluster: &Cluster, client: &TestClient, collection: &str) -> (Self, WorkerLayout) {
        let export = Self::open(client, &format!("/v1/collections/{collection}/export")).await;
        let workers = cluster.layout().workers;
        let worker = poll::until("the export to stall on a worker", STALL_TIMEOUT, async || {
            for worker in &workers {
                if !sql::rows(&worker.dsn, STALLED_EXPORTS_SQL).await.is_empty() {
                    return Ok(worker.clone());
                }
            }
            Err("no export query is stalled".to_owned())
        })
        .await;
        (export, worker)
    }

    /// Starts a backup. When this returns, the backup has taken its snapshot on every server.
    pub async fn start_backup(client: &TestClient) -> Self {
        Self::open(client, "/v1/admin/backup").await
    }

    /// Starts the streaming GET request at `path`, and reads its first chunk.
    pub async fn open(client: &TestClient, path: &str) -> Self {
        let mut response =
            client.streaming_request(Method::GET, path).stream_unchecked().await.expect("the coordinator responds");
        let first_chunk =
            response.chunk().await.expect("the first chunk is readable").expect("the response body is not empty");
        Self { first_chunk, response }
    }

    /// Reads the rest of the stream, and returns all lines. Fails if the stream is interrupted,
    /// contains invalid JSON, or ends with a problem.
    pub async fn finish(self) -> Result<Vec<Value>, String> {
        let mut text = self.first_chunk.to_vec();
        text.extend_from_slice(&self.response.collect().await.map_err(|error| error_chain(&error))?.body);
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let lines: Result<Vec<Value>, _> = lines.map(serde_json::from_slice).collect();
        let lines = lines.map_err(|error| error.to_string())?;
        match lines.last().and_then(|last| last.get("problem")) {
            Some(problem) => Err(problem.to_string()),
            None => Ok(lines),
        }
    }
}
