//! A move's state in the catalog, and its valid phase transitions.
//!
//! A move copies a shard's schema to the target by logical replication. The cutover (`Fencing`)
//! pauses writes, gives the source's schema its retired name (`retired_<move ID>_<schema>`), and
//! renames the copy after the target generation. The switch (`Switching`) then makes the target the
//! shard's owner in the catalog.

use atoll_proto::api::moves::MovePhase;
use atoll_proto::{CatalogVersion, Generation, GroupId, ShardId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A move of one shard from the group that owns it to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveJob {
    /// The client's idempotency token. Requests with the same token refer to the same move.
    pub token: String,
    pub shard: ShardId,
    /// The source group, which owned the shard when the move started.
    pub from: GroupId,
    /// The target group.
    pub to: GroupId,
    /// The generation of the shard's placement on the source. It is part of the schema's name.
    pub source_generation: Generation,
    /// The generation of the shard's placement on the target. Each retry of the cutover increments
    /// it.
    pub target_generation: Generation,
    pub phase: MovePhase,
    /// The catalog version that started the current phase. It is the fencing token of the phase's
    /// commands.
    pub changed_at: CatalogVersion,
    /// The limit for the write pause of one verification or cutover attempt.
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
    /// The OID of the subscription on the target. `None` until the target has reported it.
    pub subscription: Option<u32>,
    /// True if the move may discard the contents of ephemeral collections, whose unlogged tables
    /// PostgreSQL does not replicate. Fixed when the move is requested.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub empties_ephemeral: bool,
    /// The reason why the move was aborted. `None` if it was not, or if it was cancelled on
    /// request.
    pub error: Option<String>,
    /// The objects that may exist on the servers because of this move, and still need cleanup.
    pub cleanups: BTreeSet<CleanupItem>,
}

/// An object that a move may leave on a server. It is recorded before the object is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CleanupItem {
    /// The source's schema, which may have its retired name. A rollback renames it back, and a
    /// completed move drops it.
    RetiredSchema,
    /// The source's publication, replication slot, marker table and privileges. The marker table's
    /// rows are replicated with the shard's, and show how far the target has caught up.
    Publication,
    /// The target's subscription and marker table.
    Subscription,
    /// The target's copy of the schema, which has the source schema's name until the cutover
    /// renames it. At the switch it becomes the shard, and this item is removed.
    Copy,
}

/// The results that a phase transition stores in the [`MoveJob`] fields of the same names. `None`
/// leaves a field unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PhaseResult {
    pub write_pause_ms: Option<u32>,
    pub rows: Option<u64>,
    pub subscription: Option<u32>,
    pub error: Option<String>,
}

impl MoveJob {
    /// Returns the job in phase `to`, started by the catalog entry `version`. Returns `None` if the
    /// transition is not valid.
    pub fn transition(&self, to: MovePhase, version: CatalogVersion, phase_result: PhaseResult) -> Option<Self> {
        let PhaseResult { write_pause_ms, rows, subscription, error } = phase_result;
        let mut next = self.clone();
        next.phase = to;
        next.changed_at = version;
        next.write_pause_ms = write_pause_ms.or(self.write_pause_ms);
        next.rows = rows.or(self.rows);
        next.subscription = subscription.or(self.subscription);
        next.error = error.or(next.error);
        match (self.phase, to) {
            (MovePhase::Planned, MovePhase::Preparing) => {
                next.cleanups =
                    BTreeSet::from([CleanupItem::Publication, CleanupItem::Subscription, CleanupItem::Copy]);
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
                next.target_generation.0 += 1;
            }
            (MovePhase::Verifying, MovePhase::Fencing) if !self.may_be_retired() => {
                next.verified = true;
                // Cutover attempts are counted separately from verification attempts.
                next.attempts = 0;
                next.cleanups.insert(CleanupItem::RetiredSchema);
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
        self.may_be_retired()
            && match self.phase {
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
            }
    }
}
