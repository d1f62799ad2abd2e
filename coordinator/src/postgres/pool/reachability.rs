//! Checks whether this coordinator can connect to the workers' PostgreSQL servers. An agent cannot
//! check this, because it uses a different role, password and network path.

use crate::postgres::pool::{ShardError, WorkerPool, WorkerPools};
use atoll_common::explain_tls_error;
use atoll_core::routing::{RoutingTable, WorkerRoute};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::future::ready;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Timeout for obtaining a connection when diagnosing one worker.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for the readiness check, because a load balancer waits only a second. A slower
/// connection attempt continues in the background and counts for the next check.
const READINESS_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of primaries that one check probes. The readiness endpoint is unauthenticated, and a
/// cluster may have a thousand servers.
const MAX_READINESS_PROBES: usize = 3;

impl WorkerPools {
    /// Returns true if the current password and certificates have produced a connection. Until they
    /// have, each call probes a few random primaries.
    ///
    /// A success is cached, because later failures are more likely a server's fault and then affect
    /// all coordinators equally.
    pub async fn verify_credentials(&self, routing: &RoutingTable) -> bool {
        let verified_flag = self.verified_flag();
        let is_verified = verified_flag.load(Ordering::Relaxed)
            || self.any(WorkerPool::has_connected)
            || self.can_connect_to_any(routing).await;
        verified_flag.fetch_or(is_verified, Ordering::Relaxed);
        is_verified
    }

    async fn can_connect_to_any(&self, routing: &RoutingTable) -> bool {
        let routes = routing.primaries();
        let first = rand::random_range(0..routes.len().max(1));
        let probed = routes.iter().cycle().skip(first).take(MAX_READINESS_PROBES.min(routes.len()));
        let can_connect = async |route| self.pool(route).connection(Instant::now() + READINESS_TIMEOUT).await.is_ok();
        probed.map(can_connect).collect::<FuturesUnordered<_>>().any(ready).await
    }

    /// Tries to obtain a connection to a primary and returns the cause if it is unreachable.
    /// Returns `None` on success, or if all connections are busy.
    pub async fn probe_connection(&self, route: &WorkerRoute) -> Option<Box<dyn std::error::Error + Send + Sync>> {
        let pool = self.pool(route);
        if pool.is_full() {
            return None;
        }
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let source: Box<dyn std::error::Error + Send + Sync> = match pool.connection(deadline).await.map(drop) {
            Ok(()) => Box::new(timeout_at(deadline, pool.probe_primary()).await.ok()?.err()?),
            Err(ShardError::Unreachable { source, .. }) => source,
            Err(_) => return None,
        };
        Some(explain_tls_error(source))
    }
}
