//! The HTTP client for requests to coordinators and agents. Every request carries the cluster
//! secret as bearer token and has an absolute deadline. Errors distinguish requests that were not
//! executed from those with an unknown outcome.
//!
//! Another process may take over a peer's IP address. Regular requests would keep the connection to
//! that process open indefinitely, so a response from the wrong peer drops the connection and the
//! cached address.

use crate::http::connector::MaybeTlsConnector;
use crate::{ClusterSecret, DnsCache, PeerTls, Reloadable, explain_tls_error};
use atoll_proto::api::problem::{Problem, ProblemCode};
use atoll_proto::internal::index;
use bytes::Bytes;
use http::{Method, Request, Response, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::sync::Arc;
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

type ConnectionPool = Client<MaybeTlsConnector, Full<Bytes>>;

/// A client for the cluster's internal endpoints. Clones share their connections.
///
/// All request methods fail with a [`CallError`]. Dropping a request's future does not stop the
/// receiver from executing the request.
#[derive(Debug, Clone)]
pub struct InternalClient {
    connector: MaybeTlsConnector,
    /// One pool per base URL, so that one peer's connections can be dropped.
    pools: Arc<Mutex<HashMap<String, Arc<ConnectionPool>>>>,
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

    /// Returns true if another member, a member of another cluster or another service would respond
    /// like this. Members reject a message that is addressed to another member as forbidden.
    fn suggests_wrong_peer(&self) -> bool {
        match self {
            Self::Rejected { problem, .. } => {
                [ProblemCode::Forbidden, ProblemCode::Unauthenticated, ProblemCode::RouteNotFound]
                    .contains(&problem.code)
            }
            Self::UnexpectedResponse { .. } => true,
            Self::Unreachable { .. } | Self::ConnectionLost { .. } | Self::Timeout { .. } => false,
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

        let connector = MaybeTlsConnector::new(connector, tls);
        Self { connector, pools: Arc::default(), secret: secret.clone(), dns_cache }
    }

    /// Drops the connections to `base_url` and its cached addresses, because the wrong peer responded.
    /// Requests in flight are not affected.
    ///
    /// The client does this itself after a rejection that suggests the wrong peer. A caller does it if
    /// a successful response names the wrong peer.
    pub fn forget_peer(&self, base_url: &str) {
        if let Some(host) = base_url.parse::<Uri>().ok().as_ref().and_then(Uri::host) {
            self.dns_cache.forget(host);
        }
        self.pools().remove(base_url);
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
        let response = self.call(base_url, path, request, deadline).await?;
        self.parse_json(base_url, path, response)
    }

    /// Sends a `PUT` request with a JSON body and parses the JSON response.
    pub async fn put<T: DeserializeOwned>(
        &self,
        base_url: &str,
        path: &str,
        body: &impl Serialize,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let request = self.json_request(Method::PUT, base_url, path);
        self.send_json(request, base_url, path, body, deadline).await
    }

    /// Sends a `POST` request with a JSON body and parses the JSON response.
    pub async fn post<T: DeserializeOwned>(
        &self,
        base_url: &str,
        path: &str,
        body: &impl Serialize,
        deadline: Instant,
    ) -> Result<T, CallError> {
        let request = self.json_request(Method::POST, base_url, path);
        self.send_json(request, base_url, path, body, deadline).await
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
        let request = request.body(json_body(body));
        let response = self.call(base_url, path, request, deadline).await?;
        self.parse_json(base_url, path, response)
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

        let response = match timeout_at(deadline, self.pool(base_url).request(request)).await {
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

        let error = match serde_json::from_slice(&body) {
            Ok(problem) => CallError::Rejected { url, problem: Box::new(problem) },
            Err(_) => CallError::UnexpectedResponse { url, status: status.as_u16() },
        };
        Err(self.check_peer(base_url, error))
    }

    fn parse_json<T: DeserializeOwned>(&self, base_url: &str, path: &str, body: Bytes) -> Result<T, CallError> {
        serde_json::from_slice(&body).map_err(|_| {
            self.check_peer(base_url, CallError::UnexpectedResponse { url: url(base_url, path), status: 200 })
        })
    }

    /// Forgets the peer if `error` may come from the wrong one. Returns `error`.
    fn check_peer(&self, base_url: &str, error: CallError) -> CallError {
        if error.suggests_wrong_peer() {
            self.forget_peer(base_url);
        }
        error
    }

    fn pool(&self, base_url: &str) -> Arc<ConnectionPool> {
        let mut pools = self.pools();
        if let Some(pool) = pools.get(base_url) {
            return Arc::clone(pool);
        }

        let pool = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(self.connector.clone());
        Arc::clone(pools.entry(base_url.to_owned()).or_insert(Arc::new(pool)))
    }

    fn pools(&self) -> MutexGuard<'_, HashMap<String, Arc<ConnectionPool>>> {
        self.pools.lock()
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    /// Responds to every request without a body, and keeps the connections open.
    fn serve(listener: TcpListener, status: u16, body: &str) {
        let response = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let response = response.clone();
                tokio::spawn(async move {
                    let mut lines = BufReader::new(stream).lines();
                    while let Ok(Some(line)) = lines.next_line().await {
                        if line.is_empty() {
                            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
                        }
                    }
                });
            }
        });
    }

    /// Sends 2 requests to a name whose cached address belongs to a server with this response. Returns
    /// true if the second request reaches the name's real address.
    async fn recovers_from(status: u16, body: &str) -> bool {
        let right = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = right.local_addr().unwrap().port();
        let wrong = TcpListener::bind(("127.0.0.2", port)).await.unwrap();
        let client = InternalClient::new(&ClusterSecret::new("test secret"), None);
        client.dns_cache.insert("localhost", wrong.local_addr().unwrap().ip());
        serve(right, 200, "1");
        serve(wrong, status, body);

        let base_url = format!("http://localhost:{port}");
        let deadline = Instant::now() + Duration::from_secs(30);
        assert!(client.get::<u32>(&base_url, "/", deadline).await.is_err());
        client.get::<u32>(&base_url, "/", deadline).await.is_ok()
    }

    #[tokio::test]
    async fn response_of_the_wrong_peer_drops_the_connection_and_the_address() {
        let problem = |code| serde_json::to_string(&Problem::new(code, "test")).unwrap();
        assert!(recovers_from(403, &problem(ProblemCode::Forbidden)).await, "another member");
        assert!(recovers_from(401, &problem(ProblemCode::Unauthenticated)).await, "another cluster");
        assert!(recovers_from(404, "<html>").await, "another service");
        assert!(recovers_from(200, "<html>").await, "another service");
        assert!(!recovers_from(503, &problem(ProblemCode::NoLeader)).await, "the right peer's own error");
    }
}
