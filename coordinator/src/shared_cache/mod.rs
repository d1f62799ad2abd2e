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
mod server;
mod settings;

use crate::telemetry::Metrics;
use atoll_core::freshness::Moment;
use atoll_proto::chain;
use connection::Connection;
pub use seal::Seal;
pub use server::Server;
use server::within;
pub use settings::SharedCacheSettings;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// What a value is kept under.
pub type Key = [u8; 32];

/// A larger value would hold up all others on the one connection.
pub const VALUE_BYTES_MAX: usize = 256 * 1024;
/// Values on their way there at once; more are not left there.
const PUTS_MAX: usize = 64;
/// A request waits for it only if it has so many times as long left.
const TIME_LEFT_TIMES: u32 = 4;

/// The cache. A clone is the same.
#[derive(Clone)]
pub struct SharedCache(Arc<Shared>);

struct Shared {
    seal: Seal,
    timeout: Duration,
    /// None while there is none that works.
    connection: watch::Sender<Option<Connection>>,
    failure: watch::Receiver<Option<String>>,
    _connecting: AbortOnDropHandle<()>,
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

impl SharedCache {
    /// Begins to connect, and keeps a connection until the last clone is dropped.
    pub fn start(server: Server, seal: Seal, metrics: Metrics) -> Self {
        let (connection, timeout) = (watch::Sender::new(None), server.timeout);
        let (failed, failure) = watch::channel(None);
        let connecting = tokio::spawn(server.keep_connected(connection.clone(), failed, metrics.clone()));
        Self(Arc::new(Shared {
            seal,
            timeout,
            connection,
            failure,
            _connecting: AbortOnDropHandle::new(connecting),
            puts: Arc::new(Semaphore::new(PUTS_MAX)),
            metrics,
        }))
    }

    /// Where the server is and why no connection to it works, if the last try says so.
    pub fn failure(&self) -> Option<String> {
        self.0.failure.borrow().clone()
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
            self.0.metrics.cache_shared_failures.inc();
            // Once for all who were under way.
            if self.0.connection.send_replace(None).is_some() {
                tracing::info!(error = chain(error), "the shared cache failed; will connect anew");
            }
        };
        within(self.0.timeout, asking).await.inspect_err(failed).ok()
    }
}
