//! Commands that the leader sends to agents during a shard move, and their responses.
//! `docs/explanation/moves.md` describes the protocol.
//!
//! The target's agent reads the shard's rows from the source. To follow later changes, the source
//! writes numbered *markers*, each of which stores a snapshot. A marker has *arrived* once the copy
//! contains every change that its snapshot sees.
//!
//! In the *cutover*, the source blocks writes (the *fence*) and *retires* its schema by renaming
//! it. The target then gives its copy the final name, and the catalog makes the target the owner.
//!
//! A *resharding job* is a move with several sources or targets, which may share a server. The leader
//! sends each command to every group of one side. See `docs/explanation/resharding.md`.

use crate::api::moves::MoveIndexProgress;
use crate::api::problem::ProblemCode;
use crate::internal::catalog_history::CatalogPosition;
use crate::internal::worker_database::{DesiredCollection, PostgresAddress, shard_schema};
use crate::types::shard_map::ShardRange;
use crate::{CatalogVersion, Generation, GroupId, MoveId, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Agent endpoint: `PUT` takes a [`MoveCommand`] and returns a [`MoveResponse`].
pub const MOVE_PATH: &str = "/agent/v1/move";

/// The code with which an agent rejects a move command that a retry cannot make succeed. Before the
/// switch, the leader then fails the move immediately.
pub const PERMANENT_FAILURE_CODE: ProblemCode = ProblemCode::ValidationFailed;

/// A command from the leader to the source or target agent of a move. The leader can safely repeat
/// a command.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MoveCommand {
    /// The sender's cluster.
    pub cluster_id: String,
    /// The catalog version at which the move entered its current phase. This is a fencing token: an
    /// agent that has seen a higher version for this move rejects the command.
    pub phase_version: CatalogVersion,
    /// The catalog change at `phase_version`, which the agent must store before it executes the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub based_on: Option<CatalogPosition>,
    pub spec: MoveSpec,
    pub operation: MoveOperation,
    /// The latest marker of each source group in this phase. Empty if none has written one.
    pub markers: BTreeMap<GroupId, u64>,
}

/// The description of a move, from which the agents derive the names of all its objects.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct MoveSpec {
    pub id: MoveId,
    /// The group that receives this description.
    pub group: GroupId,
    /// The shards that the move retires. Those of a removed group are omitted.
    pub sources: Vec<MoveSource>,
    /// The shards that the move builds.
    pub targets: Vec<MoveTarget>,
    /// The address at which targets connect to each source group.
    pub source_addresses: BTreeMap<GroupId, PostgresAddress>,
    /// The generation in the names of the copies' schemas before the cutover.
    pub copy_generation: Generation,
    /// The generation that the targets' placements get.
    pub target_generation: Generation,
    /// The collections that have a table in each shard.
    pub collections: Vec<DesiredCollection>,
    /// The cluster's initial shard count, which defines the hash ring.
    pub ring_shards: u32,
    /// True once the catalog has made the targets the owners.
    pub has_switched: bool,
}

/// A shard placement that a move replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveSource {
    pub shard: ShardId,
    pub group: GroupId,
    pub generation: Generation,
}

impl MoveSource {
    /// Returns the schema's name before the cutover.
    pub fn schema(&self) -> String {
        shard_schema(self.shard, self.generation)
    }
}

/// A shard placement that a move creates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveTarget {
    pub shard: ShardId,
    pub group: GroupId,
    /// The routing predicate that selects the shard's rows from the sources.
    pub range: ShardRange,
}

/// Returns the name that a move gives to the source's schema at the cutover.
pub fn retired_schema(id: MoveId, schema: &str) -> String {
    format!("retired_{id}_{schema}")
}

/// Returns the name of a move's marker table, which is in the schema `atoll`.
pub fn marker_table(id: MoveId) -> String {
    format!("move_{id}")
}

impl MoveSpec {
    /// Returns the sources on the group that received this description.
    pub fn local_sources(&self) -> impl Iterator<Item = &MoveSource> {
        self.sources.iter().filter(|source| source.group == self.group)
    }

    /// Returns the targets on the group that received this description.
    pub fn local_targets(&self) -> impl Iterator<Item = &MoveTarget> {
        self.targets.iter().filter(|target| target.group == self.group)
    }

    /// Returns a copy's schema name before the cutover.
    pub fn copy_schema(&self, target: &MoveTarget) -> String {
        shard_schema(target.shard, self.copy_generation)
    }

    /// Returns a copy's schema name after the cutover.
    pub fn target_schema(&self, target: &MoveTarget) -> String {
        shard_schema(target.shard, self.target_generation)
    }

