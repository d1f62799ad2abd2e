//! The input of the rebalance planner: groups with their capacities, and shards with their sizes.

use super::BalancePolicy;
use atoll_proto::api::rebalance::BalanceBy;
use atoll_proto::{GroupId, Namespace, ShardId};
use std::collections::BTreeMap;

/// A shard that reads and writes fewer rows per second is idle. Moving it would not pay for the copy.
pub(super) const MIN_QUERY_LOAD: u64 = 50;

/// A snapshot of the cluster's groups and shards.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PlannerInput {
    /// All groups in the catalog.
    pub groups: BTreeMap<GroupId, PlannerGroup>,
    /// All placed shards.
    pub shards: BTreeMap<ShardId, PlannerShard>,
    /// The shards that cannot move, each with a list of the objects that a move would lose.
    pub pinned: BTreeMap<ShardId, String>,
    /// The largest namespace of each shard that has a large or a dedicated one.
    pub tenants: BTreeMap<ShardId, ShardTenant>,
    /// The size above which a shard should be resharded. `None` for no limit.
    pub max_shard_bytes: Option<u64>,
}

/// A shard's largest namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardTenant {
    pub namespace: Namespace,
    /// The namespace's part of the shard. In a shared shard, the bytes are estimated from the rows.
    pub size: ShardSize,
    /// The number of shards that are dedicated to the namespace. 0 if this shard is shared.
    pub dedicated_shards: usize,
}

/// The planner's view of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannerGroup {
    pub name: String,
    /// The capacity relative to other groups. 0 is treated as 1.
    pub capacity: u32,
    pub availability: GroupAvailability,
}

/// A group's ability to be the source or target of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupAvailability {
    /// The group can be a source or a target.
    Active,
    /// The group can be a target, but its server is not set up to be a source.
    TargetOnly,
    /// All shards must be moved off the group.
    Draining,
    /// The group cannot take part in moves. Its primary is unresponsive or not set up for them, or
    /// too few of its workers are in sync to acknowledge writes.
    Unreachable,
}

/// The planner's view of a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlannerShard {
    /// The current owner.
    pub group: GroupId,
    /// The target of the shard's unfinished move, or the current owner if that move is already
    /// decided but not yet cleaned up, or is a resharding job. `None` if the shard is free to move.
    pub moving_to: Option<GroupId>,
    /// `None` until an agent has reported the size.
    pub size: Option<ShardSize>,
    /// The rows read and written per second on all of the group's workers. `None` until measured.
    pub query_load: Option<u64>,
}

/// The size of a shard, summed over its tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShardSize {
    pub rows: u64,
    /// The size of the tables, including their indexes.
    pub bytes: u64,
}

impl PlannerShard {
    /// Returns the shard's load in the policy's measure, or `None` if it is unknown.
    pub(super) fn load(&self, policy: BalancePolicy) -> Option<u64> {
        match policy.by() {
            BalanceBy::Bytes => self.size.map(|size| size.bytes),
            BalanceBy::Rows => self.size.map(|size| size.rows),
            BalanceBy::Count => Some(1),
            BalanceBy::Load => self.query_load.map(|load| if load < MIN_QUERY_LOAD { 0 } else { load }),
        }
    }

    /// Returns the group that will own the shard once its current move, if any, has finished.
    pub(super) fn final_group(&self) -> GroupId {
        self.moving_to.unwrap_or(self.group)
    }
}
