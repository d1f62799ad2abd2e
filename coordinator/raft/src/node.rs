//! [`CatalogNode`], the handle through which the rest of the coordinator reads the routing table,
//! proposes changes and checks leadership.

use super::comparison::SharedComparison;
use super::peer_health::PeerMonitor;
use super::storage::log_writer::FlushTimer;
use super::storage::state_machine::{AppliedWatch, CatalogStateMachine};
use super::types::{LogId, RaftMember, RaftMetrics, TypeConfig};
use atoll_common::http::client::InternalClient;
use atoll_core::recovery::CatalogStatus;
use atoll_core::routing::RoutingTable;
use atoll_proto::CoordinatorId;
use atoll_proto::api::admin::{ClusterInfo, CoordinatorInfo};
use atoll_proto::internal::catalog_history::TimelineId;
use atoll_proto::internal::replication::FailoverTiming;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ServerState};
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// This coordinator's node in the Raft group that replicates the catalog. Clones share the node.
/// Raft stops on [`CatalogNode::shutdown`] or when the last clone is dropped.
#[derive(Clone)]
pub struct CatalogNode {
    shared: Arc<NodeState>,
}

pub(super) struct NodeState {
    pub(super) id: CoordinatorId,
    pub(super) cluster_id: Arc<str>,
    /// Marks the catalog changes that this process commits as the leader.
    pub(super) timeline: TimelineId,
    pub(super) comparison: SharedComparison,
    pub(super) raft: Raft,
    pub(super) applied: AppliedWatch,
    pub(super) client: InternalClient,
    /// True while this node is the leader and a quorum has acknowledged that at least once.
    pub(super) leadership: watch::Receiver<bool>,
    pub(super) timing: FailoverTiming,
    pub(super) flush_timer: FlushTimer,
    pub(super) peers: PeerMonitor,
    /// Set whenever an `AppendEntries` request arrives from a leader.
    pub(super) leader_contact: Arc<AtomicBool>,
    /// Cancelled once this coordinator's removal from the cluster is confirmed.
    pub(super) removed: CancellationToken,
    /// Whether [`CatalogNode::catch_up`] has succeeded since startup.
    pub(super) caught_up: AtomicBool,
    /// Receives the commit latencies. Empty until [`CatalogNode::observe_commits`] is called.
    pub(super) commit_observer: OnceLock<CommitObserver>,
    /// Serializes membership changes on the leader. Two concurrent changes can both report success
    /// and still leave the membership partly changed.
    pub(super) membership_change: tokio::sync::Mutex<()>,
    /// Background tasks. None of them holds a [`CatalogNode`], so dropping the last handle aborts
    /// them all.
    pub(super) tasks: Mutex<JoinSet<()>>,
    pub(super) log_writer: Mutex<Option<std::thread::JoinHandle<()>>>,
}

pub(super) type Raft = openraft::Raft<TypeConfig, CatalogStateMachine>;
type CommitObserver = Box<dyn Fn(&str, Duration) + Send + Sync>;

/// The reason why the coordinator must shut down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeStopReason {
    /// Raft stopped with this error message.
    Raft(String),
    /// The coordinator was removed from the cluster.
    Removed,
}

/// The location of the Raft leader, relative to this coordinator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LeaderLocation {
    Local,
    Remote(RaftMember),
}

/// A leader without a quorum acknowledgement for this long has lost its quorum, and is not merely
/// under load. [`FailoverTiming`] scales it.
const QUORUM_LOSS_THRESHOLD: Duration = Duration::from_secs(5);

const UNPOISONED: &str = "no code panics while holding this lock";

impl CatalogNode {
    pub(super) fn new(shared: NodeState) -> Self {
        Self { shared: Arc::new(shared) }
    }

    /// Calls `observer` after each later commit of this node's proposals, with the node's role
    /// (`leader` or `follower`) and the latency. Only the first observer is kept.
    pub fn observe_commits(&self, observer: impl Fn(&str, Duration) + Send + Sync + 'static) {
        self.shared.commit_observer.get_or_init(|| Box::new(observer));
    }

    pub fn id(&self) -> CoordinatorId {
        self.shared.id
    }

    /// Returns the ID that the coordinators share. It differs from the catalog's, which the workers
    /// know, once new coordinators have recovered an older cluster.
    pub fn cluster_id(&self) -> &str {
        &self.shared.cluster_id
    }

    /// Returns this coordinator's `failover.timeout_ms`, and the timeouts that follow from it.
    pub fn timing(&self) -> FailoverTiming {
        self.shared.timing
    }

