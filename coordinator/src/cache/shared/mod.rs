//! The optional cache that coordinators share, on a server that speaks the Redis protocol.
//!
//! The server stores encrypted values and provides a common clock. Callers interpret the values and
//! decide whether they are fresh enough (see [`atoll_core::consistency`]).
//!
//! The cache is best-effort. A background task maintains one connection, and requests never wait
//! for it to be established:
//! - While connected, an operation waits up to `timeout_ms`. An error or timeout drops the
//!   connection.
//! - While disconnected, operations are skipped. The task retries every second until a new
//!   connection passes a test write and read.
//!
//! Late, duplicate and reordered writes are harmless, because each value carries its own timestamp.

mod cipher;
mod connection;
mod connector;

use crate::telemetry::Metrics;
use atoll_core::consistency::ClockReading;
use atoll_proto::error_chain;
pub use cipher::{CacheCipher, CacheKey};
use connection::Connection;
pub use connector::RedisConnector;
use connector::with_timeout;
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Size limit for a value. A larger one would block other operations on the single connection.
pub const MAX_VALUE_BYTES: usize = 256 * 1024;
/// Writes beyond this many in flight are dropped.
const MAX_CONCURRENT_PUTS: usize = 64;
/// A request uses the shared cache only if its remaining time is at least this multiple of the
/// cache timeout.
const MIN_TIME_LEFT_FACTOR: u32 = 4;

/// A handle to the shared cache. Clones share the connection.
#[derive(Clone)]
pub struct SharedCache(Arc<SharedCacheInner>);

struct SharedCacheInner {
    cipher: CacheCipher,
    timeout: Duration,
    /// `None` while disconnected.
    connection: watch::Sender<Option<Connection>>,
    failure: watch::Receiver<Option<String>>,
    _connect_task: AbortOnDropHandle<()>,
    put_permits: Arc<Semaphore>,
    metrics: Metrics,
}

/// The outcome of a lookup, whether hit or miss.
#[derive(Debug)]
pub struct SharedCacheReply {
    /// The decrypted value. `None` unless a coordinator of this cluster stored one under this key.
    pub value: Option<Vec<u8>>,
    /// The server's and this coordinator's clock readings just after the lookup.
    pub timestamp: ClockReading,
    /// Time at which the lookup was sent, which is no later than `timestamp`.
    pub requested_at: Instant,
}

impl SharedCache {
    /// Spawns the task that maintains the connection until the last clone is dropped.
    pub fn start(connector: RedisConnector, cipher: CacheCipher, metrics: Metrics) -> Self {
        let connection = watch::Sender::new(None);
        let timeout = connector.timeout;
        let (failure_tx, failure) = watch::channel(None);
        let connect_task = tokio::spawn(connector.maintain_connection(connection.clone(), failure_tx, metrics.clone()));

        Self(Arc::new(SharedCacheInner {
            cipher,
            timeout,
            connection,
            failure,
            _connect_task: AbortOnDropHandle::new(connect_task),
            put_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_PUTS)),
            metrics,
        }))
    }

    /// Returns the server's address and the error if the last connection attempt failed.
    pub fn failure(&self) -> Option<String> {
        self.0.failure.borrow().clone()
    }

    /// Looks up a value. Returns `None` if the server is disconnected, fails or times out, or if
    /// `deadline` is too close to risk the wait.
    pub async fn get(&self, key: &CacheKey, deadline: Instant) -> Option<SharedCacheReply> {
        let requested_at = Instant::now();
        if deadline.saturating_duration_since(requested_at) < self.0.timeout * MIN_TIME_LEFT_FACTOR {
            return None;
        }

        let mut connection = self.0.connection.borrow().clone()?;
        let redis_key = self.0.cipher.redis_key(key);
        let (ciphertext, cache_us) = self.run_command(connection.get(&redis_key)).await?;
        let local_us = SystemTime::UNIX_EPOCH.elapsed().ok()?.as_micros() as u64;

        let value = ciphertext.and_then(|ciphertext| self.0.cipher.decrypt(key, ciphertext));
        Some(SharedCacheReply { value, timestamp: ClockReading { cache_us, local_us }, requested_at })
    }

    /// Stores a value in the background, on a best-effort basis.
    pub fn put(&self, key: &CacheKey, value: Vec<u8>, ttl: Duration) {
        let Some(mut connection) = self.0.connection.borrow().clone() else { return };
        let Ok(permit) = self.0.put_permits.clone().try_acquire_owned() else { return };

        let cache = self.clone();
        let redis_key = self.0.cipher.redis_key(key);
        let ciphertext = self.0.cipher.encrypt(key, value);
        tokio::spawn(async move {
            cache.run_command(connection.put(&redis_key, &ciphertext, ttl)).await;
            drop(permit);
        });
    }

    /// Runs a command with the cache timeout. A failure drops the connection, so that a hung server
    /// costs one timeout rather than one per search.
    async fn run_command<T>(&self, command: impl Future<Output = io::Result<T>>) -> Option<T> {
        let on_error = |error: &io::Error| {
            self.0.metrics.cache_shared_failures.inc();
            // Log only once for all commands that were in flight.
            if self.0.connection.send_replace(None).is_some() {
                tracing::info!(error = error_chain(error), "shared cache command failed; reconnecting");
            }
        };

        with_timeout(self.0.timeout, command).await.inspect_err(on_error).ok()
    }
}