    /// Returns a source's schema name after the cutover.
    pub fn retired_schema(&self, source: &MoveSource) -> String {
        retired_schema(self.id, &source.schema())
    }

    /// Returns the name of the marker table, which is in the schema `atoll`.
    pub fn marker_table(&self) -> String {
        marker_table(self.id)
    }
}

/// An operation that the source or the target executes. Each can be repeated.
///
/// The serialized names also name the agent's failpoints, such as `before-fence`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum MoveOperation {
    /// Source: create the marker table, grant access, and write the first marker.
    PrepareSource,
    /// Target: create the schema, the tables without secondary indexes, and the progress table.
    CreateCopy,
    /// Target: continue the initial copy for about a second. Each batch commits with its position.
    CopyRows,
    /// Target: build the missing indexes and warm up the vector indexes. Responds when finished.
    BuildIndexes,
    /// Source: write the next marker and return its number.
    WriteMarker,
    /// Target: copy the rows that changed since the last arrived marker, so that the command's
    /// markers arrive.
    CatchUp,
    /// Target: only record the fencing token, so that no delayed `CatchUp` can advance the copy.
    FreezeCopy,
    /// Source: export a snapshot, store it in a marker, and checksum the tables in it. Returns the
    /// marker and the checksums. Writes continue. The snapshot lives until the source's next command.
    ChecksumSource,
    /// Target: catch up to exactly the exported snapshots, and checksum the copy.
    ChecksumCopy,
    /// Source: lock the tables against writes, and write the final marker. The lock is held until
    /// `RetireSchema`.
    Fence {
        /// The agent releases the lock after this time, even without `RetireSchema`.
        max_pause_ms: u32,
    },
    /// Source: rename the locked schema to its retired name, and release the lock.
    RetireSchema,
    /// Target: check that the final marker has arrived, rename the copy to the target schema, and
    /// commit synchronously.
    TakeOver {
        /// The limit on the write pause. The agent spends a part of it waiting for a standby.
        max_pause_ms: u32,
    },
    /// Source: roll back a cutover by renaming the retired schema to its original name.
    UndoRetire,
    /// Target: roll back a cutover by giving the copy its earlier name.
    UndoTakeOver,
    /// Target: drop the progress table. After the switch, also confirm the takeover.
    DropProgress,
    /// Target: drop the copy of a cancelled move.
    DropCopy,
    /// Source: drop the marker table, and revoke access.
    DropMarkers,
    /// Source: drop the retired schema.
    DropRetiredSchema,
}

/// An agent's response to a [`MoveCommand`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MoveResponse {
    /// False if the operation is incomplete, in which case the leader repeats the command.
    pub done: bool,
    /// The marker that the operation wrote, or that the checksums refer to.
    pub marker: Option<u64>,
    /// The checksum of each table, in response to `ChecksumSource` and `ChecksumCopy`.
    pub checksums: Option<Vec<TableChecksum>>,
    /// A human-readable reason why the operation is incomplete.
    pub wait_reason: Option<String>,
    /// How long the fence has blocked writes so far, in response to `Fence`.
    pub lock_held_ms: Option<u64>,
}

impl MoveResponse {
    /// Returns the response for a completed operation that has no result.
    pub fn done() -> Self {
        Self { done: true, ..Self::default() }
    }

    /// Returns the response for an incomplete operation.
    pub fn pending(wait_reason: Option<String>) -> Self {
        Self { wait_reason, ..Self::default() }
    }
}

/// A table's row count and order-independent checksum.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableChecksum {
    pub table: String,
    pub rows: u64,
    /// The sum of the rows' 64-bit hashes, as a decimal number.
    pub hash_sum: String,
}

/// The progress of a move, as reported by its source or target agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveProgress {
    pub id: MoveId,
    /// The copy's row count. `None` on the source.
    pub rows: Option<u64>,
    /// The copy's size. `None` on the source.
    pub bytes: Option<u64>,
    /// The progress of the copy's index builds. `None` on the source, and before the builds start.
    pub indexes: Option<MoveIndexProgress>,
    /// An upper bound of the WAL whose changes the copy lacks. `None` on the target.
    pub lag_bytes: Option<u64>,
    /// A human-readable reason why this side is not making progress.
    pub wait_reason: Option<String>,
}

impl MoveProgress {
    /// Returns a report without any figures.
    pub const fn empty(id: MoveId) -> Self {
        Self { id, rows: None, bytes: None, indexes: None, lag_bytes: None, wait_reason: None }
    }
}
