//! Relays state updates and member reports through other coordinators.
//!
//! A leader can keep its Raft quorum while it is partitioned from the workers. No other coordinator
//! would replace it, the primary's lease would expire, and no member could be fenced (made to stop
//! streaming) for a failover. So, as with SWIM's indirect probes (Das, Gupta and Motivala, 2002), a
//! member counts as unresponsive only if no coordinator can reach it.
//!
//! Messages are forwarded unchanged, so to the protocol a relay is just a slower network.

use crate::agents::AgentClient;
use atoll_core::catalog::Catalog;
use atoll_proto::internal::replication::{MemberReport, ReplicationState, StateUpdate};
use atoll_proto::{CoordinatorId, WorkerId};
use atoll_raft::CatalogNode;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::Instant;

/// Path on the internal listener. A `PUT` of a [`StateUpdate`] returns the member's
/// [`MemberReport`], or `null` if the relay gets no report either.
pub const RELAY_PATH: &str = "/internal/v1/groups/relay";

/// The leader's timeout for a direct or relayed update. The next update does not wait for the
/// response. The failover timing scales this timeout and the next.
pub(super) const UPDATE_TIMEOUT: Duration = Duration::from_millis(500);
/// The relay's timeout for the member's response. Shorter than `UPDATE_TIMEOUT`, because a call
/// that the leader abandons closes a connection that Raft could reuse.
const RELAY_TIMEOUT: Duration = Duration::from_millis(400);

/// Forwards another coordinator's update to the member's address in the local catalog. Returns
/// `None` if the member is unknown or the call fails.
pub async fn relay_update(node: &CatalogNode, update: &StateUpdate) -> Option<MemberReport> {
    let agent_url = node.routing_table().catalog.workers.get(&update.worker)?.agent_url.clone();
    let agents = AgentClient::new(node.client().clone());
    let deadline = Instant::now() + update.timing.scale(RELAY_TIMEOUT);

    agents.send_state_update(&agent_url, update, deadline).await.ok()
}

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

/// Returns the ID and internal base URL of every other coordinator.
pub(super) fn relays<'a>(
    node: &CatalogNode,
    catalog: &'a Catalog,
) -> impl Iterator<Item = (CoordinatorId, String)> + use<'a> {
    let local_id = node.id();
    let others = catalog.coordinators.iter().filter(move |(id, _)| **id != local_id);
    others.map(|(id, other)| (*id, other.internal.clone()))
}

/// Sends an update through the coordinator at the internal base URL `relay_url`.
pub(super) async fn send_via_relay(node: CatalogNode, relay_url: String, update: StateUpdate) -> Option<MemberReport> {
    let deadline = Instant::now() + update.timing.scale(UPDATE_TIMEOUT);
    node.client().put(&relay_url, RELAY_PATH, &update, deadline).await.ok().flatten()
}
