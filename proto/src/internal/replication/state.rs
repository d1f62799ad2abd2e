//! A group's replication state, which the catalog stores and the members act on.
//!
//! Failover is safe because of one invariant: the primary's PostgreSQL counts commit
//! acknowledgements only from replicas in `in_sync`. With N in-sync replicas and a write quorum of
//! W, every acknowledged write is on W of them, so any N - W + 1 of them include one that has it.
//! This covers writes with `quorum` durability. Other writes do not wait for a standby.
//!
//! A replica is *fenced* once it neither serves nor streams under an older generation.

use super::replica::{ReplicaId, RestoreNonce};
use super::size::GroupSize;
use crate::{CatalogVersion, Generation, Lsn, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The end of a replica's WAL, ordered by generation and then by LSN.
///
/// PostgreSQL's timeline IDs cannot replace the generation: each server picks the next ID itself,
/// so two servers that were promoted independently can use the same one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WalPosition {
    /// The latest generation recorded in the WAL itself. A new primary writes it after promotion.
    pub generation: Generation,
    /// The flush LSN.
    pub lsn: Lsn,
}

/// The phase of a group's failover state machine.
///
/// A failover goes from `Steady` through `Fencing` and `Promoting` back to `Steady`. A switchover
/// starts with `HandingOver`. A failed promotion returns to `Fencing` with the next generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all = "snake_case")]
pub enum GroupPhase {
    /// The primary serves at the current generation, and the standbys stream from it.
    Steady,
    /// The primary shuts down cleanly for a switchover. The standbys stream to the end of its WAL.
    HandingOver {
        /// The intended new primary.
        to: ReplicaId,
    },
    /// All members stop streaming and report their WAL positions, so that the most advanced one can
    /// be chosen.
    Fencing {
        /// The candidate to choose among replicas with equal positions. If it is not the old
        /// primary, and the other fenced replicas form a fencing quorum, the old primary is not
        /// considered.
        preferred: Option<ReplicaId>,
    },
    /// The candidate is being promoted. The other members wait.
    Promoting {
        /// The only replica that may ever be the primary of this generation.
        candidate: ReplicaId,
    },
}

impl GroupPhase {
    /// Returns the phase's name in JSON and in CLI output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Steady => "steady",
            Self::HandingOver { .. } => "handing_over",
            Self::Fencing { .. } => "fencing",
            Self::Promoting { .. } => "promoting",
        }
    }
}

/// The replication state of a group with standbys. Only the catalog changes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationState {
    /// The number of in-sync replicas (W) that hold every acknowledged write, including the primary.
    pub write_quorum: u32,
    /// The number of replicas that PostgreSQL should wait for, including the primary. It exceeds
    /// `write_quorum` while that is being raised, and is otherwise equal to it.
    pub synchronous_quorum: u32,
    pub workers: BTreeSet<WorkerId>,
    pub size: GroupSize,
    /// The size that replaces `size` once a fencing quorum has stored this request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_size: Option<GroupSize>,
    /// The group's fencing token. Each attempt to choose a primary increments it.
    pub generation: Generation,
    /// The last activated primary. During a failover this is still the old primary.
    pub primary: ReplicaId,
    pub phase: GroupPhase,
    /// The in-sync replicas, including the primary. Every acknowledged `quorum` write is on
    /// `write_quorum` of them.
    pub in_sync: BTreeSet<ReplicaId>,
    /// The primary and the standbys that its `synchronous_standby_names` should list. This is
    /// `in_sync` without the replicas that are being removed from it.
    pub synchronous_set: BTreeSet<ReplicaId>,
    /// The in-sync replica that may discard its data for `pg_rewind` or a base backup. Only one may
    /// at a time, so that the others still form a fencing quorum.
    pub repairing: Option<ReplicaId>,
    /// The last recorded restore nonce of each in-sync replica: a random value that reveals a data
    /// directory restored from an older snapshot.
    pub restore_nonces: BTreeMap<WorkerId, RestoreNonce>,
    /// The catalog version of the last change. Recording a restore nonce does not count as a
    /// change.
    pub changed_at: CatalogVersion,
}

impl ReplicationState {
    /// Returns the state of a new group that will have `replicas` workers. Only the primary is in sync.
    pub fn initial(primary: ReplicaId, workers: BTreeSet<WorkerId>, replicas: u32, version: CatalogVersion) -> Self {
        let only_primary = BTreeSet::from([primary]);
        let size = GroupSize::of(replicas);

        Self {
            write_quorum: size.write_quorum(),
            synchronous_quorum: size.write_quorum(),
            workers,
            size,
            requested_size: None,
            generation: Generation(1),
            primary,
            phase: GroupPhase::Steady,
            in_sync: only_primary.clone(),
            synchronous_set: only_primary,
            repairing: None,
            restore_nonces: BTreeMap::new(),
            changed_at: version,
        }
    }

    /// Returns the in-sync replicas other than the primary.
    pub fn in_sync_standbys(&self) -> impl Iterator<Item = ReplicaId> + '_ {
        self.in_sync.iter().copied().filter(|replica| *replica != self.primary)
    }

    /// Returns how many in-sync replicas must be fenced before a candidate is chosen: N - W + 1.
    ///
    /// That many include a holder of every acknowledged write, and leave too few to acknowledge
    /// another. A set smaller than the write quorum acknowledges nothing, and must be fenced
    /// completely.
    pub fn fencing_quorum(&self) -> usize {
        let in_sync = self.in_sync.len();
        let write_quorum = self.write_quorum as usize;
        if in_sync < write_quorum { in_sync } else { in_sync - write_quorum + 1 }
    }
}
