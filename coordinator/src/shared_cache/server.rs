//! Making connections to the server, one after the other.

use super::connection::Connection;
use super::seal::TRIAL;
use super::settings::{Address, SharedCacheSettings};
use crate::telemetry::Metrics;
use atoll_proto::chain;
use atoll_trust::{ClientConfig, MaybeTls, Roots, TlsError};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// For a connection to be made and tried.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const CONNECT_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Where the server is, and how it is spoken to.
#[derive(Debug, Clone)]
pub struct Server {
    address: Address,
    tls: Option<Arc<ClientConfig>>,
    password_file: Option<PathBuf>,
    pub(super) timeout: Duration,
}

impl Server {
    /// The one that settings name, which were [checked](SharedCacheSettings::check).
    ///
    /// # Errors
    /// The authorities that are to be trusted can't be read.
    pub fn of(settings: &SharedCacheSettings) -> Result<Self, TlsError> {
        let address = Address::parse(&settings.url).expect("the settings were checked");
        let roots = settings.ca_file.clone().map_or(Roots::System, Roots::File);
        let roots = address.is_encrypted.then(|| roots.read("cache.shared.ca_file")).transpose()?;
        Ok(Self {
            address,
            tls: roots.map(|roots| Arc::new(atoll_trust::client(roots, None))),
            password_file: settings.password_file.clone(),
            timeout: Duration::from_millis(settings.timeout_ms),
        })
    }

    /// Puts a connection into `in_use`, and another whenever one who used it has taken it out. While none can be made, `failure` says where
    /// and why. Never ends.
    pub(super) async fn keep_connected(
        self,
        in_use: watch::Sender<Option<Connection>>,
        failure: watch::Sender<Option<String>>,
        metrics: Metrics,
    ) {
        let at = self.address.host_and_port.as_str();
        loop {
            match within(CONNECT_WITHIN, self.connect()).await {
                Ok(connection) => {
                    if failure.send_replace(None).is_some() {
                        tracing::info!(at, "the shared cache is used again");
                    }
                    in_use.send_replace(Some(connection));
                    metrics.cache_shared_connected.set(1);
                    drop(in_use.subscribe().wait_for(Option::is_none).await);
                    metrics.cache_shared_connected.set(0);
                }
                Err(error) => {
                    metrics.cache_shared_failures.inc();
                    let error = chain(&error);
                    let now = Some(format!("{at}: {error}"));
                    if failure.send_replace(now.clone()) != now {
                        tracing::warn!(
                            at,
                            error,
                            "searches go on without the shared cache; see to it, or to [cache.shared]"
                        );
                    }
                }
            }
            sleep(CONNECT_AGAIN_AFTER).await;
        }
    }

    /// A connection that has written and read in time: a server that is slow or full, a replica, or a user without rights is found out here.
    async fn connect(&self) -> io::Result<Connection> {
        let password = self.password().await?;
        let stream = TcpStream::connect(&self.address.host_and_port).await?;
        stream.set_nodelay(true)?;
        let stream = match &self.tls {
            Some(tls) => MaybeTls::shaken(stream, tls.clone(), &self.address.host).await?,
            None => MaybeTls::Plain(stream),
        };
        let mut connection = Connection::open(stream, &self.address, password.as_deref()).await?;
        within(self.timeout, connection.put(TRIAL, b"", CONNECT_AGAIN_AFTER)).await?;
        within(self.timeout, connection.get(TRIAL)).await?;
        Ok(connection)
    }

    /// Read each time, so that it can be changed while all runs.
    async fn password(&self) -> io::Result<Option<String>> {
        let Some(path) = &self.password_file else { return Ok(None) };
        let unread = |error| io::Error::other(format!("{} can't be read: {error}", path.display()));
        Ok(Some(tokio::fs::read_to_string(path).await.map_err(unread)?.trim().to_owned()))
    }
}

/// What is late has failed.
pub(super) async fn within<T>(time: Duration, asking: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} ms", time.as_millis()));
    timeout(time, asking).await.map_err(late)?
}
