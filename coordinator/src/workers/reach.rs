//! Whether this coordinator gets at a worker's server. Its agent can't tell: that has another role, password and way there.

use super::{ShardError, Workers};
use atoll_core::routing::WorkerRoute;
use atoll_trust::explained;
use std::time::Duration;
use tokio::time::Instant;

/// For a connection to be there.
const WITHIN: Duration = Duration::from_secs(2);

impl Workers {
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
