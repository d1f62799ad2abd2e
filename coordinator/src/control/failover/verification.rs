//! Keeps a new leader from acting on a replication state that may have forgotten a failover. See
//! `docs/explanation/catalog-recovery.md`.

use crate::agents::AgentClient;
use atoll_core::catalog::{Catalog, CatalogCommand};
use atoll_core::failover::{GroupObservations, ReceivedReport, ReplicationChange, plan_fence_all};
use atoll_core::recovery::has_compared_quorum;
use atoll_proto::internal::replication::{PostgresState, ReplicationState};
use atoll_proto::{GroupId, WorkerId};
use atoll_raft::CatalogNode;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time that the in-sync replicas get to confirm the catalog, before each attempt to fail over without
/// them. The failover timing scales it.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reading a member's status, and for committing the fence.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits until enough members have confirmed the catalog, or an operator has accepted it. Until then,
/// the primary gets no lease, because it may have been replaced.
pub(super) async fn verify(node: &CatalogNode, agents: &AgentClient, id: GroupId) {
    // A fence adds all members to the in-sync set, so their confirmations then suffice.
    let fence_repeatedly = async {
        loop {
            sleep(node.timing().scale(CONFIRMATION_TIMEOUT)).await;
            try_fence_all(node, agents, id).await;
        }
    };

    tokio::select! {
        () = wait_until_verified(node, id) => {}
        () = fence_repeatedly => {}
    }
}

/// Returns the change that must replace a change of the in-sync set, if only an operator has accepted the
/// catalog. A missing replica with a forgotten generation would otherwise outrank the group's next writes.
pub(super) fn fence_instead_of_join(
    node: &CatalogNode,
    catalog: &Catalog,
    state: &ReplicationState,
    observed: &GroupObservations,
) -> Option<ReplicationChange> {
    let comparison = node.comparison().snapshot();
    if has_compared_quorum(state, |worker| comparison.has_confirmed(catalog, worker)) {
        return None;
    }

    // A member follows the primary only if it has accepted the catalog.
    let following = PostgresState::Following { worker: state.primary.worker };
    let is_serving =
        |received: &&ReceivedReport| received.report.replica == state.primary || received.report.server == following;
    let reports: Vec<ReceivedReport> = observed.reports.values().filter(is_serving).cloned().collect();

    plan_fence_all(state, &reports, observed.timing)
}

async fn wait_until_verified(node: &CatalogNode, id: GroupId) {
    let mut routing_watch = node.watch_routing();
    let mut comparison_watch = node.comparison().watch();

    loop {
        let catalog = routing_watch.borrow_and_update().catalog.clone();
        let Some(state) = replication_state(&catalog, id) else { return };
        if comparison_watch.borrow_and_update().is_group_verified(&catalog, state) {
            return;
        }

        tokio::select! {
            Ok(()) = routing_watch.changed() => {}
            _ = comparison_watch.changed() => {}
        }
    }
}

/// Starts a failover among all members, if a write quorum of them has confirmed the catalog.
async fn try_fence_all(node: &CatalogNode, agents: &AgentClient, id: GroupId) {
    let comparison = node.comparison().snapshot();
    let catalog = node.routing_table().catalog.clone();
    let Some(state) = replication_state(&catalog, id) else { return };

    let confirmed = state.workers.iter().filter(|worker| comparison.has_confirmed(&catalog, **worker));
    let reports = join_all(confirmed.map(|worker| fetch_report(agents, &catalog, state, *worker))).await;
    let reports: Vec<ReceivedReport> = reports.into_iter().flatten().collect();
    let Some(change) = plan_fence_all(state, &reports, node.timing()) else { return };

    let group = &catalog.groups[&id].name;
    tracing::info!(%group, "failing over among all members, because an in-sync replica is missing");

    let command = CatalogCommand::ChangeGroup { id, decided_at: state.changed_at, change };
    if let Err(error) = node.propose_as_leader(command, Instant::now() + CALL_TIMEOUT).await {
        tracing::info!(%group, %error, "failed to commit the failover; will retry");
    }
}

fn replication_state(catalog: &Catalog, id: GroupId) -> Option<&ReplicationState> {
    catalog.groups.get(&id)?.replication.as_ref()
}

/// Returns a member's report. Returns `None` if it has none, or if its data is no copy of the primary's.
async fn fetch_report(
    agents: &AgentClient,
    catalog: &Catalog,
    state: &ReplicationState,
    id: WorkerId,
) -> Option<ReceivedReport> {
    let worker = catalog.workers.get(&id)?;
    let primary = catalog.workers.get(&state.primary.worker)?;
    if worker.server_info.system_identifier != primary.server_info.system_identifier {
        return None;
    }

    let status = agents.status(&worker.agent_url, Instant::now() + CALL_TIMEOUT).await.ok()?;
    let report = status.member?.report;
    (report.replica.worker == id).then_some(ReceivedReport { report, age_ms: 0 })
}
