//! The identity of a replica: its worker, and the incarnation and nonce of its data directory.

use crate::WorkerId;
use serde::{Deserialize, Serialize};

/// Numbers the successive data directories of one worker. The agent chooses a higher number
/// whenever the data is lost or replaced by a base backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub u64);

/// Identifies one copy of a group's data, on the primary or on a standby.
///
/// A worker whose data directory was wiped is a different replica. It does not inherit the previous
/// replica's place in the in-sync set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaId {
    pub worker: WorkerId,
    pub incarnation: Incarnation,
}

/// One nonce in the sequence with which a replica detects that it was restored from a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreNonce {
    /// The incarnation of the data directory that generated the nonce.
    pub incarnation: Incarnation,
    /// The number of earlier nonces in the sequence.
    pub count: u64,
    pub random: u64,
}
