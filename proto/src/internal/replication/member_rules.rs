//! The rules by which a group member drives its PostgreSQL server towards the replication state.
//!
//! A member persists each state before it acts on it or reports it, and never accepts an older one
//! ([`should_accept_state`]). The state's generation therefore works as a fencing token: the member
//! never again serves or streams under an older generation.
//!
//! A *confirmed leader* is a coordinator whose Raft leadership a majority has recently confirmed.
//! Its updates renew the primary's *lease*, without which the agent stops the primary. The standbys'
//! replies renew it too: see [`ReplicationState::quorum_replied_at`].

use super::replica::ReplicaId;
use super::state::{GroupPhase, ReplicationState, WalPosition};
use crate::WorkerId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The state of a member's PostgreSQL server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "server", rename_all = "snake_case")]
pub enum PostgresState {
    /// The server is not running.
    Stopped {
        /// True if the server would start as a standby.
        standby: bool,
    },
    /// A standby that streams from no server and has replayed all the WAL that it received.
    Detached,
    /// A standby that streams from `worker`, or is trying to connect to it.
    Following { worker: WorkerId },
    /// The server accepts writes.
    Primary,
    /// The data directory is partly rewound, partly copied or empty.
    Unusable {
        /// True if `pg_rewind` can still repair it. Otherwise it needs a base backup.
        can_rewind: bool,
    },
}

/// The result of comparing a member's WAL with the primary's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalCompatibility {
    /// The WAL is a prefix of the primary's, and the primary still has the rest.
    Compatible,
    /// The WAL contains records that the primary does not have.
    Diverged,
    /// The primary has already removed the next segments: the member lags by more than
    /// `wal_keep_size`.
    WalRemoved,
    /// The primary has lost WAL that it once sent to this member, for example in a restore from a recent
    /// snapshot.
    Ahead,
    /// The data may hold writes, and the primary has another system identifier. The primary started
    /// from an empty data directory.
    Unrelated,
}

impl WalCompatibility {
    /// Returns true if a rewind or a base backup could destroy the last copy of acknowledged writes.
    pub fn must_keep_data(self) -> bool {
        match self {
            Self::Ahead | Self::Unrelated => true,
            Self::Compatible | Self::Diverged | Self::WalRemoved => false,
        }
    }

    /// Returns true if the member needs a rewind or a base backup, and may perform it.
    pub fn needs_repair(self) -> bool {
        self != Self::Compatible && !self.must_keep_data()
    }
}

/// An agent's observations of its own server and lease. The input of [`next_action`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalState {
    pub replica: ReplicaId,
    pub server: PostgresState,
    /// The end of the server's WAL. `None` if it cannot be determined.
    pub position: Option<WalPosition>,
    /// The standbys in `synchronous_standby_names`, plus the primary itself. `None` while the
    /// setting names only a nonexistent standby, which blocks synchronous commits.
    pub synchronous_set: Option<BTreeSet<ReplicaId>>,
    /// The number of replicas that a commit waits for, including the primary. Meaningless without a
    /// synchronous set.
    pub synchronous_quorum: u32,
    /// `Compatible` unless a comparison with the primary has shown otherwise.
    pub wal_compatibility: WalCompatibility,
    /// True if the data directory was restored from an older snapshot. See [`super::LocalNonces`].
    pub restored: bool,
    /// True if the data is presumed corrupt, because the server repeatedly exited before it
    /// accepted a connection.
    pub damaged: bool,
    /// True if the primary's lease has not been renewed for [`super::FailoverTiming::lease_ms`].
    pub lease_expired: bool,
    /// True if an update from a confirmed leader has arrived since the agent started.
    pub has_leader_contact: bool,
}

impl LocalState {
    /// Returns true if the state's synchronous set and synchronous quorum are in effect.
    pub fn has_synchronous_settings_of(&self, state: &ReplicationState) -> bool {
        self.synchronous_set.as_ref() == Some(&state.synchronous_set)
            && self.synchronous_quorum == state.synchronous_quorum
    }
}

