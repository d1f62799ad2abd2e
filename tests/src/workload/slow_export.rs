//! An export or backup whose client stops reading, so that a test can disturb the cluster while the
//! stream is in progress.

use crate::api::client::TestClient;
use crate::cluster::sql;
use crate::support::poll;
use atoll_client::{Method, StreamingResponse};
use atoll_proto::error_chain;
use bytes::Bytes;
use serde_json::Value;
use std::time::Duration;

const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Selects a row unless an export has read a page in the last second.
const IS_STALLED_SQL: &str = "select 1 where not exists (select from pg_stat_activity
    where application_name = 'atoll' and query like '%total_bytes%'
      and (state = 'active' or state_change > now() - interval '1 second'))";

/// A streaming response of which only the first chunk has been read.
#[derive(Debug)]
pub struct SlowExport {
    first_chunk: Bytes,
    response: StreamingResponse,
}

impl SlowExport {
    /// Starts an export. It stalls if the collection is larger than the buffers between the coordinator
    /// and the client.
    pub async fn start(client: &TestClient, collection: &str) -> Self {
        Self::open(client, &format!("/v1/collections/{collection}/export")).await
    }

    /// Waits until no export reads from the server at `dsn`.
    pub async fn wait_until_stalled(dsn: &str) {
        poll::until("the export to stall", STALL_TIMEOUT, async || {
            let is_stalled = !sql::rows(dsn, IS_STALLED_SQL).await.is_empty();
            if is_stalled { Ok(()) } else { Err("it is reading".to_owned()) }
        })
        .await;
    }

    /// Starts a backup. When this returns, the backup has taken its snapshot on every server. The
    /// failpoint `backup-read` keeps those snapshots open.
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
