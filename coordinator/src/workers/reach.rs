//! Whether this coordinator gets at a worker's server. Its agent can't tell: that has another role, password and way there.

use super::{ShardError, WorkerPool, Workers};
use atoll_core::routing::{RoutingTable, WorkerRoute};
use atoll_trust::explained;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::future::ready;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// For a connection to be there.
const WITHIN: Duration = Duration::from_secs(2);
/// A load balancer waits a second. A connection that takes longer is made all the same, and counts at the next question.
const READY_WITHIN: Duration = Duration::from_millis(500);
/// Anybody may ask whether a coordinator is ready, and a cluster may have a thousand servers.
const TRIED_AT_ONCE: usize = 3;

impl Workers {
    /// Whether this coordinator's password and certificates give a connection: tried with a few primaries, unless they have before.
    /// Later failures are more likely a server's, and the same for all coordinators.
    pub async fn have_connected(&self, view: &RoutingTable) -> bool {
        let has_connected = self.has_connected();
        let is_so =
            has_connected.load(Ordering::Relaxed) || self.any(WorkerPool::has_connected) || self.connects(view).await;
        has_connected.fetch_or(is_so, Ordering::Relaxed);
        is_so
    }

    async fn connects(&self, view: &RoutingTable) -> bool {
        let routes = view.primaries();
        let first = rand::random_range(0..routes.len().max(1));
        let tried = routes.iter().cycle().skip(first).take(TRIED_AT_ONCE.min(routes.len()));
        let connects = async |route| self.pool(route).connection(Instant::now() + READY_WITHIN).await.is_ok();
        tried.map(connects).collect::<FuturesUnordered<_>>().any(ready).await
    }

    /// Why there is no connection to be had; none if there is one, or all are busy.
    pub async fn why_unreached(&self, route: &WorkerRoute) -> Option<Box<dyn std::error::Error + Send + Sync>> {
        let pool = self.pool(route);
        if pool.is_full() {
            return None;
        }
        let error = pool.connection(Instant::now() + WITHIN).await.err()?;
        let ShardError::Unreachable { source, .. } = error else { return None };
        Some(explained(source))
    }
}
