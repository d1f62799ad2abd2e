//! The Atoll collection under test, accessed through the public HTTP API.

use super::args::MeasureArgs;
use super::load::LoadClient;
use super::recall::{SearchClient, SearchResult};
use super::scenario::SearchSetting;
use super::workload::{Scope, Search, Upserts, upsert_indexes};
use crate::commands::poll;
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::{Client, Error, Method, Response, path};
use atoll_proto::api::entry::NamespacePage;
use atoll_proto::types::limits;
use atoll_proto::{CollectionName, Metric, Vector, VectorType};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

const EXACT_SEARCH_CONCURRENCY: usize = 2;
const INDEX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Limit on waiting for an index that is not ready and reports no progress.
const INDEX_BUILD_TIMEOUT: Duration = Duration::from_secs(3_600);
/// Limit on waiting for a ready index whose entry count is too low and no longer changes.
const INDEX_COUNT_TIMEOUT: Duration = Duration::from_secs(20);

/// A collection on a running cluster.
pub(super) struct Target<'a> {
    pub(super) client: &'a Client,
    pub(super) collection: &'a CollectionName,
    pub(super) schema: Schema,
}

/// The collection settings that the table of the baseline (pgvector or Citus) reproduces.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Schema {
    pub(super) dimensions: usize,
    pub(super) metric: Metric,
    pub(super) vector_type: VectorType,
}

/// Serialized requests of one scenario.
pub(super) enum Requests {
    Searches { path: String, bodies: Vec<Bytes> },
    Upserts { paths: Vec<String>, bodies: Vec<Bytes> },
}

/// A client that sends [`Requests`] over its own connection.
pub(super) struct HttpClient<'a> {
    client: Client,
    requests: &'a Requests,
}

impl<'a> Target<'a> {
    /// Reads the collection's settings. Fails if the collection has no vectors.
    pub(super) async fn open(client: &'a Client, collection: &'a CollectionName) -> Result<Self, CommandError> {
        let info: Value = client.get(&path::collection(collection, "")).await?.json()?;
        let schema = Schema::deserialize(&info)
            .map_err(|_| CommandError::Failed(format!("collection {collection} has no vectors to search")))?;
        Ok(Self { client, collection, schema })
    }

    /// Returns the path of the collection followed by `suffix`.
    pub(super) fn path(&self, suffix: &str) -> String {
        path::collection(self.collection, suffix)
    }

    /// Returns the collection's description as the API reports it.
    pub(super) async fn describe(&self) -> Result<Value, CommandError> {
        Ok(poll::get_with_retry(self.client, &self.path("")).await?.json()?)
    }

    /// Posts a request that may scan the whole collection. Unless the user set a deadline, it gets
    /// the longest one.
    pub(super) async fn post_slow(&self, suffix: &str, body: &Value) -> Result<Response, Error> {
        let timeout = self.client.timeout().unwrap_or(Duration::from_millis(limits::MAX_DEADLINE_MS));
        self.client.request(Method::POST, &self.path(suffix)).json(body).timeout(timeout).send().await
    }

    /// Waits until the index is ready and holds `min_entries`, and returns when that was first seen.
    ///
    /// The state alone is not enough after an import: a ready index may still be catching up. If
    /// its count stalls for `INDEX_COUNT_TIMEOUT`, warns and returns the time of the last change.
    pub(super) async fn wait_for_index(&self, min_entries: u64) -> Result<Instant, CommandError> {
        let (mut previous, mut changed_at) = (Value::Null, Instant::now());
        loop {
            let info = self.describe().await?;
            let status = &info["index_status"];
            let is_ready = status.is_null() || status["state"] == "ready";
            let indexed = status["indexed_entries"].as_u64().unwrap_or(min_entries);
            if is_ready && indexed >= min_entries {
                return Ok(Instant::now());
            }
            let progress = json!([status["state"], indexed]);
            if progress != previous {
                if progress[0] != previous[0] {
                    print_stderr(format_args!("waiting for the index: {status}"));
                }
                (previous, changed_at) = (progress, Instant::now());
            } else if is_ready && changed_at.elapsed() > INDEX_COUNT_TIMEOUT {
                print_stderr(format_args!(
                    "warning: the index is ready but reports {indexed} of {min_entries} entries"
                ));
                return Ok(changed_at);
            } else if changed_at.elapsed() > INDEX_BUILD_TIMEOUT {
                return Err(CommandError::Failed(format!("the index is not ready: {status}; run `atoll doctor`")));
            }
            tokio::time::sleep(INDEX_POLL_INTERVAL).await;
        }
    }

