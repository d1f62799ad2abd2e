//! The HTTP client for connections that may leave the cluster: to embedders, to the trace
//! collector, and from `atoll-client` to coordinators.

use crate::http::dns::DnsCache;
use crate::tls::certificates::client_config;
use crate::tls::diagnosis::explain_tls_error;
use http::{Request, Response};
pub use reqwest::Body;
use reqwest::{redirect, retry};
use rustls::{ClientConfig, RootCertStore};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of the DNS lookup, the TCP connection and the TLS handshake together. glibc waits 5 s for a
/// failed name server before it queries the next.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// The idle time before the first TCP keepalive probe, and the time between probes. Streaming
/// requests have no timeout, so keepalive has to detect a failed host.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_RETRIES: u32 = 3;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A client for one host. Clones share a pool of keep-alive connections.
///
/// The client uses the proxy that `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` select, unless the
/// host is local. It follows no redirects, which could disclose credentials, and never repeats a
/// request that may have been sent.
#[derive(Debug, Clone)]
pub struct ExternalClient(reqwest::Client);

/// A request that got no response. No variant quotes the URL, which may contain a secret.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The URL is malformed. Nothing was sent.
    #[error(transparent)]
    InvalidUrl(BoxError),
    /// No connection could be established. Nothing was sent.
    #[error(transparent)]
    Unreachable(BoxError),
    /// The connection failed. The server may have received the request.
    #[error(transparent)]
    ConnectionLost(BoxError),
}

impl ExternalClient {
    /// Creates a client for URLs with this `host`. Without `tls`, the client trusts no CA, which
    /// suffices for `http` URLs.
    pub fn new(host: &str, tls: Option<ClientConfig>) -> Self {
        let tls = tls.unwrap_or_else(|| client_config(Arc::new(RootCertStore::empty()), None));

        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .dns_resolver(DnsCache::default())
            .redirect(redirect::Policy::none())
            .retry(retry::never())
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_keepalive(KEEPALIVE_INTERVAL)
            .tcp_keepalive_interval(KEEPALIVE_INTERVAL)
            .tcp_keepalive_retries(KEEPALIVE_RETRIES);

        // reqwest's default would abort an import that the coordinator pauses for 30 s.
        #[cfg(target_os = "linux")]
        let builder = builder.tcp_user_timeout(None);

        let builder = if is_local(host) { builder.no_proxy() } else { builder };
        Self(builder.build().expect("reqwest uses the same version of rustls as this crate"))
    }

    /// Sends a request, and returns when the response's head has arrived. Only connecting has a
    /// timeout. The segments `.` and `..` in the URL's path are resolved first. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if no response arrives. An error status is not an error.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Body>, SendError> {
        let request = reqwest::Request::try_from(request).map_err(|error| SendError::InvalidUrl(explain(error)))?;

        match self.0.execute(request).await {
            Ok(response) => Ok(response.into()),
            Err(error) if error.is_connect() => Err(SendError::Unreachable(explain(error))),
            Err(error) => Err(SendError::ConnectionLost(explain(error))),
        }
    }
}

/// Removes the URL from `error`, and makes a TLS error actionable.
fn explain(error: reqwest::Error) -> BoxError {
    explain_tls_error(error.without_url().into())
}

/// Returns whether a URL's host always refers to this machine, so that a proxy cannot reach it.
fn is_local(host: &str) -> bool {
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        let address = address.to_canonical();
        return address.is_loopback() || address.is_unspecified();
    }

    let name = host.trim_end_matches('.').to_ascii_lowercase();
    name == "localhost" || name.ends_with(".localhost")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_hosts_of_this_machine_are_local() {
        for host in ["localhost", "LocalHost.", "a.localhost", "127.0.0.2", "0.0.0.0", "[::1]", "[::ffff:127.0.0.1]"] {
            assert!(is_local(host), "{host}");
        }
        for host in ["localhost.example.com", "notlocalhost", "10.0.0.1", "[2001:db8::1]"] {
            assert!(!is_local(host), "{host}");
        }
    }

    #[tokio::test]
    async fn error_does_not_quote_the_url() {
        let request = Request::get("http://127.0.0.1:1/hunter2").body(Body::default()).unwrap();

        let error = ExternalClient::new("127.0.0.1", None).send(request).await.unwrap_err();

        assert!(matches!(error, SendError::Unreachable(_)), "{error:?}");
        assert!(!format!("{error:?} {}", atoll_proto::error_chain(&error)).contains("hunter2"));
    }
}