/// The next step that an agent executes on its server. Each action can be repeated safely.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberAction {
    Nothing,
    /// Stop the server. A primary first sends its remaining WAL to the standbys, if it can do so
    /// quickly.
    Stop,
    /// Restart a stopped primary as the primary.
    StartPrimary,
    /// Start the server as a detached standby, with no real standby in `synchronous_standby_names`.
    StartDetached,
    /// Stop streaming, and replay the WAL that was already received.
    Detach,
    /// Start streaming from `worker`.
    Follow {
        worker: WorkerId,
    },
    /// Call `pg_promote`. No synchronous standby is configured yet, so no commit is acknowledged.
    Promote,
    /// Write the new generation to the WAL, flush it, and terminate all older client connections.
    ///
    /// Otherwise a commit that precedes the generation record could later be acknowledged by a
    /// standby that lacks the record. That standby's position would show the old generation, and
    /// could lose against a replica without the commit.
    RecordGeneration,
    /// Set `synchronous_standby_names` to exactly these standbys, with the state's synchronous quorum.
    ApplySynchronousSet {
        /// The synchronous set, including the primary itself.
        replicas: BTreeSet<ReplicaId>,
    },
    /// Mark the data as unusable, then run `pg_rewind` against the primary.
    Rewind {
        from: ReplicaId,
    },
    /// Start a new incarnation (which gives the member a new replica ID), then take a base backup
    /// of the primary. The old data is kept until the primary responds, because an operator may
    /// need it for `atoll group accept-loss`.
    BaseBackup {
        from: ReplicaId,
    },
}

/// The role that the replication state assigns to a member.
enum MemberRole {
    Primary,
    /// The replica that is being promoted.
    Candidate,
    /// A member that must neither accept writes nor stream.
    Fenced,
    /// A standby of this primary.
    Standby(ReplicaId),
}

/// Returns true if a member should replace its `current` state with the `received` one.
///
/// Rejecting older states here makes delayed messages harmless. Recording a restore nonce does not
/// change `changed_at`, so a state of the same version is accepted if it has a newer nonce for this
/// replica.
pub fn should_accept_state(
    current: Option<&ReplicationState>,
    received: &ReplicationState,
    replica: ReplicaId,
) -> bool {
    let Some(current) = current else { return true };

    let has_newer_nonce = received.recorded_nonce(replica).is_some_and(|nonce| current.is_newer_nonce(replica, nonce));
    received.changed_at > current.changed_at || (received.changed_at == current.changed_at && has_newer_nonce)
}

/// Returns the next action that moves a member towards its role in `state`.
pub fn next_action(state: &ReplicationState, local: &LocalState) -> MemberAction {
    let action = choose_action(state, local);

    let starts_writing =
        matches!(action, MemberAction::StartPrimary | MemberAction::Promote | MemberAction::RecordGeneration);
    debug_assert!(!(starts_writing && local.restored), "a restored replica never becomes the primary");

    let discards_data = matches!(action, MemberAction::Rewind { .. } | MemberAction::BaseBackup { .. });
    debug_assert!(
        !(discards_data && local.wal_compatibility.must_keep_data()),
        "only an operator discards data that the primary lacks"
    );

    action
}

