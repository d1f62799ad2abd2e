//! A wrapper around `atoll-client` for tests. It never retries, adds no headers except the API key,
//! and returns raw responses of any status.

use crate::support::certificates::CertificateFiles;
use crate::support::poll;
use atoll_client::{ClientBuilder, RequestBuilder};
use atoll_proto::error_chain;
use bytes::Bytes;
use http::{HeaderMap, Method, header};
use serde_json::Value;
use std::error::Error;
use std::path::Path;
use std::time::Duration;

/// Exceeds every deadline of the API, so that the server's own timeout fires first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(100);

/// Time allowed for creating a collection's tables, even on a worker that must recover first.
const COLLECTION_ACTIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP client for one coordinator.
#[derive(Debug, Clone)]
pub struct TestClient {
    inner: atoll_client::Client,
    key: Option<String>,
}

/// A request builder.
#[derive(Debug)]
pub struct TestRequest<'a> {
    client: &'a TestClient,
    method: Method,
    path: String,
    headers: Vec<(String, Vec<u8>)>,
    body: Bytes,
}

/// A fully buffered response of any status.
#[derive(Debug, Clone)]
pub struct TestResponse {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// The request's method and path, for assertion messages.
    request_line: String,
}

impl TestClient {
    /// Creates a client for the coordinator at `base_url`.
    pub fn new(base_url: &str) -> Self {
        Self::build(atoll_client::Client::builder(base_url))
    }

    /// Creates a TLS client that trusts the CAs in `ca_file`, with an optional client certificate.
    pub fn with_tls(base_url: &str, ca_file: &Path, identity: Option<&CertificateFiles>) -> Self {
        let builder = atoll_client::Client::builder(base_url).ca_file(ca_file);
        Self::build(match identity {
            Some(files) => builder.client_certificate(&files.cert, &files.key),
            None => builder,
        })
    }

    fn build(builder: ClientBuilder) -> Self {
        Self { inner: builder.build().expect("the test's URL and certificates are valid"), key: None }
    }

    /// Returns a client that sends the API key `key` with every request.
    pub fn with_key(&self, key: &str) -> Self {
        Self { key: Some(key.to_owned()), ..self.clone() }
    }

    /// Returns the API key that the client sends, if any.
    pub fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// Returns the coordinator's base URL.
    pub fn base_url(&self) -> &str {
        self.inner.url()
    }

    /// Starts building a request.
    pub fn request(&self, method: Method, path: &str) -> TestRequest<'_> {
        let request =
            TestRequest { client: self, method, path: path.to_owned(), headers: Vec::new(), body: Bytes::new() };
        match &self.key {
            Some(key) => request.header(header::AUTHORIZATION.as_str(), format!("Bearer {key}")),
            None => request,
        }
    }

    /// Starts a request on a dedicated connection, for streaming in either direction.
    pub(crate) fn streaming_request(&self, method: Method, path: &str) -> RequestBuilder {
        self.request(method, path).build(&self.inner.with_new_pool())
    }

    /// Sends a GET request.
    pub async fn get(&self, path: &str) -> TestResponse {
        self.request(Method::GET, path).send().await
    }

    /// Sends a DELETE request.
    pub async fn delete(&self, path: &str) -> TestResponse {
        self.request(Method::DELETE, path).send().await
    }

    /// Sends a POST request with a JSON body.
    pub async fn post(&self, path: &str, body: &Value) -> TestResponse {
        self.request(Method::POST, path).json(body).send().await
    }

    /// Sends a PUT request with a JSON body.
    pub async fn put(&self, path: &str, body: &Value) -> TestResponse {
        self.request(Method::PUT, path).json(body).send().await
    }

    /// Sends a PATCH request with a JSON body.
    pub async fn patch(&self, path: &str, body: &Value) -> TestResponse {
        self.request(Method::PATCH, path).json(body).send().await
    }

    /// Imports NDJSON and returns the last line of the response, which summarizes the import.
    pub async fn import(&self, collection: &str, lines: impl Into<Bytes>) -> Value {
        let path = format!("/v1/collections/{collection}/import");
        let request = self.request(Method::POST, &path).body("application/x-ndjson", lines);
        let response = request.send().await.expect(200);
        response.lines().pop().expect("an import response has at least one line")
    }

    /// Returns the value of an integer metric that has no labels.
    pub async fn metric(&self, name: &str) -> u64 {
        let text = self.get("/metrics").await.expect(200).text();
        let number = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
        number.unwrap_or_else(|| panic!("metric {name} not found"))
    }

    /// Waits until the coordinator reports the collection as `active`, which means its tables
    /// exist.
    pub async fn wait_until_active(&self, collection: &str) {
        let path = format!("/v1/collections/{collection}");
        poll::until("the collection to become active", COLLECTION_ACTIVE_TIMEOUT, async || {
            let response = self.get(&path).await;
            let active = response.status == 200 && response.json()["state"] == "active";
            if active { Ok(()) } else { Err(response.text()) }
        })
        .await;
    }

    /// Exports all entries of a collection, or only those of `namespace`.
    pub async fn export(&self, collection: &str, namespace: Option<&str>) -> Vec<Value> {
        let query = namespace.map(|namespace| format!("?namespace={namespace}")).unwrap_or_default();
        self.get(&format!("/v1/collections/{collection}/export{query}")).await.expect(200).lines()
    }
}

