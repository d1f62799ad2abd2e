//! The record on its way to a member through another coordinator, and the report on its way back. A leader may reach most coordinators
//! and no worker: nobody takes its place then, the primary's lease would end, and nobody could be fenced. So, as with SWIM's indirect probes
//! (Das, Gupta and Motivala, 2002), a member is silent only if it is to all.
//!
//! Record and report are passed on as they are. To the protocol a relay is a slower network.

use crate::agents::AgentClient;
use crate::raft::CatalogNode;
use atoll_core::catalog::Catalog;
use atoll_proto::group::{GroupRecord, Report, ToldGroup};
use atoll_proto::{CoordinatorId, WorkerId};
use futures::future::join_all;
use std::time::Duration;
use tokio::time::Instant;

/// Path on the internal listener: `PUT` [`ToldGroup`] gives the member's [`Report`], or null where it gives this coordinator none either.
pub const RELAY_PATH: &str = "/internal/v1/groups/relay";

/// For a member's answer, straight or relayed. The next question does not wait for it.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// For the member's answer to a relay. Less than the leader waits: a call that is given up takes a connection along that Raft could use.
const RELAYED_WITHIN: Duration = Duration::from_millis(400);

/// Tells the member that is meant, for another coordinator, where this one's own catalog has it.
pub async fn relay(node: &CatalogNode, told: &ToldGroup) -> Option<Report> {
    let agent_url = node.view().catalog.workers.get(&told.worker)?.agent_url.clone();
    AgentClient::new(node.client().clone()).put_group(&agent_url, told, Instant::now() + RELAYED_WITHIN).await.ok()
}

/// Whether one of these members answers another coordinator right now. It renews no lease.
pub async fn others_hear(node: &CatalogNode, catalog: &Catalog, record: &GroupRecord, members: &[WorkerId]) -> bool {
    let asked = members.iter().flat_map(|member| relays(node, catalog).map(move |(_, through)| (member, through)));
    let reports = asked.map(|(member, through)| {
        let told = ToldGroup { confirmed: false, ..told(node, catalog, record, *member) };
        tell_through(node.clone(), through, told)
    });
    join_all(reports.collect::<Vec<_>>()).await.iter().any(Option::is_some)
}

/// What a member is told, straight or relayed.
pub(super) fn told(node: &CatalogNode, catalog: &Catalog, record: &GroupRecord, worker: WorkerId) -> ToldGroup {
    let server = |id: &WorkerId| Some((*id, catalog.workers.get(id)?.postgres.clone()));
    ToldGroup {
        cluster_id: node.cluster_id().to_owned(),
        worker,
        record: record.clone(),
        servers: record.workers.iter().filter_map(server).collect(),
        confirmed: node.is_confirmed_leader(),
    }
}

/// The other coordinators, with their internal base URLs.
pub(super) fn relays<'a>(
    node: &CatalogNode,
    catalog: &'a Catalog,
) -> impl Iterator<Item = (CoordinatorId, String)> + use<'a> {
    let this = node.id();
    catalog.coordinators.iter().filter(move |(id, _)| **id != this).map(|(id, other)| (*id, other.internal.clone()))
}

/// Tells a member through the coordinator at this internal base URL.
pub(super) async fn tell_through(node: CatalogNode, through: String, told: ToldGroup) -> Option<Report> {
    node.client().put(&through, RELAY_PATH, &told, Instant::now() + ANSWER_WITHIN).await.ok().flatten()
}
