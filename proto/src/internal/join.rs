//! The handshake by which a new coordinator joins the cluster: it obtains an ID, starts Raft, and
//! then reports that it is ready. Both requests go to the internal listener, with the cluster
//! secret as bearer token.

use crate::CoordinatorId;
use serde::{Deserialize, Serialize};

/// `POST` takes a [`JoinRequest`] and returns a [`JoinResponse`]. Followers forward it to the
/// leader.
pub const JOIN_PATH: &str = "/internal/v1/coordinators/join";
/// `POST` takes a [`JoinReady`]. The new coordinator is added as a Raft learner and then promoted
/// to voter.
pub const READY_PATH: &str = "/internal/v1/coordinators/ready";

/// `GET` returns the coordinator's internal base URL if it has no identity, and otherwise `null` or an
/// error. Only a starting coordinator serves this path.
pub const UNJOINED_PATH: &str = "/internal/v1/coordinators/unjoined";

/// A new coordinator's request for an ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The base URL for clients.
    pub http: String,
    /// The base URL for coordinators and agents.
    pub internal: String,
}

/// The new coordinator's identity, which it persists before it starts Raft.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    pub cluster_id: String,
    /// The assigned ID. Coordinator IDs are never reused.
    pub id: CoordinatorId,
}

/// Reports that the new coordinator accepts Raft messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReady {
    pub id: CoordinatorId,
}
