//! The HTTP client through which the OpenTelemetry SDK reaches the collector.

use crate::config::{ConfigError, TracingSettings};
use atoll_common::http::external::{Body, ExternalClient};
use atoll_common::{TrustRoots, client_config};
use atoll_proto::error_chain;
use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::{BodyExt, Limited};
use opentelemetry_http::{HttpClient, HttpError};
use parking_lot::Mutex;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// Timeout of one attempt to export a batch, including connecting.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between two warnings about failed exports.
const WARNING_INTERVAL: Duration = Duration::from_mins(5);
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// Sends the SDK's requests on the Tokio runtime, because the SDK's own thread has none.
#[derive(Debug)]
pub(super) struct CollectorClient {
    client: ExternalClient,
    runtime: Handle,
    warned_at: Mutex<Option<Instant>>,
}

impl CollectorClient {
    /// Reads the CA certificates if `url` is an `https` URL. Must run in a Tokio runtime.
    pub(super) fn new(settings: &TracingSettings, url: &Uri) -> Result<Self, ConfigError> {
        let tls = if url.scheme_str() == Some("https") {
            let roots = settings.ca_file.clone().map_or(TrustRoots::System, TrustRoots::File);
            Some(client_config(roots.read("tracing.ca_file")?, None))
        } else {
            None
        };

        let client = ExternalClient::new(url.host().unwrap_or_default(), tls);
        Ok(Self { client, runtime: Handle::current(), warned_at: Mutex::default() })
    }

    fn warn_if_due(&self, error: &str) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(error, "failed to export traces; check the collector and its OTLP/HTTP endpoint");
        }
    }
}

#[async_trait::async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        let sending = async move { tokio::time::timeout(EXPORT_TIMEOUT, send(client, request)).await? };
        let result = self.runtime.spawn(sending).await?;

        match &result {
            Ok(response) if response.status().is_success() => {}
            // The body is not logged, because it may quote the credentials.
            Ok(response) => self.warn_if_due(&format!("the collector responded with {}", response.status())),
            Err(error) => self.warn_if_due(&error_chain(&**error)),
        }
        result
    }
}

async fn send(client: ExternalClient, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
    let (head, body) = client.send(request.map(Body::from)).await?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?;
    Ok(Response::from_parts(head, body.to_bytes()))
}
