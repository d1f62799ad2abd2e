//! A move's state in the catalog, and its valid phase transitions.
//!
//! A move copies a shard's schema to the target while writes continue. The cutover (`Fencing`)
//! pauses writes, gives the source's schema its retired name (`retired_<move ID>_<schema>`), and
//! renames the copy after the target generation. The switch (`Switching`) then makes the target the
//! shard's owner in the catalog.
//!
//! A *resharding job* (a split, an isolation, a spread or a merge) is a move with several sources or
//! targets. It retires every source and builds every target, even one that keeps a source's shard ID.

use atoll_proto::api::moves::{MoveKind, MovePhase};
use atoll_proto::internal::moves::{MoveSource, MoveTarget};
use atoll_proto::{CatalogVersion, Generation, GroupId, Namespace, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A job that replaces some shard placements by others that hold the same rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveJob {
    /// The client's idempotency token. Requests with the same token refer to the same move.
    pub token: String,
    pub kind: MoveKind,
    /// The namespace whose dedicated shards the job changes, if any.
    pub namespace: Option<Namespace>,
    /// The placements that the job retires. Never empty.
    pub sources: Vec<MoveSource>,
    /// The placements that the job creates. Never empty. A target that keeps a source's shard ID is
    /// first.
    pub targets: Vec<MoveTarget>,
    /// The generation in the names of the copies' schemas before the cutover.
    pub copy_generation: Generation,
    /// The generation of the targets' placements. Each retry of the cutover increments it.
    pub target_generation: Generation,
    pub phase: MovePhase,
    /// The catalog version that started the current phase. It is the fencing token of the phase's
    /// commands.
    pub changed_at: CatalogVersion,
    /// The limit for the write pause of one cutover attempt.
    pub max_write_pause_ms: u32,
    /// True once the checksums of the source and the target have matched.
    pub verified: bool,
    /// The number of failed verification attempts or, once `verified` is set, of failed cutover
    /// attempts.
    pub attempts: u32,
    /// The longest write pause of any cutover attempt. `None` until one was measured.
    pub write_pause_ms: Option<u32>,
    /// The number of collection rows that verification compared. `None` before verification.
    pub rows: Option<u64>,
    /// The reason why the move was aborted. `None` if it was not, or if it was cancelled on
    /// request.
    pub error: Option<String>,
    /// The objects that may exist on the servers because of this move, and still need cleanup.
    pub cleanups: BTreeSet<CleanupItem>,
}

/// One side of a move. A resharding job can have several groups on a side, and a group on both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveSide {
    /// The groups that own the rows until the switch.
    Source,
    /// The groups that own the rows after the switch.
    Target,
}

/// An object that a move may leave on a server. It is recorded before the object is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CleanupItem {
    /// The source's schema, which may have its retired name. A rollback renames it back, and a
    /// completed move drops it.
    RetiredSchema,
    /// The source's marker table, and the targets' privileges on the source.
    Markers,
    /// The target's progress table.
    Progress,
    /// The target's copy of the schema. At the switch it becomes the shard, and this item is removed.
    Copy,
}

/// The results that a phase transition stores in the [`MoveJob`] fields of the same names. `None`
/// leaves a field unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PhaseResult {
    pub write_pause_ms: Option<u32>,
    /// Set only by a successful verification, so it also marks the job as verified.
    pub rows: Option<u64>,
    pub error: Option<String>,
}

impl CleanupItem {
    /// Returns the side whose servers have the object.
    pub fn side(self) -> MoveSide {
        match self {
            Self::RetiredSchema | Self::Markers => MoveSide::Source,
            Self::Progress | Self::Copy => MoveSide::Target,
        }
    }
}

impl MoveJob {
    /// Returns a planned job of kind `Move` that the catalog entry `version` starts.
    pub fn new(
        token: String,
        sources: Vec<MoveSource>,
        targets: Vec<MoveTarget>,
        copy_generation: Generation,
        version: CatalogVersion,
        max_write_pause_ms: u32,
    ) -> Self {
        debug_assert!(!sources.is_empty() && !targets.is_empty(), "a job has a source and a target");

        Self {
            token,
            kind: MoveKind::Move,
            namespace: None,
            sources,
            targets,
            copy_generation,
            target_generation: Generation(copy_generation.0 + 1),
            phase: MovePhase::Planned,
            changed_at: version,
            max_write_pause_ms,
            verified: false,
            attempts: 0,
            write_pause_ms: None,
            rows: None,
            error: None,
            cleanups: BTreeSet::new(),
        }
    }

    /// Returns the first source's shard, which identifies the job in messages.
    pub fn shard(&self) -> ShardId {
        self.sources[0].shard
    }

    /// Returns the first source's group.
    pub fn source_group(&self) -> GroupId {
        self.sources[0].group
    }

    /// Returns the last target's group.
    pub fn target_group(&self) -> GroupId {
        self.targets[self.targets.len() - 1].group
    }

    /// Returns the groups of one side. A group of a resharding job can be on both sides.
    pub fn groups(&self, side: MoveSide) -> BTreeSet<GroupId> {
        match side {
            MoveSide::Source => self.sources.iter().map(|source| source.group).collect(),
            MoveSide::Target => self.targets.iter().map(|target| target.group).collect(),
        }
    }