    /// Returns the HTTP client for calls to other coordinators and to agents.
    pub fn client(&self) -> &InternalClient {
        &self.shared.client
    }

    /// Returns the current routing table, an immutable snapshot that includes the catalog. Two
    /// calls may return different snapshots.
    pub fn routing_table(&self) -> Arc<RoutingTable> {
        self.shared.applied.routing.borrow().clone()
    }

    /// Subscribes to changes of the routing table.
    pub fn watch_routing(&self) -> watch::Receiver<Arc<RoutingTable>> {
        self.shared.applied.routing.clone()
    }

    /// Returns true if this coordinator is the leader according to its local state, which is stale
    /// during a partition.
    pub fn is_leader(&self) -> bool {
        *self.shared.leadership.borrow()
    }

    /// Returns true if this coordinator is the leader, and is the only voter or was acknowledged by
    /// a quorum a moment ago. A partitioned leader may already have been replaced.
    pub fn is_confirmed_leader(&self) -> bool {
        self.is_leader_with_quorum(Duration::from_millis(self.timing().leader_confirmation_ms()))
    }

    /// Returns true if this coordinator should be reported to users as the leader. A leader that
    /// has lost its quorum does not step down, although it cannot commit anything.
    pub fn is_effective_leader(&self) -> bool {
        self.is_leader_with_quorum(self.timing().scale(QUORUM_LOSS_THRESHOLD))
    }

    fn is_leader_with_quorum(&self, max_ack_age: Duration) -> bool {
        let metrics = self.metrics();
        let has_recent_ack = metrics.last_quorum_acked.is_some_and(|at| at.elapsed() < max_ack_age);
        metrics.state == ServerState::Leader && (is_only_voter(&metrics) || has_recent_ack)
    }

    /// Runs `work` while this coordinator is the leader and may act on its catalog. The future is
    /// cancelled when either ends, and a new one is started when both hold again. Returns when the work
    /// completes or the node stops.
    pub async fn while_leading<F: Future<Output = ()>>(&self, work: impl Fn() -> F) {
        self.while_in_role(self.shared.leadership.clone(), work).await;
    }

    /// Like [`Self::while_leading`], for any role. `role` is true while this coordinator has it.
    pub async fn while_in_role<F: Future<Output = ()>>(&self, mut role: watch::Receiver<bool>, work: impl Fn() -> F) {
        let mut status = self.comparison().watch_status();

        while role.wait_for(|has_role| *has_role).await.is_ok() {
            let work_if_current = async {
                loop {
                    // The waits cannot fail, because this node holds the sender.
                    let _ = status.wait_for(|status| *status == CatalogStatus::Current).await;
                    let outdated = async { status.wait_for(|status| *status != CatalogStatus::Current).await.is_ok() };
                    tokio::select! {
                        () = work() => return,
                        _ = outdated => {}
                    }
                }
            };

            tokio::select! {
                () = work_if_current => return,
                lost = role.wait_for(|has_role| !*has_role) => if lost.is_err() { return },
            }
        }
    }

    /// Returns the coordinators, the leader and the versions, according to this node's local state.
    pub fn cluster_info(&self) -> ClusterInfo {
        let metrics = self.metrics();
        let routing = self.routing_table();
        let cluster = routing.catalog.cluster.as_ref();

        // Report only committed voters. An operator who already counted a new voter might stop one
        // coordinator too many.
        let voters: BTreeSet<u64> = metrics.committed_membership_config.voter_ids().collect();
        let versions = self.coordinator_versions();
        let coordinators = routing.catalog.coordinators.iter().map(|(id, coordinator)| {
            let is_voter = voters.contains(&id.0);
            let role = if is_voter { "voter" } else { "learner" };
            CoordinatorInfo {
                id: *id,
                http: coordinator.http.clone(),
                internal: coordinator.internal.clone(),
                role: role.to_owned(),
                up: *id == self.id() || self.shared.peers.is_up(*id),
                version: versions.get(id).map(|version| version.release.clone()),
            }
        });

        let known_leader = metrics.current_leader.map(CoordinatorId);
        let leader = known_leader.filter(|id| *id != self.id() || self.is_effective_leader());
        let configured_shard_count = cluster.map_or(0, |cluster| cluster.shard_count);

        ClusterInfo {
            cluster_id: cluster.map(|cluster| cluster.id.clone()),
            leader,
            term: metrics.current_term,
            applied_index: *self.shared.applied.index.borrow(),
            catalog_version: routing.version,
            shard_count: configured_shard_count.max(routing.catalog.placements.len() as u32),
            initial_groups: cluster.map_or(0, |cluster| cluster.initial_groups),
            served_by: self.id(),
            build: env!("CARGO_PKG_VERSION").to_owned(),
            coordinators: coordinators.collect(),
        }
    }

