//! The HTTP client for requests to coordinators and agents. Every request carries the cluster
//! secret as bearer token and has an absolute deadline. Errors distinguish requests that were not
//! executed from those with an unknown outcome.

use crate::{ClusterSecret, DnsCache, MaybeTlsConnector, PeerTls, Reloadable, explain_tls_error};
use atoll_proto::api::problem::Problem;
use atoll_proto::internal::index;
use bytes::Bytes;
use http::{Method, Request, Response, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Marks a request that a follower forwarded to the leader. The receiver must not forward it again,
/// which prevents loops.
pub const FORWARDED_HEADER: &str = "x-atoll-forwarded";
/// The idle time before the first TCP keepalive probe, and the time between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_RETRIES: u32 = 3;
/// The size limit of responses to this client, and of requests to a coordinator's internal
/// listener. Raft snapshots are the largest bodies.
pub const MAX_BODY_BYTES: usize = 64 * 1024 * 1024;

/// A client for the cluster's internal endpoints. Clones share a connection pool.
///
/// All request methods fail with a [`CallError`]. Dropping a request's future does not stop the
/// receiver from executing the request.
#[derive(Debug, Clone)]
pub struct InternalClient {
    client: Client<MaybeTlsConnector, Full<Bytes>>,
    secret: ClusterSecret,
    dns_cache: DnsCache,
}

/// A failed internal request.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The request is malformed or no connection could be established, so nothing was delivered.
    #[error("failed to connect to {url}")]
    Unreachable { url: String, source: Box<dyn std::error::Error + Send + Sync> },
    /// The connection failed before the response was complete. The request may have been executed.
    #[error("lost the connection to {url}")]
    ConnectionLost { url: String, source: Box<dyn std::error::Error + Send + Sync> },
    /// The deadline passed. The request may have been executed.
    #[error("{url} did not respond in time")]
    Timeout { url: String },
    /// The receiver returned a problem document (RFC 9457). Check its code: after
    /// `write-outcome-unknown`, the request may still take effect.
    #[error("{url} rejected the request")]
    Rejected {
        url: String,
        #[source]
        problem: Box<Problem>,
    },
    /// The response cannot be parsed. The address may belong to another service, or to an
    /// incompatible version.
    #[error("unexpected response from {url} (status {status})")]
    UnexpectedResponse { url: String, status: u16 },
}

impl CallError {
    /// Returns true if the request may have been executed although no usable response arrived.
    /// Returns false for every `Rejected`, so the caller must check the problem's code itself.
    pub fn may_have_taken_effect(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Rejected { .. } => false,
            Self::ConnectionLost { .. } | Self::Timeout { .. } | Self::UnexpectedResponse { .. } => true,
        }
    }
}