    /// Returns true if the group has a source or a target.
    pub fn involves_group(&self, group: GroupId) -> bool {
        self.sources.iter().any(|source| source.group == group)
            || self.targets.iter().any(|target| target.group == group)
    }

    /// Returns true if the shard is a source or a target.
    pub fn involves_shard(&self, shard: ShardId) -> bool {
        self.sources.iter().any(|source| source.shard == shard)
            || self.targets.iter().any(|target| target.shard == shard)
    }

    /// Returns true if the job changes the shard layout.
    pub fn is_reshard(&self) -> bool {
        self.kind != MoveKind::Move
    }

    /// Returns true if the job has not switched, but still may.
    pub fn is_pending(&self) -> bool {
        self.phase.is_cancellable()
    }

    /// Returns the job in phase `to`, started by the catalog entry `version`. Returns `None` if the
    /// transition is not valid.
    pub fn transition(&self, to: MovePhase, version: CatalogVersion, phase_result: PhaseResult) -> Option<Self> {
        let PhaseResult { write_pause_ms, rows, error } = phase_result;
        let mut next = self.clone();
        next.phase = to;
        next.changed_at = version;
        next.write_pause_ms = write_pause_ms.or(self.write_pause_ms);
        next.rows = rows.or(self.rows);
        next.error = error.or(next.error);

        match (self.phase, to) {
            (MovePhase::Planned, MovePhase::Preparing) => {
                next.cleanups = BTreeSet::from([CleanupItem::Markers, CleanupItem::Progress, CleanupItem::Copy]);
            }
            (MovePhase::Preparing, MovePhase::Copying)
            | (MovePhase::Copying, MovePhase::Indexing)
            | (MovePhase::Indexing, MovePhase::CatchingUp)
            | (MovePhase::CatchingUp, MovePhase::Verifying)
            | (MovePhase::Switching, MovePhase::Cleaning) => {}
            (MovePhase::CatchingUp, MovePhase::Fencing) if self.verified && !self.may_be_retired() => {
                next.cleanups.insert(CleanupItem::RetiredSchema);
                // Each cutover attempt gives the copy a new schema name. Coordinators infer from
                // the name that a standby has the complete shard, and a lagging standby may still
                // have the name from an attempt that was rolled back.
                if self.attempts > 0 {
                    next.target_generation.0 += 1;
                }
            }
            // The checksums matched. The copy stood still meanwhile, so it catches up again.
            (MovePhase::Verifying, MovePhase::CatchingUp) if rows.is_some() => {
                next.verified = true;
                // Cutover attempts are counted separately from verification attempts.
                next.attempts = 0;
            }
            (MovePhase::Verifying | MovePhase::Fencing, MovePhase::CatchingUp) => next.attempts += 1,
            (MovePhase::Fencing, MovePhase::Switching) => {
                next.cleanups.remove(&CleanupItem::Copy);
            }
            (phase, MovePhase::Cancelling) if phase.is_cancellable() => {}
            // Unfinished cleanup items stay on the job and are retried later.
            (MovePhase::Cleaning, MovePhase::Done) => {}
            // A rollback cannot end before the source's schema has its original name again.
            (MovePhase::Cancelling, MovePhase::Cancelled) if !self.may_be_retired() && self.error.is_none() => {}
            (MovePhase::Cancelling, MovePhase::Failed) if !self.may_be_retired() && self.error.is_some() => {}
            _ => return None,
        }

        debug_assert!(!self.phase.is_terminal(), "a job that has ended has no next phase");
        debug_assert!(!self.phase.has_switched() || to.has_switched(), "a job only rolls forward after its switch");
        Some(next)
    }

    /// Returns true if the source's schema may have its retired name.
    pub fn may_be_retired(&self) -> bool {
        self.cleanups.contains(&CleanupItem::RetiredSchema)
    }

    /// Returns true if the leader still has work to do: the move is in progress, or has cleanup
    /// items left.
    pub fn is_open(&self) -> bool {
        !self.phase.is_terminal() || !self.cleanups.is_empty()
    }

    /// Returns true if collections must not be created, altered or dropped. This holds from the
    /// creation of the copy until the switch, and during a rollback until the source's schema has
    /// its original name again.
    pub fn blocks_collection_changes(&self) -> bool {
        match self.phase {
            MovePhase::Cancelling => self.may_be_retired(),
            MovePhase::Preparing
            | MovePhase::Copying
            | MovePhase::Indexing
            | MovePhase::CatchingUp
            | MovePhase::Verifying
            | MovePhase::Fencing => true,
            MovePhase::Planned
            | MovePhase::Switching
            | MovePhase::Cleaning
            | MovePhase::Done
            | MovePhase::Cancelled
            | MovePhase::Failed => false,
        }
    }

    /// Returns true if the shard may currently have no writable table, because a cutover is in
    /// progress or is being rolled back.
    pub fn may_block_writes(&self) -> bool {
        let may_be_in_cutover = match self.phase {
            MovePhase::CatchingUp | MovePhase::Verifying | MovePhase::Fencing | MovePhase::Cancelling => true,
            MovePhase::Planned
            | MovePhase::Preparing
            | MovePhase::Copying
            | MovePhase::Indexing
            | MovePhase::Switching
            | MovePhase::Cleaning
            | MovePhase::Done
            | MovePhase::Cancelled
            | MovePhase::Failed => false,
        };

        may_be_in_cutover && self.may_be_retired()
    }
}
