//! The cluster's recent events, such as failovers, finished moves and changes of membership.

use crate::api::finding::Severity;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Response of `GET /v1/admin/events`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EventList {
    /// The events, newest first.
    pub events: Vec<Event>,
}

/// A change in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Event {
    /// The time on the leader's clock (RFC 3339).
    pub time: String,
    /// The part of the cluster that changed.
    pub kind: EventKind,
    /// `info` for a normal change.
    pub severity: Severity,
    /// A human-readable description.
    pub detail: String,
}

/// The part of the cluster that an event concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// A failover or switchover started or ended, or writes were lost.
    Failover,
    /// A worker joined, left, went down or came back, or entered or left its group's in-sync set.
    Worker,
    /// A group was resized, drained, activated or removed.
    Group,
    /// A coordinator joined, left, went down, came back or became the leader.
    Coordinator,
    /// A shard move or a resharding job ended.
    Move,
    /// A collection or an alias was created, changed or dropped.
    Collection,
    /// The cluster was created or restored, or its catalog was recovered.
    Cluster,
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Failover => "failover",
            Self::Worker => "worker",
            Self::Group => "group",
            Self::Coordinator => "coordinator",
            Self::Move => "move",
            Self::Collection => "collection",
            Self::Cluster => "cluster",
        })
    }
}
