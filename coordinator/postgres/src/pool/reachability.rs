//! Checks whether this coordinator can connect to the workers' PostgreSQL servers. An agent cannot
//! check this, because it uses a different role, password and network path.
//!
//! A *probe* takes the path of a request that needs a new connection: it logs in, through the pooler
//! if there is one, and runs a statement. It bypasses the pool, whose idle connections may be dead and
//! whose permits may all be held by requests that hang. A probe that does not finish has failed.

use super::manager::ConnectError;
use super::pooler::PoolerProblem;
use crate::pool::{WorkerPool, WorkerPools};
use atoll_common::explain_tls_error;
use atoll_core::routing::{RoutingTable, WorkerRoute};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::MutexGuard;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::types::Type;

/// Timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Readiness checks probe a server after this long without a response. After a failed probe, they
/// wait only for `PROBE_TIMEOUT`, which still keeps probes from overlapping.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// The delay before each probe of [`WorkerPool::wait_until_unreachable`].
const SLOW_STATEMENT_THRESHOLD: Duration = Duration::from_millis(500);
/// A server is unusable after this many failed probes in a row.
const MAX_PROBE_FAILURES: u32 = 2;
/// Failed probes no longer count if no probe has started for this long.
const PROBE_FAILURE_TTL: Duration = Duration::from_secs(60);
/// Timeout for the readiness check, because a load balancer waits only a second. A slower
/// connection attempt continues in the background and counts for the next check.
const READINESS_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of primaries that one check probes. The readiness endpoint is unauthenticated, and a
/// cluster may have a thousand servers.
const MAX_READINESS_PROBES: usize = 3;

/// The probes of one server that readiness checks have started.
#[derive(Debug, Default)]
pub(super) struct ProbeHistory {
    /// The time at which the last probe started, or a response to a request was last noticed.
    checked_at: Option<Instant>,
    /// The pool's number of responses to requests at `checked_at`.
    response_count: u64,
    consecutive_failures: u32,
}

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

    /// Probes a primary now, and returns the cause if the probe fails.
    pub async fn probe_connection(&self, route: &WorkerRoute) -> Option<Box<dyn std::error::Error + Send + Sync>> {
        let error = self.pool(route).probe_new_connection().await.err()?;
        Some(explain_tls_error(Box::new(error)))
    }

    /// Returns true if neither requests nor probes have reached a primary for several seconds.
    ///
    /// Does not wait. If a probe is due, it runs in the background and counts for a later call. No
    /// probe is needed while requests get responses.
    pub fn is_unusable(&self, route: &WorkerRoute) -> bool {
        let pool = self.pool(route);
        let mut history = pool.probe_history();

        let age = history.checked_at.map_or(Duration::MAX, |at| at.elapsed());
        let has_responded = pool.scheduler.response_count() != history.response_count;
        if has_responded || age >= PROBE_FAILURE_TTL {
            history.consecutive_failures = 0;
        }

        let interval = if history.consecutive_failures > 0 { PROBE_TIMEOUT } else { PROBE_INTERVAL };
        if has_responded || age >= interval {
            history.checked_at = Some(Instant::now());
            history.response_count = pool.scheduler.response_count();
            if !has_responded {
                tokio::spawn(Arc::clone(&pool).record_probe());
            }
        }
        history.consecutive_failures >= MAX_PROBE_FAILURES
    }
}

impl WorkerPool {
    /// Returns true if the server responds and has no schema of this name.
    pub async fn lacks_schema(&self, schema: &str) -> bool {
        let result = self.run(Instant::now() + PROBE_TIMEOUT, async |session| {
            session.query_typed_opt("select from pg_namespace where nspname = $1", &[(&schema, Type::TEXT)]).await
        });

        matches!(result.await, Ok(None))
    }

    /// Probes a primary now. A full server passes, because the pool's own connections may still work.
    pub async fn probe_primary(&self) -> bool {
        matches!(self.probe_new_connection().await, Ok(()) | Err(ConnectError::NoFreeConnection(_)))
    }

    /// Probes a primary periodically, and returns when a probe fails. Racing this against a statement
    /// distinguishes a broken link from a slow server.
    pub async fn wait_until_unreachable(&self) {
        loop {
            sleep(SLOW_STATEMENT_THRESHOLD).await;

            if !self.probe_primary().await {
                return;
            }
        }
    }

    /// Probes a standby now, and returns true if it would be usable as the primary.
    pub async fn probe_standby(&self) -> bool {
        matches!(self.probe_new_connection().await, Ok(()) | Err(ConnectError::Pooler(PoolerProblem::Standby)))
    }

    async fn probe_new_connection(&self) -> Result<(), ConnectError> {
        timeout(PROBE_TIMEOUT, self.manager().probe_primary())
            .await
            .unwrap_or(Err(ConnectError::Timeout(PROBE_TIMEOUT)))
    }

    async fn record_probe(self: Arc<Self>) {
        let is_reachable = self.probe_primary().await;

        let mut history = self.probe_history();
        history.consecutive_failures = if is_reachable { 0 } else { history.consecutive_failures.saturating_add(1) };
    }

    fn probe_history(&self) -> MutexGuard<'_, ProbeHistory> {
        self.probes.lock()
    }
}
