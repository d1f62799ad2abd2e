//! The client: its connection pool, its choice of coordinator and its generic JSON methods.

use crate::builder::{BaseUrl, ClientBuilder};
use crate::error::Error;
use crate::request::{RequestBody, RequestBuilder};
use crate::response::{Response, StreamingResponse};
use atoll_common::ClientConfig;
use atoll_common::http::external::{ExternalClient, SendError};
use http::{HeaderMap, Method};
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// A client for one Atoll cluster. Clones are cheap and share a pool of keep-alive connections.
#[derive(Debug, Clone)]
pub struct Client(Arc<ClientInner>);

#[derive(Debug)]
struct ClientInner {
    settings: ClientSettings,
    /// One connection pool for each URL, in the same order.
    pools: Vec<ExternalClient>,
    /// Index of the URL that the next request tries first.
    current_url: AtomicUsize,
}

/// A validated configuration.
#[derive(Debug, Clone)]
pub(crate) struct ClientSettings {
    /// Never empty.
    pub(crate) urls: Vec<BaseUrl>,
    /// Headers of every request.
    pub(crate) headers: HeaderMap,
    /// The deadline of each request, or `None` to let the coordinator choose.
    pub(crate) timeout: Option<Duration>,
    /// `None` if no URL uses `https`.
    pub(crate) tls: Option<ClientConfig>,
}

impl Client {
    /// Starts to configure a client for the coordinator at `url`, such as `http://127.0.0.1:7700`.
    pub fn builder(url: impl Into<String>) -> ClientBuilder {
        ClientBuilder::new(url.into())
    }

    pub(crate) fn from_settings(settings: ClientSettings) -> Self {
        debug_assert!(!settings.urls.is_empty(), "a client has at least one URL");
        debug_assert!(settings.urls.iter().all(|url| !url.text.ends_with('/')), "a base URL has no trailing slash");

        let pools = settings.urls.iter().map(|url| ExternalClient::new(&url.host, settings.tls.clone())).collect();
        Self(Arc::new(ClientInner { settings, pools, current_url: AtomicUsize::new(0) }))
    }

    /// Returns a client with the same configuration that shares no connections with this one.
    #[must_use]
    pub fn with_new_pool(&self) -> Self {
        Self::from_settings(self.0.settings.clone())
    }

    /// Returns the base URL of the coordinator in use, without a trailing slash.
    pub fn url(&self) -> &str {
        &self.0.settings.urls[self.0.current_url.load(Ordering::Relaxed)].text
    }

    /// Returns the deadline that was set with [`ClientBuilder::timeout`].
    pub fn timeout(&self) -> Option<Duration> {
        self.0.settings.timeout
    }

    /// Starts a request. `path` begins with a slash and is percent-encoded; see [`crate::path`].
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        RequestBuilder::new(self.clone(), method, path, self.0.settings.headers.clone())
    }

    /// Sends a `GET` request.
    ///
    /// # Errors
    ///
    /// See [`RequestBuilder::send`].
    pub async fn get(&self, path: &str) -> Result<Response, Error> {
        self.request(Method::GET, path).send().await
    }

    /// Sends a `POST` request with a JSON body.
    ///
    /// # Errors
    ///
    /// See [`RequestBuilder::send`].
    pub async fn post(&self, path: &str, body: &impl Serialize) -> Result<Response, Error> {
        self.request(Method::POST, path).json(body).send().await
    }

    /// Sends a `PUT` request with a JSON body.
    ///
    /// # Errors
    ///
    /// See [`RequestBuilder::send`].
    pub async fn put(&self, path: &str, body: &impl Serialize) -> Result<Response, Error> {
        self.request(Method::PUT, path).json(body).send().await
    }

    /// Sends a `DELETE` request.
    ///
    /// # Errors
    ///
    /// See [`RequestBuilder::send`].
    pub async fn delete(&self, path: &str) -> Result<Response, Error> {
        self.request(Method::DELETE, path).send().await
    }

    /// Sends a request to the first coordinator that accepts a connection. A streaming body cannot
    /// be replayed, so it gets one attempt.
    pub(crate) async fn execute(
        &self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
        mut body: RequestBody,
    ) -> Result<StreamingResponse, Error> {
        let ClientInner { settings: ClientSettings { urls, .. }, pools, current_url } = &*self.0;
        let first = current_url.load(Ordering::Relaxed);
        let mut index = first;

        loop {
            let url = &urls[index].text;
            let replay = body.try_clone();
            let request = http::Request::builder().method(method).uri(format!("{url}{path}")).body(body.into_body());
            let mut request = request.map_err(|error| Error::InvalidRequest(error.into()))?;
            *request.headers_mut() = headers.clone();

            let source = match pools[index].send(request).await {
                Ok(response) => {
                    // The coordinator may have executed this request, so only later ones use the next URL.
                    if is_gateway_error(&response) {
                        current_url.store((index + 1) % urls.len(), Ordering::Relaxed);
                    }
                    return Ok(StreamingResponse::new(Arc::clone(url), response));
                }
                Err(SendError::Unreachable(source)) => source,
                Err(SendError::InvalidUrl(source)) => return Err(Error::InvalidRequest(source)),
                Err(SendError::ConnectionLost(source)) => return Err(Error::connection_lost(url, source)),
            };

            index = (index + 1) % urls.len();
            current_url.store(index, Ordering::Relaxed);
            match replay {
                Some(replay) if index != first => body = replay,
                Some(_) | None => return Err(Error::Unreachable { url: url.to_string(), source }),
            }
        }
    }
}

