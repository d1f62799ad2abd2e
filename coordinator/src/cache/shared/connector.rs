//! Establishes the connection to the shared cache's server and replaces it after a failure.

use super::cipher::KEY_PREFIX;
use super::connection::Connection;
use crate::config::{RedisAddress, SharedCacheSettings};
use crate::telemetry::Metrics;
use atoll_common::{ClientConfig, MaybeTlsStream, TlsError, TrustRoots};
use atoll_proto::error_chain;
use secrecy::{ExposeSecret, SecretString};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Timeout for opening and testing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// The server's address, TLS configuration and credentials.
#[derive(Debug, Clone)]
pub struct RedisConnector {
    address: RedisAddress,
    tls: Option<Arc<ClientConfig>>,
    password_file: Option<PathBuf>,
    pub(super) timeout: Duration,
}

impl RedisConnector {
    /// Creates a connector from settings that have passed [`SharedCacheSettings::validate`].
    ///
    /// # Errors
    /// Fails if the trusted CA certificates cannot be read.
    pub fn from_settings(settings: &SharedCacheSettings) -> Result<Self, TlsError> {
        let address = RedisAddress::parse(&settings.url).expect("the settings were validated");
        let roots = settings.ca_file.clone().map_or(TrustRoots::System, TrustRoots::File);
        let roots = address.use_tls.then(|| roots.read("cache.shared.ca_file")).transpose()?;

        Ok(Self {
            address,
            tls: roots.map(|roots| Arc::new(atoll_common::client_config(roots, None))),
            password_file: settings.password_file.clone(),
            timeout: Duration::from_millis(settings.timeout_ms),
        })
    }

    /// Publishes a connection in `current`, and reconnects whenever a caller clears it after an
    /// error. While connecting fails, `failure` holds the address and the error. Never returns.
    pub(super) async fn maintain_connection(
        self,
        current: watch::Sender<Option<Connection>>,
        failure: watch::Sender<Option<String>>,
        metrics: Metrics,
    ) {
        let at = self.address.host_and_port.as_str();

        loop {
            match with_timeout(CONNECT_TIMEOUT, self.connect()).await {
                Ok(connection) => {
                    if failure.send_replace(None).is_some() {
                        tracing::info!(at, "reconnected to the shared cache");
                    }

                    current.send_replace(Some(connection));
                    metrics.cache_shared_connected.set(1);
                    drop(current.subscribe().wait_for(Option::is_none).await);
                    metrics.cache_shared_connected.set(0);
                }
                Err(error) => {
                    metrics.cache_shared_failures.inc();

                    let error = error_chain(&error);
                    let message = Some(format!("{at}: {error}"));
                    if failure.send_replace(message.clone()) != message {
                        tracing::warn!(
                            at,
                            error,
                            "searching without the shared cache; check its server and [cache.shared]"
                        );
                    }
                }
            }

            sleep(RECONNECT_DELAY).await;
        }
    }

    /// Opens a connection and tests it with a write and a read. The test detects a slow or full
    /// server, a read-only replica and missing privileges.
    async fn connect(&self) -> io::Result<Connection> {
        let password = self.read_password().await?;

        let stream = TcpStream::connect(&self.address.host_and_port).await?;
        stream.set_nodelay(true)?;
        let stream = match &self.tls {
            Some(tls) => MaybeTlsStream::handshake(stream, tls.clone(), &self.address.host).await?,
            None => MaybeTlsStream::Plain(stream),
        };

        let password = password.as_ref().map(ExposeSecret::expose_secret);
        let mut connection = Connection::open(stream, &self.address, password).await?;

        with_timeout(self.timeout, connection.put(KEY_PREFIX, b"", RECONNECT_DELAY)).await?;
        with_timeout(self.timeout, connection.get(KEY_PREFIX)).await?;

        Ok(connection)
    }

    /// Reads the password file. Runs for every connection, so that the password can be rotated
    /// without a restart.
    async fn read_password(&self) -> io::Result<Option<SecretString>> {
        let Some(path) = &self.password_file else { return Ok(None) };
        let read_error = |error| io::Error::other(format!("failed to read {}: {error}", path.display()));

        let contents = tokio::fs::read_to_string(path).await.map_err(read_error)?;
        Ok(Some(contents.trim().into()))
    }
}

/// Runs `operation`, and fails with [`io::ErrorKind::TimedOut`] if it takes longer than `limit`.
pub(super) async fn with_timeout<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} ms", limit.as_millis()));
    timeout(limit, operation).await.map_err(timed_out)?
}
