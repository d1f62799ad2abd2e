//! The leader task that sends the desired state to agents and marks collections as converged.
//!
//! The desired state lists the shards and collections that should exist on a group's servers. A
//! collection has converged once every group that hosts it has applied its last change.

use super::plan::{ReconcilePlan, plan_reconciliation};
use crate::agents::{AgentClient, AgentStatusCache};
use atoll_common::http::client::CallError;
use atoll_common::{FailureStreak, log_failure};
use atoll_core::catalog::{Catalog, CatalogCommand, CommandOutcome, Group, Placement, RECOVERY_VERSION_GAP};
use atoll_core::routing::RoutingTable;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::internal::agent::{DesiredState, DesiredStateAck};
use atoll_proto::{CatalogVersion, GroupId, ShardId, WorkerId, error_chain};
use atoll_raft::CatalogNode;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// Polling interval while work is pending. Polling is needed because an agent can recover without a
/// catalog update.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Polling interval while everything has converged, to detect agents whose applied version has
/// regressed.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for an agent to apply the desired state, which may create tables in all its shards.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for committing a command to the catalog.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Handle of the task. Dropping it aborts the task, which is safe at any point: the next leader
/// resumes from the catalog and sends the desired state again.
pub struct CollectionReconciler {
    _task: AbortOnDropHandle<()>,
}

impl CollectionReconciler {
    /// Spawns the task, which is idle unless this coordinator is the leader.
    pub fn start(node: CatalogNode, status_cache: AgentStatusCache) -> Self {
        let task = tokio::spawn(async move { node.while_leading(|| reconcile(&node, &status_cache)).await });
        Self { _task: AbortOnDropHandle::new(task) }
    }
}

/// An agent's response to a desired state, with its group and worker.
type UpdateOutcome = (GroupId, WorkerId, Result<DesiredStateAck, CallError>);

/// The reconciler's in-memory state for one leadership term.
struct ReconcilerState {
    status_cache: AgentStatusCache,
    agents: AgentClient,
    /// Each agent's last acknowledgment to this leader, and its time.
    acks: BTreeMap<WorkerId, (DesiredStateAck, Instant)>,
    /// The worker of each call in flight. The limit is one call per worker rather than per group,
    /// so that a new primary does not wait for a call to its predecessor.
    in_flight: HashMap<task::Id, WorkerId>,
    calls: JoinSet<UpdateOutcome>,
    placements: BTreeMap<ShardId, Placement>,
    /// The version at which this leader first observed `placements`. For a new leader this can be
    /// later than the actual change, which only delays convergence.
    placed_at: CatalogVersion,
    /// Workers whose last update failed.
    failing: BTreeMap<WorkerId, FailureStreak>,
}

/// Runs until it is cancelled or the catalog node shuts down.
async fn reconcile(node: &CatalogNode, status_cache: &AgentStatusCache) {
    let mut routing_watch = node.watch_routing();
    let mut state = ReconcilerState {
        status_cache: status_cache.clone(),
        agents: AgentClient::with_relays(node),
        acks: BTreeMap::new(),
        in_flight: HashMap::new(),
        calls: JoinSet::new(),
        placements: BTreeMap::new(),
        placed_at: CatalogVersion(0),
        failing: BTreeMap::new(),
    };
    let mut commit_failures = FailureStreak::default();

    loop {
        let routing = routing_watch.borrow_and_update().clone();
        let catalog = routing.catalog.clone();
        state.observe_placements(&catalog);

        let plan = plan_reconciliation(&catalog, state.placed_at, &state.applied_versions(&catalog));
        if let Some(applied) = plan.newer_version {
            skip_lost_versions(node, applied).await;
            // Treat this like a placement change, so that earlier applied versions do not count.
            state.placements.clear();
        }

        mark_converged(node, &plan, &mut commit_failures).await;
        state.send_updates(&routing, &plan);

        let delay = if plan == ReconcilePlan::default() { IDLE_INTERVAL } else { RETRY_INTERVAL };
        tokio::select! {
            changed = routing_watch.changed() => if changed.is_err() { return },
            Some(joined) = state.calls.join_next_with_id() => state.handle_finished_call(joined),
            () = sleep(delay) => {}
        }
    }
}

/// Advances a restored catalog past the versions of lost changes that concerned only coordinators.
/// Agents reject versions older than the one they have applied, and IDs must not be reused. The loss
/// of any other change makes the catalog outdated, which stops this task.
async fn skip_lost_versions(node: &CatalogNode, applied: CatalogVersion) {
    let deadline = Instant::now() + PROPOSE_TIMEOUT;
    // A new leader's routing table may merely lag behind what its predecessor sent to the agents.
    if node.catch_up(deadline).await.is_err() || node.routing_table().version >= applied {
        return;
    }

    let version = node.routing_table().version;
    tracing::info!(%version, %applied, "skipping catalog versions that the workers have already applied");

    let past = CatalogVersion(applied.0 + RECOVERY_VERSION_GAP);
    if let Err(error) = node.propose_as_leader(CatalogCommand::SkipVersions { past }, deadline).await {
        tracing::warn!(%error, "failed to skip the lost catalog versions; will retry");
    }
}

