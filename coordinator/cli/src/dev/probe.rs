//! Polls the HTTP endpoints of processes that may not be ready yet.

use atoll_client::{Client, Method, Response};
use serde::de::DeserializeOwned;
use std::time::Duration;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for one status request to a coordinator or an agent.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the JSON body of a successful `GET` request, or `None` after any failure.
pub(super) async fn fetch<T: DeserializeOwned>(client: &Client, path: &str) -> Option<T> {
    probe(client, path).await.filter(|response| response.status.is_success())?.json().ok()
}

/// Sends a `GET` request. Returns the response, whatever its status, or `None` if none arrives.
pub(super) async fn probe(client: &Client, path: &str) -> Option<Response> {
    tokio::time::timeout(PROBE_TIMEOUT, client.request(Method::GET, path).send_unchecked()).await.ok()?.ok()
}
