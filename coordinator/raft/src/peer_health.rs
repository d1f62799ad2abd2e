//! Health checks between coordinators. Each one probes all the others every second.
//!
//! The results decide readiness, gate promotions to voter, and show which
//! coordinators are partitioned from workers. One-off probes gate a coordinator's startup and
//! removal.

use super::comparison::SharedComparison;
use super::node::CatalogNode;
use atoll_common::http::client::{CallError, InternalClient};
use atoll_core::diagnostics::reachability::AgentReachability;
use atoll_core::diagnostics::readiness::{ImpairmentLevel, PeerLevels};
use atoll_core::recovery::CopyPositions;
use atoll_core::routing::RoutingTable;
use atoll_proto::internal::version::MemberVersion;
use atoll_proto::{CoordinatorId, WorkerId};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock, RwLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};

/// Internal endpoint that returns [`PeerHealth`] on `GET`.
pub const HEALTH_PATH: &str = "/internal/healthz";

/// The padding fills a jumbo frame. A link with a wrong MTU carries heartbeats, but no log entries.
static PROBE_PATH: LazyLock<String> = LazyLock::new(|| format!("{HEALTH_PATH}?padding={}", "x".repeat(9_000)));
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(900);
/// Delay before [`wait_for_any_peer`] retries a peer that did not respond.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A coordinator's response to a health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHealth {
    pub cluster_id: String,
    pub id: CoordinatorId,
    pub version: MemberVersion,
    /// The current Raft term.
    pub term: u64,
    /// On the leader, each coordinator's Raft match index, or 0 if it has none. Empty on any other
    /// node.
    pub matched: BTreeMap<CoordinatorId, u64>,
    /// The workers that this coordinator can and cannot reach. Filled in by the HTTP handler,
    /// because the Raft layer does not track it.
    pub reachability: AgentReachability,
    /// `None` if the coordinator should receive no requests at all. Filled in by the HTTP handler.
    pub impairment: Option<ImpairmentLevel>,
    /// Describes the impairments if they make the coordinator unready. Filled in by the HTTP handler.
    pub unready_reasons: Option<Vec<String>>,
    /// The primaries whose PostgreSQL this coordinator cannot use. Filled in by the HTTP handler.
    pub unusable_primaries: BTreeSet<WorkerId>,
    /// On the leader, the coordinator that should run the tasks that need direct links to the workers.
    /// `None` on any other node. Filled in by the HTTP handler.
    pub maintainer: Option<CoordinatorId>,
    /// True if the coordinator cannot flush its Raft log, so that its catalog no longer changes.
    pub disk_stalled: bool,
    /// The positions of the workers' catalog copies that this coordinator knows.
    #[serde(default)]
    pub copies: CopyPositions,
}

impl PeerHealth {
    /// Creates a response that contains only the coordinator's identity.
    pub(super) fn new(cluster_id: &str, id: CoordinatorId) -> Self {
        Self {
            cluster_id: cluster_id.to_owned(),
            id,
            version: MemberVersion::current(),
            term: 0,
            matched: BTreeMap::new(),
            reachability: AgentReachability::default(),
            impairment: None,
            unready_reasons: None,
            unusable_primaries: BTreeSet::new(),
            maintainer: None,
            disk_stalled: false,
            copies: CopyPositions::default(),
        }
    }
}

impl CatalogNode {
    /// Returns this coordinator's response to a health check.
    pub fn health(&self) -> PeerHealth {
        let metrics = self.metrics();

        let mut matched = BTreeMap::new();
        if let Some(replicated) = metrics.replication.filter(|_| self.is_leader()) {
            // A joining coordinator is in the catalog before it is a Raft member.
            for id in self.routing_table().catalog.coordinators.keys() {
                matched.insert(*id, 0);
            }
            for (id, last) in replicated {
                matched.insert(CoordinatorId(id), last.map_or(0, |last| last.index));
            }
        }

        PeerHealth {
            term: metrics.current_term,
            matched,
            disk_stalled: self.is_disk_stalled(),
            copies: self.comparison().snapshot().positions().clone(),
            ..PeerHealth::new(self.cluster_id(), self.id())
        }
    }

    fn is_disk_stalled(&self) -> bool {
        self.shared().flush_timer.elapsed() >= Duration::from_millis(self.timing().disk_stall_threshold_ms())
    }

