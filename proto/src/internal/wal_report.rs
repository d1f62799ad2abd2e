//! The WAL positions that an agent reports, so that coordinators can detect a server that was restored
//! to an earlier state. See `docs/explanation/adr/0017-restore-nonces.md`.

use crate::Lsn;
use serde::{Deserialize, Serialize};

/// A primary's flushed WAL position at one time. A crash never lowers that position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalReading {
    pub timeline: u32,
    pub lsn: Lsn,
    /// The agent's clock, which orders the readings of one worker.
    pub unix_ms: i64,
}

/// The readings of an agent's current connection to its server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalReport {
    /// The position before the agent wrote anything. New writes cannot hide a restore from it.
    pub first: WalReading,
    pub latest: WalReading,
}
