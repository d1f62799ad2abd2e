//! Relays state updates and member reports through other coordinators.
//!
//! A leader can keep its Raft quorum while it is partitioned from the workers. No other coordinator
//! would replace it, the primary's lease would expire, and no member could be fenced (made to stop
//! streaming) for a failover. So, as with SWIM's indirect probes (Das, Gupta and Motivala, 2002), a
//! member counts as unresponsive only if no coordinator can reach it.

use crate::agents::relay::{AgentRequest, relays};
use atoll_core::catalog::Catalog;
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{MemberReport, ReplicationState, STATE_UPDATE_PATH, StateUpdate};
use atoll_raft::CatalogNode;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::Instant;

/// The leader's timeout for a direct or relayed update. The next update does not wait for the
/// response. The failover timing scales this timeout.
pub(super) const UPDATE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns true if any of `members` responds through another coordinator now. The updates that this
/// sends do not renew a lease.
pub async fn is_any_reachable_via_relay(
    node: &CatalogNode,
    catalog: &Catalog,
    state: &ReplicationState,
    members: &[WorkerId],
) -> bool {
    let mut calls = Vec::new();
    for member in members {
        for (_, relay_url) in relays(node, catalog) {
            let update = StateUpdate { leader_confirmed: false, ..build_update(node, catalog, state, *member) };
            calls.push(send_via_relay(node.clone(), relay_url, update));
        }
    }

    join_all(calls).await.iter().any(Option::is_some)
}

/// Builds the update for one member. Direct and relayed updates are identical.
pub(super) fn build_update(
    node: &CatalogNode,
    catalog: &Catalog,
    state: &ReplicationState,
    worker: WorkerId,
) -> StateUpdate {
    let server = |id: &WorkerId| Some((*id, catalog.workers.get(id)?.postgres.clone()));

    StateUpdate {
        cluster_id: catalog.cluster_id().unwrap_or_default().to_owned(),
        worker,
        state: state.clone(),
        based_on: catalog.history.position_of(state.changed_at),
        servers: state.workers.iter().filter_map(server).collect(),
        leader_confirmed: node.is_confirmed_leader(),
        timing: node.timing(),
    }
}

/// Sends an update through the coordinator at the internal base URL `relay_url`.
pub(super) async fn send_via_relay(node: CatalogNode, relay_url: String, update: StateUpdate) -> Option<MemberReport> {
    let agent_url = node.routing_table().catalog.workers.get(&update.worker)?.agent_url.clone();
    let request = AgentRequest::put(&agent_url, STATE_UPDATE_PATH, &update);

    let deadline = Instant::now() + update.timing.scale(UPDATE_TIMEOUT);
    request.send_via(node.client(), &relay_url, deadline).await.ok()
}