    /// Returns the coordinators whose disks are stalled, which may include this one.
    pub fn stalled_coordinators(&self) -> Vec<CoordinatorId> {
        let peers = self.shared().peers.up.read().expect(UNPOISONED);
        let mut stalled: Vec<_> = peers.values().filter(|peer| peer.disk_stalled).map(|peer| peer.id).collect();
        if self.is_disk_stalled() {
            stalled.push(self.id());
        }
        stalled
    }

    /// Returns true if this coordinator's disk is stalled while a peer's works. The catalog may then
    /// change without this coordinator.
    pub fn is_stalled_behind_peers(&self) -> bool {
        self.is_disk_stalled()
            && self.shared().peers.up.read().expect(UNPOISONED).values().any(|peer| !peer.disk_stalled)
    }

    /// Returns the versions of this coordinator and of the peers that passed the latest health check.
    pub fn coordinator_versions(&self) -> BTreeMap<CoordinatorId, MemberVersion> {
        let peers = self.shared().peers.up.read().expect(UNPOISONED);
        let versions = peers.values().map(|peer| (peer.id, peer.version.clone()));
        versions.chain([(self.id(), MemberVersion::current())]).collect()
    }

    /// Summarizes the impairments of the peers that passed the latest health check.
    pub fn peer_levels(&self) -> PeerLevels {
        let coordinators = self.routing_table().catalog.coordinators.len();
        let peers = self.shared().peers.up.read().expect(UNPOISONED);

        PeerLevels {
            best: peers.values().filter_map(|peer| peer.impairment).min(),
            has_majority: 2 * (peers.len() + 1) > coordinators,
        }
    }

    /// Returns true if this coordinator was in contact with a majority and its leader a moment ago, and
    /// can store the leader's changes.
    pub fn is_in_quorum(&self) -> bool {
        if self.is_leader() {
            return self.is_confirmed_leader();
        }

        let leader = self.metrics().current_leader.map(CoordinatorId);
        let reaches_leader = leader.is_some_and(|leader| self.shared().peers.is_up(leader));
        reaches_leader && self.peer_levels().has_majority && self.has_caught_up() && !self.is_disk_stalled()
    }

    /// Returns each responding peer that has [`PeerHealth::unready_reasons`].
    pub fn impaired_peers(&self) -> Vec<(CoordinatorId, Vec<String>)> {
        let peers = self.shared().peers.up.read().expect(UNPOISONED);
        peers.values().filter_map(|peer| Some((peer.id, peer.unready_reasons.clone()?))).collect()
    }

    /// Returns the peer that has the level [`PeerLevels::best`]. The lowest ID breaks a tie.
    pub fn least_impaired_peer(&self) -> Option<CoordinatorId> {
        let peers = self.shared().peers.up.read().expect(UNPOISONED);
        let (_, id) = peers.values().filter_map(|peer| Some((peer.impairment?, peer.id))).min()?;

        Some(id)
    }

    /// Returns the leader's [`PeerHealth::maintainer`], if the leader is a peer that passed the latest
    /// health check.
    pub fn reported_maintainer(&self) -> Option<CoordinatorId> {
        let leader = CoordinatorId(self.metrics().current_leader?);
        self.shared().peers.up.read().expect(UNPOISONED).get(&leader)?.maintainer
    }

    /// Returns true unless all responding peers report that they cannot use a primary's PostgreSQL.
    pub fn may_any_peer_use(&self, primary: WorkerId) -> bool {
        self.shared()
            .peers
            .up
            .read()
            .expect(UNPOISONED)
            .values()
            .any(|peer| !peer.unusable_primaries.contains(&primary))
    }

    /// Returns the worker reachability reported by each peer that passed the latest health check.
    pub fn peer_reachability(&self) -> BTreeMap<CoordinatorId, AgentReachability> {
        let peers = self.shared().peers.up.read().expect(UNPOISONED);
        peers.values().map(|peer| (peer.id, peer.reachability.clone())).collect()
    }
}

/// Tracks the peers that passed the latest health check, and their responses.
#[derive(Debug, Clone, Default)]
pub(super) struct PeerMonitor {
    up: Arc<RwLock<BTreeMap<CoordinatorId, PeerHealth>>>,
}

const UNPOISONED: &str = "no code panics while holding this lock";