    /// Lists the non-empty namespaces, optionally only those with a prefix, in byte order.
    pub(super) async fn namespaces(&self, prefix: Option<&str>) -> Result<Vec<String>, CommandError> {
        let (mut namespaces, mut cursor) = (Vec::new(), None);
        loop {
            let limit = Some(limits::MAX_PAGE_ENTRIES.to_string());
            let query = path::query(&[("prefix", prefix.map(str::to_owned)), ("limit", limit), ("cursor", cursor)]);
            let page: NamespacePage =
                poll::get_with_retry(self.client, &self.path(&format!("/namespaces{query}"))).await?.json()?;
            namespaces.extend(page.namespaces);
            cursor = page.next_cursor;
            if cursor.is_none() {
                namespaces.sort();
                return Ok(namespaces);
            }
        }
    }

    /// Deletes all namespaces that start with `prefix`.
    pub(super) async fn delete_namespaces(&self, prefix: &str) -> Result<(), CommandError> {
        for namespace in self.namespaces(Some(prefix)).await? {
            let path = self.path(&format!("/namespaces/{}", path::percent_encode(&namespace)));
            poll::retry_transient(async || self.client.delete(&path).await).await?;
        }
        Ok(())
    }

    /// Runs exact searches on the primaries, as the ground truth for recall.
    pub(super) async fn exact_results(
        &self,
        searches: &[Search<'_>],
        args: &MeasureArgs,
    ) -> Result<Vec<SearchResult>, CommandError> {
        let results = stream::iter(searches).map(async |search| {
            let mut body = search_body(search, SearchSetting::Exact, args);
            body["include"] = json!([]);
            body["consistency"] = json!("primary");
            Ok(poll::retry_transient(async || self.post_slow("/search", &body).await).await?.json()?)
        });
        results.buffered(EXACT_SEARCH_CONCURRENCY).try_collect().await
    }

    /// Serializes searches.
    pub(super) fn search_requests(&self, searches: &[Search], setting: SearchSetting, args: &MeasureArgs) -> Requests {
        let bodies = searches.iter().map(|search| search_body(search, setting, args).to_string().into());
        Requests::Searches { path: self.path("/search"), bodies: bodies.collect() }
    }

    /// Serializes upserts.
    pub(super) fn upsert_requests(&self, upserts: &Upserts, base64: bool) -> Requests {
        let paths = upserts.ids.iter().map(|id| {
            self.path(&format!(
                "/namespaces/{}/entries/{}",
                path::percent_encode(&id.namespace),
                path::percent_encode(&id.key)
            ))
        });
        let bodies = upserts.payloads.iter().map(|payload| {
            let vector = vector_json(&payload.vector, base64);
            json!({"value": payload.value, "metadata": payload.metadata, "vector": vector}).to_string().into()
        });
        Requests::Upserts { paths: paths.collect(), bodies: bodies.collect() }
    }

    /// Creates `count` clients for `requests`. They share no connections, so latencies exclude
    /// client-side queueing.
    pub(super) fn clients<'r>(&self, requests: &'r Requests, count: u32) -> Vec<HttpClient<'r>> {
        (0..count).map(|_| HttpClient { client: self.client.with_new_pool(), requests }).collect()
    }
}

fn search_body(search: &Search, setting: SearchSetting, args: &MeasureArgs) -> Value {
    let vector = vector_json(search.vector, args.base64);
    let mut body = json!({"vector": vector, "k": args.k, "cache": "bypass", "consistency": args.consistency});
    match &search.scope {
        Scope::One(namespace) => body["namespaces"] = json!([namespace]),
        Scope::List(namespaces) => body["namespaces"] = json!(namespaces),
        Scope::Prefix(prefix) => body["prefix"] = json!(prefix),
        Scope::All => body["all"] = json!(true),
    }
    if search.is_filtered {
        body["filter"] = json!(args.filter);
    }
    setting.apply(&mut body, &search.text);
    body
}

