//! The report from which the leader makes its failover decisions.

use super::member_rules::PostgresState;
use super::replica::{ReplicaId, RestoreNonce};
use super::state::WalPosition;
use crate::{CatalogVersion, Generation};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A member's description of its own state, in response to a [`super::StateUpdate`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    pub replica: ReplicaId,
    /// The generation of the member's persisted replication state. The member never again serves or
    /// streams under an older generation.
    pub generation: Generation,
    /// The `changed_at` of the member's persisted replication state. 0 if it has none.
    pub state_version: CatalogVersion,
    pub server: PostgresState,
    /// The end of the member's WAL. `None` if it cannot be determined.
    pub position: Option<WalPosition>,
    /// True if the data needs `pg_rewind` or a base backup: the WAL has diverged from the
    /// primary's, the primary has removed WAL that this member needs, or the server does not start.
    pub needs_repair: bool,
    /// Primary only: the `changed_at` of the replication state whose synchronous set and quorum are
    /// in effect in PostgreSQL. `caught_up` refers to them. `None` until they are in effect.
    pub synchronous_set_version: Option<CatalogVersion>,
    /// Primary only: the connected standbys.
    pub streaming: BTreeSet<ReplicaId>,
    /// Primary only: the connected standbys that have flushed all WAL written before the
    /// synchronous set and quorum took effect.
    pub caught_up: BTreeSet<ReplicaId>,
    /// The age of this report when it was sent. It grows while the server hangs, because the agent
    /// cannot refresh the report.
    pub age_ms: u64,
    /// True if the member is configured to stream but has no connection to the primary.
    pub disconnected: bool,
    /// True if the agent was asked to stop and is waiting for a switchover.
    pub shutting_down: bool,
    /// The current restore nonce, a random value that reveals a restored data directory. `None`
    /// while the data directory is incomplete.
    pub restore_nonce: Option<RestoreNonce>,
    /// True if the data directory was restored from an older snapshot. It may lack writes that it
    /// acknowledged, so it does not count towards the replicas that a failover must fence.
    pub restored: bool,
    /// True if the server's configuration or WAL replay would prevent fencing or promotion.
    pub unpromotable: bool,
    /// True if the server cannot flush its WAL, although it may still respond to queries.
    pub disk_stalled: bool,
}

impl MemberReport {
    /// Returns a report with an age of zero, no standbys and no flags set.
    pub fn new(
        replica: ReplicaId,
        generation: Generation,
        server: PostgresState,
        position: Option<WalPosition>,
    ) -> Self {
        Self {
            replica,
            generation,
            state_version: CatalogVersion(0),
            server,
            position,
            needs_repair: false,
            synchronous_set_version: None,
            streaming: BTreeSet::new(),
            caught_up: BTreeSet::new(),
            age_ms: 0,
            disconnected: false,
            shutting_down: false,
            restore_nonce: None,
            restored: false,
            unpromotable: false,
            disk_stalled: false,
        }
    }
}