impl InternalClient {
    /// Creates a client that authenticates with `secret`, and also with mutual TLS if `tls` is set.
    pub fn new(secret: &ClusterSecret, tls: Option<Reloadable<PeerTls>>) -> Self {
        let dns_cache = DnsCache::default();
        let mut connector = HttpConnector::new_with_resolver(dns_cache.clone());
        // Raft heartbeats are small, and Nagle's algorithm would use up much of their deadline.
        connector.set_nodelay(true);
        // Some requests take hours, so TCP keepalive has to detect a failed host.
        connector.set_keepalive(Some(KEEPALIVE_INTERVAL));
        connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        connector.set_keepalive_retries(Some(KEEPALIVE_RETRIES));
        let connector = MaybeTlsConnector::for_peers(connector, tls);
        let client = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector);
        Self { client, secret: secret.clone(), dns_cache }
    }

    /// Returns the client's DNS cache, so that other connections can share it.
    pub fn dns_cache(&self) -> &DnsCache {
        &self.dns_cache
    }

    /// Sends a `GET` request and parses the JSON response.
    pub async fn get<T: DeserializeOwned>(
        &self,
        base_url: &str,
        path: &str,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let request = self.json_request(Method::GET, base_url, path).body(Full::default());
        parse_json(base_url, path, self.call(base_url, path, request, deadline).await?)
    }

    /// Sends a `PUT` request with a JSON body and parses the JSON response.
    pub async fn put<T: DeserializeOwned>(
        &self,
        base_url: &str,
        path: &str,
        body: &impl Serialize,
        deadline: Instant,
    ) -> Result<T, CallError> {
        self.send_json(self.json_request(Method::PUT, base_url, path), base_url, path, body, deadline).await
    }

    /// Sends a `POST` request with a JSON body and parses the JSON response.
    pub async fn post<T: DeserializeOwned>(
        &self,
        base_url: &str,
        path: &str,
        body: &impl Serialize,
        deadline: Instant,
    ) -> Result<T, CallError> {
        self.send_json(self.json_request(Method::POST, base_url, path), base_url, path, body, deadline).await
    }

    /// Sends a `POST` request in the index protocol's binary encoding, and decodes the response.
    pub async fn post_binary<T: DeserializeOwned>(
        &self,
        base_url: &str,
        path: &str,
        body: &impl Serialize,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let request = self.authorized_request(Method::POST, base_url, path).body(Full::new(index::encode(body).into()));
        let response = self.call(base_url, path, request, deadline).await?;
        index::decode(&response).ok_or_else(|| CallError::UnexpectedResponse { url: url(base_url, path), status: 200 })
    }

    /// Like [`Self::post`], but sets [`FORWARDED_HEADER`], so that the receiver does not forward
    /// the request again.
    pub async fn forward<T: DeserializeOwned>(
        &self,
        base_url: &str,
        path: &str,
        body: &impl Serialize,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let request = self.json_request(Method::POST, base_url, path).header(FORWARDED_HEADER, "true");
        self.send_json(request, base_url, path, body, deadline).await
    }

    async fn send_json<T: DeserializeOwned>(
        &self,
        request: http::request::Builder,
        base_url: &str,
        path: &str,
        body: &impl Serialize,
        deadline: Instant,
    ) -> Result<T, CallError> {
        parse_json(base_url, path, self.call(base_url, path, request.body(json_body(body)), deadline).await?)
    }

    fn json_request(&self, method: Method, base_url: &str, path: &str) -> http::request::Builder {
        self.authorized_request(method, base_url, path).header(header::CONTENT_TYPE, "application/json")
    }

    fn authorized_request(&self, method: Method, base_url: &str, path: &str) -> http::request::Builder {
        Request::builder().method(method).uri(url(base_url, path)).header(header::AUTHORIZATION, self.secret.bearer())
    }

    async fn call(
        &self,
        base_url: &str,
        path: &str,
        request: http::Result<Request<Full<Bytes>>>,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        let url = url(base_url, path);
        let request = match request {
            Ok(request) => request,
            Err(error) => return Err(CallError::Unreachable { url, source: error.into() }),
        };
        let response = match timeout_at(deadline, self.client.request(request)).await {
            Err(_) => return Err(CallError::Timeout { url }),
            Ok(Err(error)) if error.is_connect() => {
                return Err(CallError::Unreachable { url, source: explain_tls_error(error.into()) });
            }
            Ok(Err(error)) => return Err(CallError::ConnectionLost { url, source: explain_tls_error(error.into()) }),
            Ok(Ok(response)) => response,
        };
        let status = response.status();
        let body = match timeout_at(deadline, read_body(response)).await {
            Err(_) => return Err(CallError::Timeout { url }),
            Ok(Err(source)) => return Err(CallError::ConnectionLost { url, source }),
            Ok(Ok(body)) => body,
        };
        if status.is_success() {
            return Ok(body);
        }
        match serde_json::from_slice(&body) {
            Ok(problem) => Err(CallError::Rejected { url, problem: Box::new(problem) }),
            Err(_) => Err(CallError::UnexpectedResponse { url, status: status.as_u16() }),
        }
    }
}

fn url(base_url: &str, path: &str) -> String {
    format!("{}{path}", base_url.trim_end_matches('/'))
}

fn json_body(body: &impl Serialize) -> Full<Bytes> {
    let bytes = serde_json::to_vec(body).expect("internal messages have only string keys, so they serialize to JSON");
    Full::new(bytes.into())
}

async fn read_body(response: Response<Incoming>) -> Result<Bytes, Box<dyn std::error::Error + Send + Sync>> {
    Ok(Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await?.to_bytes())
}

fn parse_json<T: DeserializeOwned>(base_url: &str, path: &str, body: Bytes) -> Result<T, CallError> {
    serde_json::from_slice(&body).map_err(|_| CallError::UnexpectedResponse { url: url(base_url, path), status: 200 })
}