fn choose_action(state: &ReplicationState, local: &LocalState) -> MemberAction {
    let at_generation = local.position.is_some_and(|position| position.generation == state.generation);
    let lease_expired = local.lease_expired;
    let must_stop = !at_generation || (lease_expired && state.needs_lease());

    match (assigned_role(state, local), local.server) {
        (MemberRole::Primary, PostgresState::Primary) if must_stop => MemberAction::Stop,
        (MemberRole::Primary, PostgresState::Primary) if local.has_synchronous_settings_of(state) => {
            MemberAction::Nothing
        }
        (MemberRole::Primary, PostgresState::Primary) => {
            MemberAction::ApplySynchronousSet { replicas: state.synchronous_set.clone() }
        }
        (MemberRole::Primary, PostgresState::Stopped { standby: false }) if lease_expired => MemberAction::Nothing,
        (MemberRole::Primary, PostgresState::Stopped { standby: false }) => MemberAction::StartPrimary,

        (MemberRole::Candidate, PostgresState::Detached) => MemberAction::Promote,
        (MemberRole::Candidate, PostgresState::Primary) if at_generation => MemberAction::Nothing,
        // A server with synchronous standbys is a former primary, not the freshly promoted standby.
        (MemberRole::Candidate, PostgresState::Primary) if local.synchronous_set.is_some() => MemberAction::Stop,
        (MemberRole::Candidate, PostgresState::Primary) => MemberAction::RecordGeneration,

        // Until a confirmed leader is in contact, the persisted state may come from a restored
        // snapshot and name a replaced primary. Following that primary would let it acknowledge
        // writes. A rewound replica keeps its ID and would count as a synchronous standby. A base
        // backup gets a new ID and is safe.
        (MemberRole::Standby(_), PostgresState::Detached | PostgresState::Unusable { can_rewind: true })
            if !local.has_leader_contact =>
        {
            MemberAction::Nothing
        }
        // Only an operator may discard data whose history the primary does not continue.
        (MemberRole::Standby(_), PostgresState::Detached | PostgresState::Unusable { .. })
            if local.wal_compatibility.must_keep_data() =>
        {
            MemberAction::Nothing
        }
        // A restored replica counts towards no quorum, so it needs no permission to discard its
        // data.
        (MemberRole::Standby(primary), PostgresState::Detached) if local.restored => {
            MemberAction::BaseBackup { from: primary }
        }
        (MemberRole::Standby(primary), PostgresState::Detached) => match local.wal_compatibility {
            WalCompatibility::Compatible => MemberAction::Follow { worker: primary.worker },
            WalCompatibility::Diverged | WalCompatibility::WalRemoved if !may_discard_data(state, local.replica) => {
                MemberAction::Nothing
            }
            WalCompatibility::Diverged => MemberAction::Rewind { from: primary },
            WalCompatibility::WalRemoved => MemberAction::BaseBackup { from: primary },
            WalCompatibility::Ahead | WalCompatibility::Unrelated => MemberAction::Nothing,
        },
        (MemberRole::Standby(primary), PostgresState::Following { worker })
            if worker == primary.worker
                && local.wal_compatibility == WalCompatibility::Compatible
                && !local.restored =>
        {
            MemberAction::Nothing
        }
        (MemberRole::Standby(primary), PostgresState::Stopped { .. })
            if local.damaged && may_discard_data(state, local.replica) && !local.wal_compatibility.must_keep_data() =>
        {
            MemberAction::BaseBackup { from: primary }
        }
        (MemberRole::Standby(primary), PostgresState::Unusable { can_rewind: true }) => {
            MemberAction::Rewind { from: primary }
        }
        (MemberRole::Standby(primary), PostgresState::Unusable { can_rewind: false }) => {
            MemberAction::BaseBackup { from: primary }
        }

        (MemberRole::Fenced | MemberRole::Standby(_), PostgresState::Primary) => MemberAction::Stop,
        (
            MemberRole::Primary | MemberRole::Candidate | MemberRole::Fenced | MemberRole::Standby(_),
            PostgresState::Stopped { .. },
        ) => MemberAction::StartDetached,
        (
            MemberRole::Primary | MemberRole::Candidate | MemberRole::Fenced | MemberRole::Standby(_),
            PostgresState::Following { .. },
        ) => MemberAction::Detach,
        // If the assigned primary is running as a standby, the leader notices and starts a
        // failover.
        (MemberRole::Primary | MemberRole::Fenced, PostgresState::Detached) => MemberAction::Nothing,
        (MemberRole::Primary | MemberRole::Candidate | MemberRole::Fenced, PostgresState::Unusable { .. }) => {
            MemberAction::Nothing
        }
    }
}

/// Returns true if the replica may be rewound or overwritten. An in-sync replica needs permission,
/// because the next failover may need its data, which is unusable during the repair.
fn may_discard_data(state: &ReplicationState, replica: ReplicaId) -> bool {
    !state.in_sync.contains(&replica) || state.repairing == Some(replica)
}

fn assigned_role(state: &ReplicationState, LocalState { replica, restored, .. }: &LocalState) -> MemberRole {
    let role = match state.phase {
        GroupPhase::Steady if state.primary == *replica => MemberRole::Primary,
        GroupPhase::Steady => MemberRole::Standby(state.primary),
        GroupPhase::HandingOver { .. } if state.primary == *replica => MemberRole::Fenced,
        GroupPhase::HandingOver { .. } => MemberRole::Standby(state.primary),
        GroupPhase::Promoting { candidate } if candidate == *replica => MemberRole::Candidate,
        GroupPhase::Promoting { .. } | GroupPhase::Fencing { .. } => MemberRole::Fenced,
    };

    match role {
        // A restored replica may lack acknowledged writes, so it must not become or remain the
        // primary.
        MemberRole::Primary | MemberRole::Candidate if *restored => MemberRole::Fenced,
        MemberRole::Primary | MemberRole::Candidate | MemberRole::Fenced | MemberRole::Standby(_) => role,
    }
}

#[cfg(test)]
#[path = "member_rules_tests.rs"]
mod tests;