    /// Waits until Raft stops or this coordinator is removed from the cluster.
    pub async fn wait_until_stopped(&self) -> NodeStopReason {
        let mut metrics = self.shared.raft.metrics();
        loop {
            let state = metrics.borrow_and_update().running_state.clone();
            if let Err(reason) = state {
                return NodeStopReason::Raft(reason.to_string());
            }

            tokio::select! {
                changed = metrics.changed() => if changed.is_err() {
                    return NodeStopReason::Raft("Raft stopped".to_owned())
                },
                () = self.shared.removed.cancelled() => return NodeStopReason::Removed,
            }
        }
    }

    /// Stops Raft and releases the lock on the data directory.
    pub async fn shutdown(&self) {
        if let Err(error) = self.shared.raft.shutdown().await {
            tracing::error!(%error, "Raft did not shut down cleanly");
        }
        self.shared.tasks.lock().expect(UNPOISONED).abort_all();

        let writer = self.shared.log_writer.lock().expect(UNPOISONED).take();
        let Some(writer) = writer else { return };
        if let Ok(Err(_)) = tokio::task::spawn_blocking(move || writer.join()).await {
            tracing::error!("the Raft log writer panicked");
        }
    }

    /// Writes a snapshot now and purges the log entries that it covers. Returns true if that
    /// completed by the deadline. Raft also takes a snapshot automatically every 1,000 entries.
    pub async fn compact(&self, deadline: Instant) -> bool {
        let Some(applied) = self.metrics().last_applied else { return true };
        let mut metrics = self.shared.raft.metrics();

        let until = |reached: fn(&RaftMetrics) -> Option<LogId>| {
            move |metrics: &RaftMetrics| reached(metrics).is_some_and(|reached| reached >= applied)
        };

        let compaction = async {
            self.shared.raft.trigger().snapshot().await.ok()?;
            metrics.wait_until(until(|metrics| metrics.snapshot)).await.ok()?;
            self.shared.raft.trigger().purge_log(applied.index).await.ok()?;
            metrics.wait_until(until(|metrics| metrics.purged)).await.ok().map(drop)
        };
        matches!(tokio::time::timeout_at(deadline, compaction).await, Ok(Some(())))
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.shared.raft
    }

    pub(super) fn shared(&self) -> &NodeState {
        &self.shared
    }

    /// Returns a copy of the metrics. Holding a borrow of the watch channel across a wait would
    /// block Raft.
    pub(super) fn metrics(&self) -> RaftMetrics {
        self.shared.raft.metrics().borrow_watched().clone()
    }

    /// Returns the current leader, if any.
    pub(super) fn leader(&self) -> Option<LeaderLocation> {
        leader_from_metrics(&self.shared.raft.metrics().borrow_watched(), self.id())
    }

    /// Waits for a leader that satisfies `predicate`. Returns `None` at the deadline or if Raft
    /// stops.
    pub(super) async fn wait_for_leader(
        &self,
        deadline: Instant,
        predicate: impl Fn(&LeaderLocation) -> bool,
    ) -> Option<LeaderLocation> {
        let mut metrics = self.shared.raft.metrics();
        loop {
            let leader = leader_from_metrics(&metrics.borrow_and_update(), self.id());
            if let Some(leader) = leader.filter(&predicate) {
                return Some(leader);
            }

            match tokio::time::timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return None,
            }
        }
    }
}

/// Returns true if this node is the leader, and a quorum has acknowledged that at least once. Until
/// then, the local catalog may be stale and the peers may have a different leader.
pub(super) fn is_acknowledged_leader(metrics: &RaftMetrics) -> bool {
    metrics.state == ServerState::Leader && (is_only_voter(metrics) || metrics.last_quorum_acked.is_some())
}

fn is_only_voter(metrics: &RaftMetrics) -> bool {
    metrics.membership_config.voter_ids().all(|voter| voter == metrics.id)
}

fn leader_from_metrics(metrics: &RaftMetrics, own_id: CoordinatorId) -> Option<LeaderLocation> {
    let leader = metrics.current_leader?;
    if leader == own_id.0 {
        return is_acknowledged_leader(metrics).then_some(LeaderLocation::Local);
    }

    metrics.membership_config.membership().get_node(&leader).cloned().map(LeaderLocation::Remote)
}
