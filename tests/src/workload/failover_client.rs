//! A client that switches to the next coordinator when its current one fails.

use crate::api::client::{TestClient, TestRequest, TestResponse};
use crate::support::poll;
use http::Method;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The default timeout of one request. It exceeds the 2 s of `ClusterOptions::short_deadline`.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The error of a request that timed out.
pub(super) const TIMED_OUT: &str = "request timed out";
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends requests to one of several coordinators. Clones switch coordinators together.
#[derive(Debug, Clone)]
pub(crate) struct FailoverClient {
    coordinators: Arc<Vec<TestClient>>,
    /// The current coordinator's index, modulo the number of coordinators.
    current: Arc<AtomicUsize>,
}

impl FailoverClient {
    pub(crate) fn new(coordinators: Vec<TestClient>) -> Self {
        Self { coordinators: Arc::new(coordinators), current: Arc::default() }
    }

    /// Returns a client that starts at the coordinator `index` and switches independently.
    pub(super) fn independent(&self, index: usize) -> Self {
        Self { coordinators: Arc::clone(&self.coordinators), current: Arc::new(AtomicUsize::new(index)) }
    }

    /// Returns a client that uses only the coordinator `index`.
    pub(super) fn pinned(&self, index: usize) -> Self {
        Self::new(vec![self.coordinators[index].clone()])
    }

    /// Returns the base URL of the coordinator that receives the next request.
    pub(super) fn current_url(&self) -> &str {
        self.coordinators[self.current.load(Ordering::Relaxed) % self.coordinators.len()].base_url()
    }

    pub(super) fn switch_coordinator(&self) {
        self.current.fetch_add(1, Ordering::Relaxed);
    }

    /// Sends a request once. After a 5xx or no response, the next request goes to the next
    /// coordinator.
    pub(crate) async fn try_send(
        &self,
        timeout: Duration,
        build: impl Fn(&TestClient) -> TestRequest<'_>,
    ) -> Result<TestResponse, String> {
        let current = self.current.load(Ordering::Relaxed);
        let client = &self.coordinators[current % self.coordinators.len()];
        let response = tokio::time::timeout(timeout, build(client).try_send()).await;
        let response = response.unwrap_or_else(|_| Err(TIMED_OUT.to_owned()));
        if response.as_ref().map_or(true, |response| response.status >= 500) {
            // Clones that see the same failure switch only once, or they could come full circle.
            let _ = self.current.compare_exchange(current, current + 1, Ordering::Relaxed, Ordering::Relaxed);
        }
        response
    }

    /// Sends one GET, and returns the JSON body of a 200.
    pub(crate) async fn try_get(&self, timeout: Duration, path: &str) -> Result<Value, String> {
        let response = self.try_send(timeout, |client| client.request(Method::GET, path)).await?;
        if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
    }

    /// Retries a GET until it succeeds. Panics after [`RETRY_TIMEOUT`].
    pub(crate) async fn get(&self, path: &str) -> Value {
        poll::until(path, RETRY_TIMEOUT, async || self.try_get(REQUEST_TIMEOUT, path).await).await
    }

    /// Retries a POST until its status is below 500. Panics after [`RETRY_TIMEOUT`].
    pub(crate) async fn post(&self, path: &str, body: &Value) -> TestResponse {
        poll::until(path, RETRY_TIMEOUT, async || {
            let response =
                self.try_send(REQUEST_TIMEOUT, |client| client.request(Method::POST, path).json(body)).await?;
            if response.status < 500 { Ok(response) } else { Err(response.text()) }
        })
        .await
    }
}