impl PeerMonitor {
    pub(super) fn is_up(&self, id: CoordinatorId) -> bool {
        self.up.read().expect(UNPOISONED).contains_key(&id)
    }

    /// Probes the peers until the task is cancelled.
    pub(super) async fn run(
        self,
        local: PeerHealth,
        client: InternalClient,
        routing: watch::Receiver<Arc<RoutingTable>>,
        comparison: SharedComparison,
    ) {
        let mut ticker = interval(PROBE_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticker.tick().await;

            let catalog = routing.borrow().catalog.clone();
            let peers = catalog.coordinators.iter().map(|(id, coordinator)| (*id, coordinator.internal.clone()));
            let responses = probe_peers(&client, &local, peers.collect()).await;
            for peer in &responses {
                comparison.merge(&catalog, &peer.copies);
            }

            let up = responses.into_iter().map(|peer| (peer.id, peer)).collect();
            *self.up.write().expect(UNPOISONED) = up;
        }
    }
}

/// Probes all `members` (ID and internal base URL) except `local`, once and concurrently. Returns
/// the responses that arrive in time and have the expected identity.
pub(super) async fn probe_peers(
    client: &InternalClient,
    local: &PeerHealth,
    members: Vec<(CoordinatorId, String)>,
) -> Vec<PeerHealth> {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let peers = members.into_iter().filter(|(id, _)| *id != local.id);
    let probes = peers.map(|(id, internal)| async move {
        let health: PeerHealth = client.get(&internal, &PROBE_PATH, deadline).await.ok()?;
        if health.id != id || health.cluster_id != local.cluster_id {
            client.forget_peer(&internal);
            return None;
        }
        Some(health)
    });

    join_all(probes).await.into_iter().flatten().collect()
}

/// Repeatedly probes all `members` (ID and internal base URL) except `own_id`. Returns the first
/// that responds, or `None` after `timeout`. A coordinator refuses to force a new cluster if a peer
/// responds.
///
/// An error response counts too: a restarting peer first refuses connections and then rejects
/// requests.
pub(super) async fn wait_for_any_peer(
    client: &InternalClient,
    own_id: CoordinatorId,
    members: Vec<(CoordinatorId, String)>,
    timeout: Duration,
) -> Option<CoordinatorId> {
    let deadline = Instant::now() + timeout;
    let peers = members.into_iter().filter(|(id, _)| *id != own_id);
    let probes = peers.map(|(id, internal)| async move {
        loop {
            match client.get::<PeerHealth>(&internal, HEALTH_PATH, deadline).await {
                Ok(_) | Err(CallError::Rejected { .. } | CallError::UnexpectedResponse { .. }) => return id,
                Err(CallError::Unreachable { .. } | CallError::ConnectionLost { .. } | CallError::Timeout { .. }) => {
                    sleep(PROBE_RETRY_DELAY).await;
                }
            }
        }
    });

    let mut pending: FuturesUnordered<_> = probes.collect();
    timeout_at(deadline, pending.next()).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_common::ClusterSecret;
    use atoll_proto::api::problem::{Problem, ProblemCode};
    use axum::Router;
    use axum::http::StatusCode;
    use tokio::net::TcpSocket;

    #[tokio::test]
    async fn restarting_peer_counts_as_present() {
        // Bind to reserve the port, but do not listen yet.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let restarting_url = format!("http://{}", socket.local_addr().unwrap());
        let closed_port = "http://127.0.0.1:1".to_owned();
        let [own_id, lost, restarting] = [1, 2, 3].map(CoordinatorId);
        let members = vec![(own_id, closed_port.clone()), (lost, closed_port), (restarting, restarting_url)];
        let client = InternalClient::new(&ClusterSecret::new("test secret"), None);
        assert_eq!(wait_for_any_peer(&client, own_id, members.clone(), Duration::from_millis(100)).await, None);

        let problem = serde_json::to_string(&Problem::new(ProblemCode::NoLeader, "starting")).unwrap();
        let starting = Router::new().fallback(move || async move { (StatusCode::SERVICE_UNAVAILABLE, problem) });
        tokio::spawn(async move {
            sleep(PROBE_RETRY_DELAY / 2).await;
            axum::serve(socket.listen(8).unwrap(), starting).await.unwrap();
        });
        assert_eq!(wait_for_any_peer(&client, own_id, members, Duration::from_secs(20)).await, Some(restarting));
    }
}
