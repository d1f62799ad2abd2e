//! Request and response types of the shard move endpoints. `docs/explanation/moves.md` describes
//! the protocol.

use crate::{MoveId, Namespace, ShardId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Default of a move's `max_write_pause_ms`.
pub const DEFAULT_MAX_WRITE_PAUSE_MS: u32 = 500;
/// Valid values of `max_write_pause_ms`. A blocked write waits longer than the upper bound, unless
/// its own deadline expires first.
pub const MAX_WRITE_PAUSE_MS_RANGE: std::ops::RangeInclusive<u32> = 50..=4_000;

/// The purpose of a move job. All kinds have the same phases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MoveKind {
    /// Transfers a whole shard to another group.
    Move,
    /// Gives half of a shard to a new shard.
    Split,
    /// Gives a namespace a shard of its own.
    Isolate,
    /// Distributes a namespace over several shards by key.
    Spread,
    /// Returns an isolated or spread namespace to the shard that it hashes to.
    Merge,
    /// Rewrites a shard on its own group, which returns its unused disk space.
    Compact,
}

impl fmt::Display for MoveKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Move => "move",
            Self::Split => "split",
            Self::Isolate => "isolate",
            Self::Spread => "spread",
            Self::Merge => "merge",
            Self::Compact => "compact",
        })
    }
}

/// The phase of a shard move. A successful move goes from `planned` to `done` in this order, but
/// returns to `catching-up` after `verifying`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum MovePhase {
    /// The move has not started yet.
    Planned,
    /// The source grants access to the shard, and the target creates the empty tables.
    Preparing,
    /// The shard's tables are being copied to the target.
    Copying,
    /// Indexes are being built on the target.
    Indexing,
    /// The target is applying the source's changes until its lag is small.
    CatchingUp,
    /// The source and the target are being compared.
    Verifying,
    /// The cutover: writes are paused while the last changes are copied and the schemas are
    /// renamed.
    Fencing,
    /// Ownership has switched to the target.
    Switching,
    /// The objects that the move no longer needs are being removed.
    Cleaning,
    /// The move has completed.
    Done,
    /// The move is being rolled back.
    Cancelling,
    /// The move was cancelled on request.
    Cancelled,
    /// The move was aborted because of an error.
    Failed,
}

impl MovePhase {
    /// Returns whether the move has ended.
    pub fn is_terminal(self) -> bool {
        match self {
            Self::Done | Self::Cancelled | Self::Failed => true,
            Self::Planned
            | Self::Preparing
            | Self::Copying
            | Self::Indexing
            | Self::CatchingUp
            | Self::Verifying
            | Self::Fencing
            | Self::Switching
            | Self::Cleaning
            | Self::Cancelling => false,
        }
    }

    /// Returns whether the target owns the shard.
    pub fn has_switched(self) -> bool {
        matches!(self, Self::Switching | Self::Cleaning | Self::Done)
    }

    /// Returns whether the move can still be cancelled, which requires that the source owns the
    /// shard.
    pub fn is_cancellable(self) -> bool {
        match self {
            Self::Planned
            | Self::Preparing
            | Self::Copying
            | Self::Indexing
            | Self::CatchingUp
            | Self::Verifying
            | Self::Fencing => true,
            Self::Switching | Self::Cleaning | Self::Done | Self::Cancelling | Self::Cancelled | Self::Failed => false,
        }
    }
}

impl fmt::Display for MovePhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Planned => "planned",
            Self::Preparing => "preparing",
            Self::Copying => "copying",
            Self::Indexing => "indexing",
            Self::CatchingUp => "catching-up",
            Self::Verifying => "verifying",
            Self::Fencing => "fencing",
            Self::Switching => "switching",
            Self::Cleaning => "cleaning",
            Self::Done => "done",
            Self::Cancelling => "cancelling",
            Self::Cancelled => "cancelled",
            Self::Failed => "failed",
        })
    }
}

