//! A DNS cache that coalesces concurrent lookups and serves stale addresses.
//!
//! The system resolver blocks a thread, for many seconds if the name server is down. Connecting
//! several times a second would soon exhaust the blocking thread pool, so each name has at most one
//! lookup in progress. Stale addresses stay in use while lookups fail, because the name server may
//! have run on a host that just failed.

use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;
use tower::Service;

/// How long resolved addresses are used without a new lookup.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// How long a caller waits for a refresh before it uses the stale addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(50);

/// A caching DNS resolver. Clones share the cache.
#[derive(Debug, Clone, Default)]
pub struct DnsCache(Arc<Mutex<HashMap<String, DnsEntry>>>);

/// The cached state of one host name.
#[derive(Debug, Default)]
struct DnsEntry {
    /// The addresses from the last successful lookup, and the time at which it finished.
    cached: Option<(Vec<IpAddr>, Instant)>,
    /// The lookup in progress, if any.
    lookup: Option<watch::Receiver<Option<LookupResult>>>,
}

type LookupResult = Result<Vec<IpAddr>, Arc<io::Error>>;

impl DnsCache {
    /// Returns at least one address of `host`, in the system resolver's order.
    ///
    /// Cancel safe: the lookup continues in the background and updates the cache.
    ///
    /// # Errors
    ///
    /// Fails if the lookup fails and the host has no cached addresses.
    pub async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }

        let (cached, mut lookup) = {
            let mut entries = self.entries();
            let entry = entries.entry(host.to_owned()).or_default();
            if let Some((resolved, resolved_at)) = &entry.cached
                && resolved_at.elapsed() < CACHE_TTL
            {
                return Ok(resolved.clone());
            }

            let lookup = entry.lookup.get_or_insert_with(|| self.spawn_lookup(host)).clone();
            let cached = entry.cached.as_ref().map(|(resolved, _)| resolved.clone());
            (cached, lookup)
        };

        let lookup_result = async {
            let result = lookup.wait_for(Option::is_some).await.map(|result| result.clone());
            // The lookup task always sends a result, unless the runtime is shutting down.
            result.ok().flatten().unwrap_or_else(|| Err(Arc::new(io::ErrorKind::Interrupted.into())))
        };

        match cached {
            None => lookup_result.await.map_err(|error| io::Error::new(error.kind(), error)),
            Some(cached) => match timeout(REFRESH_TIMEOUT, lookup_result).await {
                Ok(Ok(resolved)) => Ok(resolved),
                Ok(Err(_)) | Err(_) => Ok(cached),
            },
        }
    }

    /// Discards the cached addresses of `host`, because another process has responded at one of them.
    pub(crate) fn forget(&self, host: &str) {
        if let Some(entry) = self.entries().get_mut(host) {
            entry.cached = None;
        }
    }

    /// Caches `address` for `host`, as if a lookup had just returned it.
    #[cfg(test)]
    pub(crate) fn insert(&self, host: &str, address: IpAddr) {
        self.entries().entry(host.to_owned()).or_default().cached = Some((vec![address], Instant::now()));
    }

    /// Returns the addresses of `host` with port 0, which a connector replaces with the URL's port.
    async fn socket_addresses(&self, host: &str) -> io::Result<std::vec::IntoIter<SocketAddr>> {
        let resolved = self.resolve(host).await?;
        let addresses: Vec<SocketAddr> = resolved.into_iter().map(|address| SocketAddr::new(address, 0)).collect();
        Ok(addresses.into_iter())
    }

    fn spawn_lookup(&self, host: &str) -> watch::Receiver<Option<LookupResult>> {
        let (sender, receiver) = watch::channel(None);
        let cache = self.clone();
        let host = host.to_owned();

        tokio::spawn(async move {
            let resolved = lookup_addresses(&host).await.map_err(Arc::new);

            {
                let mut entries = cache.entries();
                let entry = entries.entry(host).or_default();
                entry.lookup = None;
                if let Ok(resolved) = &resolved {
                    entry.cached = Some((resolved.clone(), Instant::now()));
                }
            }

            sender.send_replace(Some(resolved));
        });

        receiver
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<String, DnsEntry>> {
        self.0.lock()
    }
}

/// Queries the system resolver. Fails if `host` has no address.
async fn lookup_addresses(host: &str) -> io::Result<Vec<IpAddr>> {
    let addresses = tokio::net::lookup_host((host, 0)).await?;
    let addresses: Vec<IpAddr> = addresses.map(|address| address.ip()).collect();
    if addresses.is_empty() {
        return Err(io::Error::new(io::ErrorKind::NotFound, format!("{host} has no IP address")));
    }

    Ok(addresses)
}

impl Service<Name> for DnsCache {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let cache = self.clone();
        Box::pin(async move { cache.socket_addresses(name.as_str()).await })
    }
}

impl reqwest::dns::Resolve for DnsCache {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        let cache = self.clone();
        Box::pin(async move {
            let addresses = cache.socket_addresses(name.as_str()).await?;
            Ok(Box::new(addresses) as reqwest::dns::Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn insert_entry(cache: &DnsCache, host: &str, age: Duration) {
        let resolved_at = Instant::now().checked_sub(age).expect("the machine's uptime exceeds the age");
        cache.entries().entry(host.to_owned()).or_default().cached = Some((vec![[192, 0, 2, 1].into()], resolved_at));
    }

    #[tokio::test]
    async fn failed_lookup_falls_back_to_stale_addresses() {
        let cache = DnsCache::default();
        let host = "no-such-host.invalid";
        assert!(cache.resolve(host).await.is_err());
        insert_entry(&cache, host, CACHE_TTL * 2);
        assert_eq!(cache.resolve(host).await.unwrap(), [IpAddr::from([192, 0, 2, 1])]);
    }

    #[tokio::test]
    async fn only_stale_entries_are_refreshed_and_by_one_lookup_at_a_time() {
        let cache = DnsCache::default();
        insert_entry(&cache, "localhost", Duration::ZERO);
        assert_eq!(cache.resolve("localhost").await.unwrap(), [IpAddr::from([192, 0, 2, 1])]);
        assert!(cache.entries()["localhost"].lookup.is_none());
        let (_sender, stuck_lookup) = watch::channel(None);
        insert_entry(&cache, "localhost", CACHE_TTL * 2);
        cache.entries().get_mut("localhost").unwrap().lookup = Some(stuck_lookup);
        assert_eq!(cache.resolve("localhost").await.unwrap(), [IpAddr::from([192, 0, 2, 1])]);
        cache.entries().get_mut("localhost").unwrap().lookup = None;
        assert!(cache.resolve("localhost").await.unwrap()[0].is_loopback());
    }

    #[tokio::test]
    async fn ip_address_resolves_to_itself() {
        assert_eq!(DnsCache::default().resolve("::1").await.unwrap(), ["::1".parse::<IpAddr>().unwrap()]);
    }
}
