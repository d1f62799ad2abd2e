//! Chooses the replica for each read of a request, according to its consistency level.
//!
//! - `primary` reads the primary.
//! - `session` reads a standby that has replayed the session's position, or else the primary.
//! - `eventual` reads the replica with the lowest estimated latency, and hedges to the others.
//!
//! A session's position in a group is the LSN that the client has written or read up to, with the
//! group's generation, which increases when the primary changes. The session token carries it.

mod hedge;
mod reader;

pub(crate) use reader::{ReplicaPreference, ReplicaReader};

use crate::agents::AgentStatusCache;
use crate::routing::failover_retry::FailoverWaiter;
use crate::routing::scope::{CollectionScope, RoutingWatch};
use atoll_core::routing::replicas::HedgeBudget;
use atoll_postgres::pool::WorkerPools;
use atoll_proto::Durability;
use atoll_proto::api::problem::FieldError;
use atoll_proto::api::search::Consistency;
use atoll_proto::types::limits;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The state that all requests' replica readers share. Clones share it too.
#[derive(Clone)]
pub struct ReplicaRouter {
    routing_watch: RoutingWatch,
    workers: Arc<WorkerPools>,
    status_cache: AgentStatusCache,
    failover: FailoverWaiter,
    /// Limits the rate of hedged reads across all requests.
    hedge_budget: Arc<Mutex<HedgeBudget>>,
}

/// The replicas that may serve a request. The default is the primary.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReadPolicy {
    /// The effective level: `Primary` if no standby can serve the collection.
    pub(crate) consistency: Consistency,
    /// Maximum staleness of the results. `None` unless `eventual` consistency was requested.
    pub(crate) max_staleness: Option<Duration>,
    /// True if the client accepts a result without some shards, and so waits for no failover.
    pub(crate) allows_partial: bool,
}

impl ReplicaRouter {
    pub fn new(
        routing_watch: RoutingWatch,
        workers: Arc<WorkerPools>,
        status_cache: AgentStatusCache,
        failover: FailoverWaiter,
    ) -> Self {
        Self { routing_watch, workers, status_cache, failover, hedge_budget: Arc::default() }
    }
}

impl ReadPolicy {
    /// Returns the policy for a request's fields `consistency` and `max_staleness_ms`.
    ///
    /// # Errors
    /// Fails if the request bounds the staleness of a level that has none.
    pub(crate) fn new(
        scope: &CollectionScope,
        requested: Consistency,
        max_staleness_ms: Option<u32>,
    ) -> Result<Self, FieldError> {
        let is_eventual = requested == Consistency::Eventual;
        if max_staleness_ms.is_some() && !is_eventual {
            let detail = "max_staleness_ms requires eventual consistency".to_owned();
            return Err(FieldError { pointer: "/max_staleness_ms".to_owned(), detail });
        }

        // Groups of one worker have no standby, and ephemeral (unlogged) tables are not replicated.
        let is_replicated = scope.collection.settings.durability != Durability::Ephemeral;
        let has_standbys = scope.routing.catalog.groups.values().any(|group| group.members.len() > 1);
        let consistency = if is_replicated && has_standbys { requested } else { Consistency::Primary };

        let max_staleness_ms = max_staleness_ms.unwrap_or(limits::DEFAULT_MAX_STALENESS_MS);
        let max_staleness = is_eventual.then(|| Duration::from_millis(max_staleness_ms.into()));

        Ok(Self { consistency, max_staleness, allows_partial: false })
    }
}