/// Body of `POST /v1/admin/moves`, which starts moving a shard to another group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct StartMoveRequest {
    /// The shard to move.
    pub shard: ShardId,
    /// The name of the target group.
    pub to: String,
    /// The longest that the cutover may pause writes to the shard, in milliseconds: 50 to 4000,
    /// default 500. An attempt that would take longer is aborted and retried.
    #[serde(default = "default_max_write_pause_ms")]
    pub max_write_pause_ms: u32,
}

/// Body of `POST /v1/admin/shards/{shard}/split` and `POST /v1/admin/namespaces/{namespace}/isolate`,
/// which both create one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewShardRequest {
    /// The name of the new shard's group. Defaults to the active group with the fewest shards for its
    /// capacity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// The longest that the cutover may pause writes, in milliseconds: 50 to 4000, default 500.
    #[serde(default = "default_max_write_pause_ms")]
    pub max_write_pause_ms: u32,
}

/// Body of `POST /v1/admin/namespaces/{namespace}/spread`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct SpreadRequest {
    /// The number of shards for the namespace: 1 to 32. 1 undoes a spread or an isolation, and returns
    /// the namespace to the shard that it hashes to.
    pub shards: u32,
    /// The longest that the cutover may pause writes, in milliseconds: 50 to 4000, default 500.
    #[serde(default = "default_max_write_pause_ms")]
    pub max_write_pause_ms: u32,
}

/// Optional body of `POST /v1/admin/shards/{shard}/compact`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CompactRequest {
    /// The longest that the cutover may pause writes, in milliseconds: 50 to 4000, default 500.
    #[serde(default = "default_max_write_pause_ms")]
    pub max_write_pause_ms: u32,
}

fn default_max_write_pause_ms() -> u32 {
    DEFAULT_MAX_WRITE_PAUSE_MS
}

/// The status of a shard move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveInfo {
    /// The move's ID.
    pub id: MoveId,
    pub kind: MoveKind,
    /// The namespace whose shards change. Null for a move, a compaction, and a split of a shared shard.
    pub namespace: Option<Namespace>,
    /// The shard being moved, or the first of `sources`.
    pub shard: ShardId,
    /// The name of that shard's group when the job started.
    pub from: String,
    /// The name of the target group, or of the group of the last of `targets`.
    pub to: String,
    /// The shards that the job replaces.
    pub sources: Vec<MoveShard>,
    /// The shards that hold the same rows afterwards. A shard can be both a source and a target.
    pub targets: Vec<MoveShard>,
    /// The current phase.
    pub phase: MovePhase,
    /// The number of rows on the target.
    pub rows_done: u64,
    /// The number of rows in the shard at the last count.
    pub rows_total: u64,
    /// The size of the copy on the target, in bytes, including indexes.
    pub bytes_done: u64,
    /// The size of the shard on the source, in bytes, including indexes.
    pub bytes_total: u64,
    /// The progress of the index builds on the target. Null before the `indexing` phase and after
    /// the move.
    pub indexes: Option<MoveIndexProgress>,
    /// An upper bound of the source's WAL, in bytes, whose changes the copy lacks, as last measured by
    /// the source's agent. Null before the move starts and after its cleanup.
    pub lag_bytes: Option<u64>,
    /// The longest write pause of any cutover attempt, including aborted ones, in milliseconds.
    /// Null before the first attempt.
    pub write_pause_ms: Option<u32>,
    /// The number of aborted cutover attempts.
    pub attempts: u32,
    /// A description of what is blocking the move or, after it has ended, its cleanup. Null if
    /// nothing is.
    #[serde(default)]
    pub waits: Option<String>,
    /// The reason why the move failed or was aborted.
    pub error: Option<String>,
}

/// A source or a target of a move job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveShard {
    pub shard: ShardId,
    /// The name of the shard's group.
    pub group: String,
}

/// The progress of the index builds on a move's target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveIndexProgress {
    /// The number of completed indexes.
    pub done: u32,
    /// The number of indexes to build, excluding primary keys.
    pub total: u32,
    /// The percentage of rows that have been added to the vector indexes, 0 to 100. Without vector
    /// indexes, the percentage of completed indexes.
    pub percent: u8,
}

/// Response of `GET /v1/admin/moves`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveList {
    /// The moves in progress and the most recently ended ones, newest first.
    pub moves: Vec<MoveInfo>,
}
