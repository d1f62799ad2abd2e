//! A cache that coordinators share: a server that speaks Redis' protocol. It holds sealed bytes and tells the time; what they mean, and
//! whether they are new enough, is for who asks to say ([`atoll_core::freshness`]).
//!
//! Nothing depends on it. A task keeps one connection, and nobody waits for that to be made:
//!
//! | state | who looks for something, or leaves something | until |
//! | --- | --- | --- |
//! | connected | asks, and waits for `timeout_ms` at most | something fails or is late |
//! | not connected | goes on at once, as if there were no such cache | a new connection has written and read; tried each second |
//!
//! What arrives there late, twice or in another order does no harm: each value says itself how old it is.

#[cfg_attr(not(feature = "redis"), path = "no_connection.rs")]
mod connection;
mod seal;
mod settings;

use crate::telemetry::{Metrics, chain};
use atoll_core::freshness::Moment;
use atoll_trust::{ClientConfig, MaybeTls, Roots, TlsError};
use connection::Connection;
pub use seal::Seal;
use settings::Address;
pub use settings::SharedCacheSettings;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

/// What a value is kept under.
pub type Key = [u8; 32];

/// A larger value would hold up all others on the one connection.
pub const VALUE_BYTES_MAX: usize = 256 * 1024;
/// Values on their way there at once; more are not left there.
const PUTS_MAX: usize = 64;
/// For a connection to be made and tried.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const CONNECT_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// A request waits for it only if it has so many times as long left.
const TIME_LEFT_TIMES: u32 = 4;

/// Where the server is, and how it is spoken to.
#[derive(Debug, Clone)]
pub struct Server {
    address: Address,
    tls: Option<Arc<ClientConfig>>,
    password_file: Option<PathBuf>,
    timeout: Duration,
}

/// The cache. A clone is the same.
#[derive(Clone)]
pub struct SharedCache(Arc<Shared>);

struct Shared {
    seal: Seal,
    timeout: Duration,
    /// None while there is none that works.
    connection: watch::Sender<Option<Connection>>,
    puts: Arc<Semaphore>,
    metrics: Metrics,
}

/// What came of looking for something.
#[derive(Debug)]
pub struct Looked {
    /// What is there, if a coordinator of this cluster left it under this key.
    pub value: Option<Vec<u8>>,
    /// When that was.
    pub moment: Moment,
    /// No later than that moment.
    pub asked_at: Instant,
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

    /// A connection that has written and read: a server that is full, a replica, or a user without rights is found out here.
    async fn connect(&self) -> io::Result<Connection> {
        let password = self.password().await?;
        let stream = TcpStream::connect(&self.address.host_and_port).await?;
        stream.set_nodelay(true)?;
        let stream = match &self.tls {
            Some(tls) => MaybeTls::shaken(stream, tls.clone(), &self.address.host).await?,
            None => MaybeTls::Plain(stream),
        };
        let mut connection = Connection::open(stream, &self.address, password.as_deref()).await?;
        connection.put(seal::TRIAL, b"", CONNECT_AGAIN_AFTER).await?;
        connection.get(seal::TRIAL).await?;
        Ok(connection)
    }

    /// Read each time, so that it can be changed while all runs.
    async fn password(&self) -> io::Result<Option<String>> {
        let Some(path) = &self.password_file else { return Ok(None) };
        let unread = |error| io::Error::other(format!("{} can't be read: {error}", path.display()));
        Ok(Some(tokio::fs::read_to_string(path).await.map_err(unread)?.trim().to_owned()))
    }
}

impl SharedCache {
    /// Not connected: that is for [`Self::keep_connected`].
    pub fn new(server: &Server, seal: Seal, metrics: Metrics) -> Self {
        let (connection, puts) = (watch::Sender::new(None), Arc::new(Semaphore::new(PUTS_MAX)));
        Self(Arc::new(Shared { seal, timeout: server.timeout, connection, puts, metrics }))
    }

    /// Connects, and again whenever the connection has failed. Never ends.
    pub async fn keep_connected(self, server: Server) {
        let (at, mut was_told) = (server.address.host_and_port.as_str(), None);
        loop {
            match within(CONNECT_WITHIN, server.connect()).await {
                Ok(connection) => {
                    if was_told.take().is_some() {
                        tracing::info!(at, "the shared cache is used again");
                    }
                    self.use_until_it_fails(connection).await;
                }
                Err(error) => {
                    self.0.metrics.cache_shared_failures.inc();
                    let error = chain(&error);
                    if was_told.as_ref() != Some(&error) {
                        tracing::warn!(
                            at,
                            error,
                            "searches go on without the shared cache; see to it, or to [cache.shared]"
                        );
                    }
                    was_told = Some(error);
                }
            }
            sleep(CONNECT_AGAIN_AFTER).await;
        }
    }

    async fn use_until_it_fails(&self, connection: Connection) {
        self.0.connection.send_replace(Some(connection));
        self.0.metrics.cache_shared_connected.set(1);
        drop(self.0.connection.subscribe().wait_for(Option::is_none).await);
        self.0.metrics.cache_shared_connected.set(0);
    }

    /// Looks for a value; none if the server is not there, does not answer in time, or might leave too little of it.
    pub async fn get(&self, key: &Key, deadline: Instant) -> Option<Looked> {
        let asked_at = Instant::now();
        if deadline.saturating_duration_since(asked_at) < self.0.timeout * TIME_LEFT_TIMES {
            return None;
        }
        let mut connection = self.0.connection.borrow().clone()?;
        let (sealed, cache_us) = self.in_time(connection.get(&self.0.seal.name(key))).await?;
        let own_us = SystemTime::UNIX_EPOCH.elapsed().ok()?.as_micros() as u64;
        let value = sealed.and_then(|sealed| self.0.seal.open(key, sealed));
        Some(Looked { value, moment: Moment { cache_us, own_us }, asked_at })
    }

    /// Leaves a value there for so long, if that can be done; nobody waits for it.
    pub fn put(&self, key: &Key, value: Vec<u8>, lasts: Duration) {
        let Some(mut connection) = self.0.connection.borrow().clone() else { return };
        let Ok(place) = self.0.puts.clone().try_acquire_owned() else { return };
        let (cache, name, sealed) = (self.clone(), self.0.seal.name(key), self.0.seal.close(key, value));
        tokio::spawn(async move {
            cache.in_time(connection.put(&name, &sealed, lasts)).await;
            drop(place);
        });
    }

    /// After a failure nobody asks until there is a new connection: a server that hangs costs its timeout once, not each search.
    async fn in_time<T>(&self, asking: impl Future<Output = io::Result<T>>) -> Option<T> {
        let failed = |error: &io::Error| {
            tracing::debug!(error = chain(error), "the shared cache failed; will connect anew");
            self.0.metrics.cache_shared_failures.inc();
            self.0.connection.send_replace(None);
        };
        within(self.0.timeout, asking).await.inspect_err(failed).ok()
    }
}

async fn within<T>(time: Duration, asking: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} ms", time.as_millis()));
    timeout(time, asking).await.map_err(late)?
}
