//! Holds one connection pool per worker, and replaces a pool when the worker's address or the
//! password changes.

use super::worker_pool::{PoolGauge, PoolSettings, WorkerPool};
use atoll_core::routing::WorkerRoute;
use atoll_proto::WorkerId;
use parking_lot::RwLock;
use secrecy::{ExposeSecret, SecretString};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::time::sleep;

const IDLE_EVICTION_INTERVAL: Duration = Duration::from_secs(30);

/// The connection pools of all workers.
#[derive(Debug)]
pub struct WorkerPools {
    settings: RwLock<PoolSettings>,
    pools: RwLock<HashMap<WorkerId, Arc<WorkerPool>>>,
    /// Set once a connection has succeeded with the current password. The pools cannot track this,
    /// because they may close all their connections. Each password gets a new flag, so that a probe
    /// that started with the old password cannot vouch for the new one.
    verified_flag: RwLock<Arc<AtomicBool>>,
}

impl WorkerPools {
    /// Creates an empty registry. Each pool is created on first use.
    pub fn new(settings: PoolSettings) -> Self {
        Self { settings: RwLock::new(settings), pools: RwLock::default(), verified_flag: RwLock::default() }
    }

    /// Returns true if connections to the workers are encrypted.
    pub fn uses_tls(&self) -> bool {
        let settings = self.settings.read();
        settings.tls.ssl_mode() != tokio_postgres::config::SslMode::Disable
    }

    /// Switches to a new password. Connections in use finish their work and are then closed.
    pub fn change_password(&self, password: SecretString) {
        let mut settings = self.settings.write();
        if settings.password.expose_secret() == password.expose_secret() {
            return;
        }

        settings.password = password;
        self.pools.write().clear();
        *self.verified_flag.write() = Arc::default();
    }

    /// Returns the flag that records a successful connection with the current password.
    pub(super) fn verified_flag(&self) -> Arc<AtomicBool> {
        self.verified_flag.read().clone()
    }

    /// Returns the worker's pool. The pool is recreated if the worker's address, CPU count or
    /// connection limit has changed.
    ///
    /// A long-running caller may pass a route from an older catalog version. It gets the current
    /// pool.
    pub fn pool(&self, route: &WorkerRoute) -> Arc<WorkerPool> {
        {
            let pools = self.pools.read();
            if let Some(pool) = pools.get(&route.worker).filter(|pool| pool.is_valid_for(route)) {
                return pool.clone();
            }
        }

        // Hold this lock while creating the pool, so that a concurrent password change is not
        // missed.
        let settings = self.settings.read();
        let mut pools = self.pools.write();
        // Another request may have created the pool in the meantime.
        if let Some(pool) = pools.get(&route.worker).filter(|pool| pool.is_valid_for(route)) {
            return pool.clone();
        }

        let pool = Arc::new(WorkerPool::new(route, &settings));
        let previous = pools.insert(route.worker, pool.clone());

        // The worker's address has changed, so stop waiting for the old server.
        if let Some(previous) = previous.filter(|previous| *previous.address() != route.postgres) {
            previous.superseded.notify_waiters();
        }
        pool
    }

    /// Drops the pools of the workers for which `keep` returns false. Connections in use are closed
    /// when they are returned.
    pub fn retain(&self, keep: impl Fn(WorkerId) -> bool) {
        let has_obsolete_pool = |pools: &HashMap<WorkerId, Arc<WorkerPool>>| pools.keys().any(|worker| !keep(*worker));
        if has_obsolete_pool(&self.pools.read()) {
            self.pools.write().retain(|worker, _| keep(*worker));
        }
    }

    /// Periodically closes surplus and old idle connections. Never returns.
    pub async fn run_idle_eviction(self: Arc<Self>) {
        loop {
            sleep(IDLE_EVICTION_INTERVAL).await;
            let pools: Vec<Arc<WorkerPool>> = self.pools.read().values().cloned().collect();
            pools.iter().for_each(|pool| pool.evict_idle());
        }
    }

    /// Interrupts the requests to a worker that has been replaced as primary. Running statements
    /// are abandoned and queued ones are not sent. Later requests are not affected.
    pub fn supersede(&self, worker: WorkerId) {
        if let Some(pool) = self.pools.read().get(&worker) {
            pool.superseded.notify_waiters();
        }
    }

    /// Returns true if any pool has queued requests, in which case background work should be
    /// skipped.
    pub fn has_waiters(&self) -> bool {
        self.any(|pool| pool.scheduler.has_waiters())
    }

    pub(crate) fn any(&self, predicate: impl Fn(&WorkerPool) -> bool) -> bool {
        self.pools.read().values().any(|pool| predicate(pool))
    }

    /// Returns true if at least one worker could run one more statement within `timeout`.
    pub fn has_capacity(&self, timeout: Duration) -> bool {
        let pools = self.pools.read();
        pools.is_empty() || pools.values().any(|pool| pool.scheduler.has_capacity_for_one(timeout))
    }

    /// Returns the connection counts of every pool, for metrics.
    pub fn gauges(&self) -> Vec<PoolGauge> {
        let pools = self.pools.read();
        pools.values().map(|pool| pool.gauge()).collect()
    }
}

#[cfg(test)]
#[path = "registry_tests.rs"]
pub(crate) mod tests;