async fn mark_converged(node: &CatalogNode, plan: &ReconcilePlan, failures: &mut FailureStreak) {
    if plan.converged.is_empty() {
        failures.reset();
    }

    for (id, changed_at) in &plan.converged {
        let command = CatalogCommand::MarkCollectionConverged { id: *id, changed_at: *changed_at };
        match node.propose_as_leader(command, Instant::now() + PROPOSE_TIMEOUT).await {
            Ok(committed) if committed.outcome == CommandOutcome::Done => {
                tracing::info!(collection = %id, %changed_at, "collection converged");
            }
            // The collection changed again concurrently.
            Ok(_) => {
                tracing::debug!(collection = %id, %changed_at, "collection changed before it was marked as converged")
            }
            Err(error) => {
                log_failure!(
                    failures,
                    error.to_string(),
                    collection = %id,
                    "failed to mark a collection as converged; will retry"
                )
            }
        }
    }
}

impl ReconcilerState {
    fn observe_placements(&mut self, catalog: &Catalog) {
        if self.placements != catalog.placements {
            self.placements = catalog.placements.clone();
            self.placed_at = catalog.version;
        }
    }

    /// Returns the state that each group's primary has applied, according to its acknowledgment
    /// or its cached status, whichever is more recent.
    fn applied_versions(&self, catalog: &Catalog) -> BTreeMap<GroupId, DesiredStateAck> {
        let worker_version = |worker: WorkerId| {
            let ack = self.acks.get(&worker);
            let entry = self.status_cache.entry(worker);
            let seen_at = entry.as_ref().and_then(|entry| entry.last_seen_at);

            match ack {
                Some((ack, acked_at)) if seen_at.is_none_or(|seen_at| *acked_at >= seen_at) => Some(ack.clone()),
                Some(_) | None => entry?.status?.latest_ack(),
            }
        };

        let group_version = |(id, group): (&GroupId, &Group)| Some((*id, worker_version(group.primary)?));
        catalog.groups.iter().filter_map(group_version).collect()
    }

    fn send_updates(&mut self, routing: &RoutingTable, plan: &ReconcilePlan) {
        let catalog = &routing.catalog;
        for id in &plan.to_update {
            let Some(group) = catalog.groups.get(id) else { continue };
            if self.in_flight.values().any(|worker| *worker == group.primary) {
                continue;
            }
            let Some(desired) = routing.desired_state(group.primary) else { continue };

            let agent_url = catalog.primary(group).agent_url.clone();
            let call = self.calls.spawn(send_update(self.agents.clone(), *id, group.primary, agent_url, desired));
            self.in_flight.insert(call.id(), group.primary);
        }
    }

    fn handle_finished_call(&mut self, joined: Result<(task::Id, UpdateOutcome), JoinError>) {
        match joined {
            Ok((call, outcome)) => {
                self.in_flight.remove(&call);
                self.record_outcome(outcome);
            }
            Err(error) => {
                let worker = self.in_flight.remove(&error.id());
                tracing::error!(?worker, error = error_chain(&error), "a desired state update panicked; will retry");
            }
        }
    }

    fn record_outcome(&mut self, (group, worker, response): UpdateOutcome) {
        match response {
            Ok(ack) => {
                self.failing.remove(&worker);
                self.acks.insert(worker, (ack, Instant::now()));
            }
            Err(error) if is_expected_rejection(&error) => {
                tracing::debug!(
                    %group, error = error_chain(&error), "the agent is not ready for the desired state; will retry"
                );
            }
            Err(error) => {
                let failures = self.failing.entry(worker).or_default();
                let error = error_chain(&error);
                log_failure!(failures, error, %group, "the agent could not apply the desired state; will retry");
            }
        }
    }
}

async fn send_update(
    agents: AgentClient,
    group: GroupId,
    worker: WorkerId,
    agent_url: String,
    desired: DesiredState,
) -> UpdateOutcome {
    let response = agents.put_desired_state(&agent_url, &desired, Instant::now() + APPLY_TIMEOUT).await;
    if response.is_err() {
        // Back off here, so that an agent that fails immediately is not retried in a tight loop.
        sleep(RETRY_INTERVAL).await;
    }

    (group, worker, response)
}

/// Returns true for rejections that need no warning: the server is still starting, or the agent
/// already has a newer state from another leader or request.
fn is_expected_rejection(error: &CallError) -> bool {
    match error {
        CallError::Rejected { problem, .. } => {
            matches!(problem.code, ProblemCode::ShardUnavailable | ProblemCode::StalePlan)
        }
        CallError::Unreachable { .. }
        | CallError::ConnectionLost { .. }
        | CallError::Timeout { .. }
        | CallError::UnexpectedResponse { .. } => false,
    }
}