/// Returns true if a proxy or a load balancer reports that the coordinator did not respond.
fn is_gateway_error<B>(response: &http::Response<B>) -> bool {
    let content_type = response.headers().get(http::header::CONTENT_TYPE);
    let is_from_coordinator = content_type.is_some_and(|value| value == "application/problem+json");

    matches!(response.status().as_u16(), 502..=504) && !is_from_coordinator
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::FakeCoordinator;

    fn url_of_closed_port() -> String {
        format!("http://{}", std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap())
    }

    #[tokio::test]
    async fn only_configured_headers_are_sent() {
        let fake = FakeCoordinator::with_response(200, "{}").await;
        fake.client().delete("/x").await.unwrap();
        let request = fake.next_request().await;
        assert!(!["x-timeout-ms", "authorization", "user-agent"].iter().any(|name| request.contains(name)));

        let client = Client::builder(fake.url()).timeout(Duration::from_millis(700)).api_key("k").build().unwrap();
        client.delete("/x").await.unwrap();
        let request = fake.next_request().await;
        assert!(request.contains("x-timeout-ms: 700\r\n") && request.contains("authorization: Bearer k\r\n"));
    }

    #[tokio::test]
    async fn successful_response_that_is_not_json_is_an_error() {
        let fake = FakeCoordinator::with_response(200, "<html>welcome</html>").await;
        let error = fake.client().delete("/x").await.unwrap_err();
        assert!(matches!(error, Error::UnexpectedResponse { status: 200, .. }), "{error}");
    }

    #[tokio::test]
    async fn path_with_a_dot_segment_is_not_sent() {
        let fake = FakeCoordinator::with_response(200, "{}").await;
        for path in ["/n/entries/..", "/n/entries/.?x=1", "/n/%2E%2e/k", "/n\\..\\k"] {
            assert!(matches!(fake.client().delete(path).await, Err(Error::InvalidRequest(_))), "{path}");
        }

        for path in ["/n/...", "/n/..%2Fk", "/n?prefix=/.."] {
            fake.client().delete(path).await.unwrap();
            assert!(fake.next_request().await.starts_with(&format!("DELETE {path} ")), "{path}");
        }
    }

    #[tokio::test]
    async fn closed_port_is_reported_as_unreachable() {
        let client = Client::builder(url_of_closed_port()).build().unwrap();
        assert!(matches!(client.get("/version").await, Err(Error::Unreachable { .. })));
    }

    #[tokio::test]
    async fn gateway_error_sends_only_later_requests_to_the_fallback() {
        let proxy = FakeCoordinator::with_response(502, "<html>no route</html>").await;
        let fallback = FakeCoordinator::with_response(200, "{}").await;
        let client = Client::builder(proxy.url()).fallback_url(fallback.url()).build().unwrap();

        client.post("/x", &[1]).await.unwrap_err();
        client.post("/x", &[2]).await.unwrap();

        assert!(fallback.next_request().await.ends_with("[2]"));
    }

    #[tokio::test]
    async fn unreachable_coordinator_is_replaced_by_the_fallback() {
        let fake = FakeCoordinator::with_response(200, "{}").await;
        let client = Client::builder(url_of_closed_port()).fallback_url(fake.url()).build().unwrap();
        client.post("/x", &[1]).await.unwrap();
        assert!(fake.next_request().await.ends_with("[1]"));
        assert_eq!(client.url(), fake.url());
    }
}