/// Without `base64`, numbers are printed as doubles, like most JSON clients do.
fn vector_json(vector: &Vector, base64: bool) -> Value {
    if base64 { json!({"b64": vector.to_b64()}) } else { json!(vector) }
}

impl HttpClient<'_> {
    /// Sends one request and returns the unparsed response body, or a short error code.
    async fn send(&self, sequence: usize) -> Result<Bytes, String> {
        let request = match self.requests {
            Requests::Searches { path, bodies } => {
                self.client.request(Method::POST, path).serialized_json(bodies[sequence % bodies.len()].clone())
            }
            Requests::Upserts { paths, bodies } => {
                let (id, payload) = upsert_indexes(sequence, bodies.len());
                let request = self.client.request(Method::PUT, &paths[id]).serialized_json(bodies[payload].clone());

                // The Python client and `atoll put` send a key with every write.
                request.header("idempotency-key", format!("{:032x}", rand::random::<u128>()))
            }
        };

        // The checked `send` would parse every response within the measured time.
        let response = request.send_unchecked().await.map_err(error_code)?;
        if response.status.is_success() { Ok(response.body) } else { Err(error_code(response.into_error())) }
    }
}

/// Returns the key under which the report counts a failure.
fn error_code(error: Error) -> String {
    match error {
        Error::Api(problem) => problem.code,
        Error::UnexpectedResponse { status, .. } => format!("status-{status}"),
        Error::InvalidRequest(_) => "invalid-request".to_owned(),
        Error::Unreachable { .. } => "connect-failed".to_owned(),
        Error::Timeout { .. } => "timeout".to_owned(),
        Error::ConnectionLost { .. } => "connection-lost".to_owned(),
    }
}

impl LoadClient for HttpClient<'_> {
    async fn execute(&mut self, sequence: usize) -> Result<(), String> {
        self.send(sequence).await.map(drop)
    }
}

impl SearchClient for HttpClient<'_> {
    async fn search(&mut self, index: usize) -> Result<SearchResult, String> {
        serde_json::from_slice(&self.send(index).await?).map_err(|_| "invalid-response".to_owned())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;

    #[tokio::test]
    async fn failures_are_reported_by_code_and_closed_connections_are_reopened() {
        let fake =
            FakeCoordinator::with_responses(vec![(200, "{}"), (429, r#"{"code":"overloaded"}"#), (500, "oops")]).await;
        let requests = Requests::Searches { path: "/v1/x".to_owned(), bodies: vec![Bytes::from("{}")] };
        let client = HttpClient { client: fake.client(), requests: &requests };
        assert_eq!(client.send(0).await.unwrap(), "{}");
        for code in ["overloaded", "status-500"] {
            assert_eq!(client.send(0).await.unwrap_err(), code);
        }
    }

    #[tokio::test]
    async fn each_upsert_has_its_own_idempotency_key() {
        let fake = FakeCoordinator::with_responses(vec![(200, "{}"), (200, "{}")]).await;
        let requests = Requests::Upserts { paths: vec!["/v1/x".to_owned()], bodies: vec![Bytes::from("{}")] };
        let client = HttpClient { client: fake.client(), requests: &requests };

        client.send(0).await.unwrap();
        client.send(0).await.unwrap();

        let key =
            |request: &str| request.lines().find(|line| line.starts_with("idempotency-key: ")).unwrap().to_owned();
        let first = fake.next_request().await;
        let second = fake.next_request().await;
        assert_ne!(key(&first), key(&second));
    }

    #[tokio::test]
    async fn index_wait_continues_until_the_index_is_ready_and_complete() {
        let fake = FakeCoordinator::with_responses(vec![
            (200, r#"{"dimensions":2,"metric":"cosine","vector_type":"float32"}"#),
            (200, r#"{"index_status":{"state":"building","indexed_entries":10}}"#),
            (200, r#"{"index_status":{"state":"ready","indexed_entries":9}}"#),
            (200, r#"{"index_status":{"state":"ready","indexed_entries":10}}"#),
            (200, r#"{"marker":true}"#),
        ])
        .await;
        let (client, collection) = (fake.client(), "c".parse().unwrap());
        let target = Target::open(&client, &collection).await.unwrap();
        target.wait_for_index(10).await.unwrap();
        assert_eq!(target.describe().await.unwrap()["marker"], true);
    }
}