impl TestRequest<'_> {
    pub fn header(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.headers.push((name.to_owned(), value.as_ref().to_vec()));
        self
    }

    /// Sets a JSON body.
    pub fn json(self, body: &Value) -> Self {
        self.body("application/json", body.to_string())
    }

    /// Sets the body and its `Content-Type`.
    pub fn body(mut self, media_type: &str, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self.header(header::CONTENT_TYPE.as_str(), media_type)
    }

    /// Sends the request. Panics if no response arrives.
    pub async fn send(self) -> TestResponse {
        let request_line = format!("{} {}{}", self.method, self.client.base_url(), self.path);
        self.try_send().await.unwrap_or_else(|error| panic!("{request_line}: no response: {error}"))
    }

    /// Sends the request.
    ///
    /// # Errors
    ///
    /// Returns the transport's error message if no complete response arrives in time. An HTTP error
    /// status is not an error.
    pub async fn try_send(self) -> Result<TestResponse, String> {
        let request_line = format!("{} {}", self.method, self.path);
        let client = self.client;
        let response = self.build(&client.inner).stream_unchecked();
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, async { response.await?.collect().await }).await;
        let response = response.map_err(|_| "timed out waiting for a response")?;
        // Only the cause is reported, because callers classify failures by the transport's message.
        let response = response.map_err(|error| error_chain(error.source().unwrap_or(&error)))?;
        Ok(TestResponse {
            status: response.status.as_u16(),
            headers: response.headers,
            body: response.body,
            request_line,
        })
    }

    fn build(self, client: &atoll_client::Client) -> RequestBuilder {
        let request = client.request(self.method, &self.path).body(self.body);
        self.headers.iter().fold(request, |request, (name, value)| request.header(name, value))
    }
}

impl TestResponse {
    /// Returns true if this response to `/readyz` shows a coordinator that can serve all requests.
    pub fn is_fully_ready(&self) -> bool {
        self.status == 200 && self.json()["reasons"].as_array().is_some_and(Vec::is_empty)
    }

    /// Parses the body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| {
            panic!("{}: {}: invalid JSON: {error}: {}", self.request_line, self.status, self.text())
        })
    }

    /// Parses the body as NDJSON.
    pub fn lines(&self) -> Vec<Value> {
        let text = self.text();
        text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect()
    }

    /// Returns the body as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns a header's value, or an empty string if the header is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Returns the `code` of a problem document, or an empty string for any other response.
    pub fn code(&self) -> String {
        let value = serde_json::from_slice::<Value>(&self.body).unwrap_or_default();
        value["code"].as_str().unwrap_or_default().to_owned()
    }

    /// Asserts that the response has this status.
    #[track_caller]
    pub fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}: {}", self.request_line, truncate(&self.text()));
        self
    }

    /// Asserts that the response is a problem document with this status and code, and returns it.
    #[track_caller]
    pub fn expect_problem(self, status: u16, code: &str) -> Value {
        assert_eq!(
            (self.status, self.code().as_str()),
            (status, code),
            "{}: {}",
            self.request_line,
            truncate(&self.text())
        );
        self.json()
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(2_000).collect()
}
