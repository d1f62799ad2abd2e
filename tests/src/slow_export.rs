//! An export or a backup whose reader takes its time: what happens to servers meanwhile happens in the middle of it.

use crate::client::Client;
use crate::cluster::Cluster;
use crate::layout::WorkerPlace;
use crate::{poll, sql};
use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::Value;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(30);
/// Sessions that export and have waited for a while, because nobody reads.
const WAITING: &str = "select pid::text from pg_stat_activity
                        where query like '%order by namespace, key' and xact_start < now() - interval '3 seconds'";

/// An export of which nobody reads more than what came first.
#[derive(Debug)]
pub struct SlowExport {
    begun: Bytes,
    rest: Incoming,
    _http: hyper_util::client::legacy::Client<HttpConnector, Empty<Bytes>>,
}

impl SlowExport {
    /// Begins, and waits until a server waits for the reader; gives that worker too. The collection has to be larger than what connections on
    /// the way hold.
    pub async fn begin(cluster: &Cluster, client: &Client, collection: &str) -> (Self, WorkerPlace) {
        let export = Self::read(client, &format!("/v1/collections/{collection}/export")).await;
        let workers = cluster.layout().workers;
        let worker = poll::until("the export to wait in a shard", PATIENCE, async || {
            for worker in &workers {
                if !sql::rows(&worker.dsn, WAITING).await.is_empty() {
                    return Ok(worker.clone());
                }
            }
            Err("no session waits".to_owned())
        })
        .await;
        (export, worker)
    }

    /// Begins a backup: when this is back, all servers' moments are taken.
    pub async fn of_all(client: &Client) -> Self {
        Self::read(client, "/v1/admin/backup").await
    }

    async fn read(client: &Client, path: &str) -> Self {
        let http = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
        let url = format!("{}{path}", client.base()).parse().expect("a base URL and a path make a URL");
        let mut rest = http.get(url).await.expect("a coordinator answers").into_body();
        let first = rest.frame().await.expect("an export has a line").expect("it does not break off at once");
        let begun = first.into_data().expect("an export has no trailers");
        Self { begun, rest, _http: http }
    }

    /// Reads the rest. Gives all lines; the error says why there are not all.
    pub async fn end(self) -> Result<Vec<Value>, String> {
        let mut text = self.begun.to_vec();
        text.extend_from_slice(&self.rest.collect().await.map_err(|error| error.to_string())?.to_bytes());
        let lines = text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        let lines: Result<Vec<Value>, _> = lines.map(serde_json::from_slice).collect();
        let lines = lines.map_err(|error| error.to_string())?;
        match lines.last().and_then(|last| last.get("problem")) {
            Some(problem) => Err(problem.to_string()),
            None => Ok(lines),
        }
    }
}
