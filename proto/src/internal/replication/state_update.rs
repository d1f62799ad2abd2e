//! The message that delivers a group's replication state to a member.

use super::state::ReplicationState;
use super::timing::FailoverTiming;
use crate::WorkerId;
use crate::internal::catalog_history::CatalogPosition;
use crate::internal::worker_database::PostgresAddress;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Agent endpoint: `PUT` takes a [`StateUpdate`] and returns a [`super::MemberReport`].
pub const STATE_UPDATE_PATH: &str = "/agent/v1/group";

/// A coordinator's copy of the replication state, sent to one member. The response is the member's
/// report, so one round trip updates both sides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateUpdate {
    /// The sender's cluster. An agent of another cluster rejects the update.
    pub cluster_id: String,
    /// The intended recipient. Any other worker rejects the update.
    pub worker: WorkerId,
    /// A member ignores a state that is older than its own, but still responds with its report.
    pub state: ReplicationState,
    /// The catalog change that produced `state`. A member ignores the update until it has stored that
    /// change, so it never acts on a state from a catalog that has gone back in time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub based_on: Option<CatalogPosition>,
    /// The PostgreSQL addresses of the group's workers.
    pub servers: BTreeMap<WorkerId, PostgresAddress>,
    /// True if a majority of coordinators has recently confirmed the sender as Raft leader. Only
    /// such an update renews the primary's lease (its time-limited permission to run), because a
    /// partitioned coordinator may have a stale state.
    pub leader_confirmed: bool,
    /// The sender's setting. A member adopts it from each update that renews the lease, so the lease
    /// always matches the thresholds of the leader that decides failovers.
    pub timing: FailoverTiming,
}
