//! Catalog records of the cluster's members: coordinators, workers and groups.

use atoll_proto::api::admin::{GroupState, WorkerLocation, WorkerMode};
use atoll_proto::internal::agent::{PostgresAddress, PostgresInfo};
use atoll_proto::internal::replication::{MemberReport, ReplicaId, ReplicationState};
use atoll_proto::internal::version::MemberVersion;
use atoll_proto::{CatalogVersion, Generation, GroupId, GroupName, WorkerId, WorkerName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A process that serves the public API and is a Raft member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coordinator {
    /// The base URL for clients.
    pub http: String,
    /// The base URL for other coordinators and agents.
    pub internal: String,
}

/// A PostgreSQL server and its agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Worker {
    /// The agent's unique ID. An agent with the same name but another UID is rejected, unless it
    /// may replace a standby that is outside the in-sync set.
    pub uid: String,
    pub name: WorkerName,
    pub group: GroupId,
    /// Whether the agent manages the server or the server is external.
    pub mode: WorkerMode,
    /// The agent's base URL.
    pub agent_url: String,
    pub postgres: PostgresAddress,
    /// The connection pooler that coordinators use instead of `postgres`, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pooler: Option<PostgresAddress>,
    pub server_info: PostgresInfo,
    /// Relative capacity for placement.
    pub capacity: u32,
    #[serde(default)]
    pub location: WorkerLocation,
    /// Whether the agent has an archive, and so needs a copy of each catalog version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub archives: bool,
    pub agent_version: MemberVersion,
    /// The UIDs of agents that previously had this name. They cannot register again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced_uids: BTreeSet<String>,
}

/// A primary and its streaming replication standbys, if any. Shards are placed on groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub name: GroupName,
    /// The worker that accepts writes.
    pub primary: WorkerId,
    /// A fencing token that increases with each change of primary.
    pub generation: Generation,
    pub members: Vec<WorkerId>,
    /// The in-sync set: the members that may count toward the write quorum. A single member can
    /// lag, but every acknowledged `quorum` write is on a write quorum of them.
    pub in_sync: Vec<WorkerId>,
    pub state: GroupState,
    /// The version that last changed `state`, or 0 if it never changed.
    pub state_changed_at: CatalogVersion,
    /// The replication state, from which `primary`, `generation` and `in_sync` are derived. `None`
    /// if the group has never been meant to have standbys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<ReplicationState>,
    /// The tombstones of the workers that a resize has removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_workers: Vec<RemovedWorker>,
}

impl Group {
    /// Returns the number of workers that the group should have.
    pub fn replicas(&self) -> u32 {
        self.replication.as_ref().map_or(1, |replication| replication.latest_size().replicas)
    }

    /// Returns whether the in-sync set is large enough to acknowledge writes. A move to the group
    /// would hang otherwise.
    pub fn can_acknowledge(&self) -> bool {
        self.replication
            .as_ref()
            .is_none_or(|replication| replication.in_sync.len() >= replication.write_quorum as usize)
    }

    /// Like [`Self::can_acknowledge`], but counts only the standbys that the primary reports as
    /// streaming, if there is a report. A lost standby stays in the in-sync set if the set would
    /// otherwise fall below the write quorum.
    pub fn can_acknowledge_now(&self, primary_report: Option<&MemberReport>) -> bool {
        let (Some(replication), Some(report)) = (&self.replication, primary_report) else {
            return self.can_acknowledge();
        };

        let is_connected =
            |replica: &&ReplicaId| **replica == replication.primary || report.streaming.contains(*replica);
        replication.in_sync.iter().filter(is_connected).count() >= replication.write_quorum as usize
    }
}

/// The tombstone of a removed group. It keeps the group's workers from rejoining, and lets old
/// moves still show the group's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedGroup {
    /// The group's name, which a newer group may have reused.
    pub name: GroupName,
    pub workers: Vec<RemovedWorker>,
    /// The version that removed the group.
    pub removed_at: CatalogVersion,
}

/// Identifies a removed worker by its agent and by its data, so that neither can rejoin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedWorker {
    /// The agent's unique ID.
    pub uid: String,
    /// The PostgreSQL system identifier of the worker's data directory.
    pub system_identifier: String,
    pub database: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::testing;
    use atoll_proto::internal::replication::{Incarnation, PostgresState};

    #[test]
    fn disconnected_standbys_do_not_count_toward_write_quorum() {
        let replica = |worker| ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) };
        let initial = ReplicationState::initial(replica(2), [2, 3, 4].map(WorkerId).into(), 2, CatalogVersion(4));
        let mut group = testing::two_groups(&["w2", "w3"]).groups[&GroupId(2)].clone();
        group.replication = Some(ReplicationState { in_sync: [2, 3].map(replica).into(), ..initial });
        let acknowledges = |streaming: &[u64]| {
            let streaming = streaming.iter().map(|worker| replica(*worker)).collect();
            let report = MemberReport::new(replica(2), Generation(1), PostgresState::Primary, None);
            group.can_acknowledge_now(Some(&MemberReport { streaming, ..report }))
        };
        assert!(acknowledges(&[3]) && !acknowledges(&[]));
        assert!(!acknowledges(&[4]), "worker 4 is not in the in-sync set");
        assert!(group.can_acknowledge_now(None), "without a report, the catalog's in-sync set decides");
    }
}
