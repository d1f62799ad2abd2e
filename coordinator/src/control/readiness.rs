//! Collects the faults that decide `/readyz`, and reports them to the other coordinators.
//!
//! A *blocker* makes a coordinator unready in any case. An [`Impairment`] does so only if another
//! coordinator would serve better.

use crate::agents::AgentStatusCache;
use atoll_core::catalog::Group;
use atoll_core::diagnostics::readiness::{Impairment, ImpairmentTracker};
use atoll_core::routing::RoutingTable;
use atoll_postgres::pool::WorkerPools;
use atoll_proto::CoordinatorId;
use atoll_proto::api::admin::ReadinessResponse;
use atoll_raft::{CatalogNode, PeerHealth};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// Responds to the health checks of load balancers and other coordinators.
pub struct Readiness {
    node: CatalogNode,
    status_cache: AgentStatusCache,
    pools: Arc<WorkerPools>,
    shutting_down: AtomicBool,
    tracker: Mutex<ImpairmentTracker>,
    /// The origin of the tracker's clock.
    started_at: Instant,
}

impl Readiness {
    pub(crate) fn new(node: CatalogNode, status_cache: AgentStatusCache, pools: Arc<WorkerPools>) -> Self {
        Self {
            node,
            status_cache,
            pools,
            shutting_down: AtomicBool::new(false),
            tracker: Mutex::default(),
            started_at: Instant::now(),
        }
    }

    /// Returns the response to `/readyz`.
    pub(crate) async fn check(&self) -> ReadinessResponse {
        let routing = self.node.routing_table();

        let mut reasons = self.blockers(&routing);
        if reasons.is_empty() && self.has_wrong_credentials(&routing).await {
            reasons.push("cannot connect to a worker's PostgreSQL: run `atoll doctor` for details".to_owned());
        }
        let is_blocked = !reasons.is_empty();

        reasons.extend(self.observe_impairments(&routing));
        ReadinessResponse { ready: !is_blocked && !self.prefers_peer(), reasons }
    }

    /// Returns the response to another coordinator's health check.
    pub(crate) fn peer_health(&self) -> PeerHealth {
        let routing = self.node.routing_table();
        let reasons = self.observe_impairments(&routing);

        let impairment = self.blockers(&routing).is_empty().then(|| self.tracker.lock().level());
        let unusable = routing.primaries().into_iter().filter(|primary| self.pools.is_unusable(primary));

        PeerHealth {
            impairment,
            unready_reasons: (impairment.is_some() && self.prefers_peer()).then_some(reasons),
            maintainer: self.choose_maintainer(),
            unusable_primaries: unusable.map(|primary| primary.worker).collect(),
            reachability: self.status_cache.reachability(),
            ..self.node.health()
        }
    }

    /// On the leader, returns the coordinator that should be the [maintainer](super::maintainer).
    pub(super) fn choose_maintainer(&self) -> Option<CoordinatorId> {
        if !self.node.is_leader() {
            return None;
        }

        // The peers' health checks keep the tracker current.
        let better_peer = self.node.least_impaired_peer().filter(|_| self.prefers_peer());
        Some(better_peer.unwrap_or(self.node.id()))
    }

    /// Makes the coordinator permanently unready.
    pub(crate) fn begin_shutdown(&self) {
        self.shutting_down.store(true, Ordering::Relaxed);
    }

    fn prefers_peer(&self) -> bool {
        let peers = self.node.peer_levels();
        self.tracker.lock().prefers_peer(peers, self.now_ms())
    }

    fn blockers(&self, routing: &RoutingTable) -> Vec<String> {
        if self.shutting_down.load(Ordering::Relaxed) {
            return vec!["the coordinator is shutting down".to_owned()];
        }
        let Some(cluster) = &routing.catalog.cluster else {
            return vec!["the catalog is not loaded yet".to_owned()];
        };

        let mut reasons = Vec::new();
        if routing.catalog.is_restoring() {
            reasons.push(format!("the restore waits for {}", routing.catalog.restore_waits_for().join(", ")));
        } else if !routing.is_placed() {
            let registered = routing.catalog.full_groups().count();
            reasons.push(format!("{registered} of {} groups have registered", cluster.initial_groups));
        }

        if !self.node.has_caught_up() {
            reasons.push("the catalog has not caught up with the leader yet".to_owned());
        }
        if self.node.is_stalled_behind_peers() {
            reasons.push("the disk is stalled, so the catalog may be outdated".to_owned());
        }

        let status = self.node.comparison().status();
        if let Some(problem) = status.problem() {
            reasons.push(format!("{problem}; {}", status.remedy()));
        }

        reasons
    }

    /// Returns true if a primary is up, and the current password and CA have never produced a connection.
    async fn has_wrong_credentials(&self, routing: &RoutingTable) -> bool {
        let is_any_up = routing.catalog.groups.values().any(|group| self.status_cache.is_up(group.primary));
        is_any_up && !self.pools.verify_credentials(routing).await
    }

    /// Updates the tracker, and returns a description of each impairment.
    fn observe_impairments(&self, routing: &RoutingTable) -> Vec<String> {
        let has_leader = self.node.cluster_info().leader.is_some();
        let mut impairments = BTreeMap::new();

        if !has_leader {
            impairments.insert(Impairment::NoLeader, "this coordinator has no leader".to_owned());
        }
        if self.status_cache.is_ahead_of(routing) {
            let reason = "this coordinator has missed catalog changes".to_owned();
            impairments.insert(Impairment::MissedCatalogChanges, reason);
        }

        for ((id, group), primary) in routing.catalog.groups.iter().zip(routing.primaries()) {
            debug_assert_eq!(group.primary, primary.worker, "the primaries are in the order of the groups");

            if self.pools.is_unusable(&primary) {
                let reason =
                    format!("cannot use the PostgreSQL of worker {}: run `atoll doctor` for details", primary.name);
                impairments.insert(Impairment::UnusablePrimary(*id), reason);
            }
            if !self.status_cache.is_up(group.primary) {
                let reason = self.describe_unconfirmed_primary(group, has_leader);
                impairments.insert(Impairment::UnconfirmedPrimary(*id), reason);
            }
        }

        self.tracker.lock().observe(&impairments.keys().copied().collect(), self.now_ms());
        impairments.into_values().collect()
    }

    /// Describes a primary that is not up according to this coordinator's polls.
    fn describe_unconfirmed_primary(&self, group: &Group, has_leader: bool) -> String {
        let name = &group.name;
        let peers_reach_it = self.node.peer_reachability().values().any(|peer| peer.reachable.contains(&group.primary));

        if peers_reach_it && !self.status_cache.is_responsive(group.primary) {
            format!("other coordinators can reach the primary of group {name}, but this one cannot")
        } else if !group.members.iter().any(|member| self.status_cache.is_up(*member)) {
            format!("no worker of group {name} is responding")
        } else if has_leader {
            format!("the primary of group {name} is not responding")
        } else {
            format!("this coordinator reaches neither a leader nor the primary of group {name}")
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}
