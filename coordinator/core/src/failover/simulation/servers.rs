//! A simulated group member: a model of PostgreSQL replication, and an agent that runs the real
//! member rules. An LSN is a count of WAL records. Times are in simulated milliseconds.
//!
//! A generation is one attempt to choose a primary, and an incarnation is one data directory of a
//! worker. A detached standby streams from no primary. Restore nonces are random values that reveal
//! a restore from an older snapshot.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

use super::world::FailoverBug;
use atoll_proto::internal::replication::{
    FailoverTiming, GroupPhase, Incarnation, LocalNonces, LocalState, MemberAction, MemberReport, PostgresState,
    ReplicaId, ReplicationState, WalCompatibility, WalPosition, next_action, should_accept_state,
};
use atoll_proto::{CatalogVersion, Generation, Lsn, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A replication connection counts as lost after this long without traffic.
const CONNECTION_TIMEOUT_MS: u64 = 500;
pub(super) const LEASE_MS: u64 = FailoverTiming::DEFAULT.lease_ms();

/// A WAL record. IDs are unique and WAL grows only by appending or copying, so two WALs with the
/// same record at one position are identical up to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WalRecord {
    /// The latest generation recorded in the WAL up to and including this record.
    pub(super) generation: Generation,
    pub(super) id: u64,
    /// The ID of the client write. `None` for records written by PostgreSQL or the agent.
    pub(super) write: Option<u64>,
}

/// A locally flushed commit that waits for synchronous standbys.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingCommit {
    pub(super) write: u64,
    pub(super) end_lsn: usize,
    pub(super) started_at: u64,
}

pub(super) struct SimulatedMember {
    pub(super) replica: ReplicaId,
    pub(super) wal: Vec<WalRecord>,
    /// The number of WAL records that survive a crash.
    pub(super) flushed: usize,
    pub(super) server: PostgresState,
    /// The persisted `synchronous_standby_names`. `None` blocks all acknowledgements.
    pub(super) synchronous_set: Option<BTreeSet<ReplicaId>>,
    /// The number of replicas that a commit waits for. It is persisted with `synchronous_set`.
    pub(super) synchronous_quorum: u32,
    /// Identifies the server's current run. Connections do not survive a restart.
    pub(super) start_count: u64,
    /// Primary only: each standby's reported flush LSN, and the time of that report.
    pub(super) acked: BTreeMap<ReplicaId, (usize, u64)>,
    pub(super) pending_commits: Vec<PendingCommit>,
    pub(super) diverged: bool,
    /// True if the agent has found that the primary has another system identifier.
    pub(super) is_unrelated: bool,
    /// The server is frozen, as by `SIGSTOP`, until this time.
    pub(super) paused_until: u64,
    /// The disk accepts no write until this time. The server and the agent still respond.
    pub(super) disk_stalled_until: u64,
    pub(super) agent_up: bool,
    pub(super) agent_paused_until: u64,
    /// The agent's persisted replication state.
    pub(super) state: Option<Rc<ReplicationState>>,
    /// The state version whose synchronous set is in effect, and the LSN at which it took effect.
    /// Lost when the agent or the server restarts.
    barrier: Option<(CatalogVersion, usize)>,
    pub(super) lease_renewed_at: u64,
    /// The time of the last renewal of the lease by the standbys.
    standby_renewed_at: u64,
    /// True if a confirmed leader has sent an update since the agent started.
    has_leader_contact: bool,
    /// Standby only: the last time that it was connected to the primary.
    pub(super) connected_at: u64,
    /// The persisted restore nonces.
    nonces: LocalNonces,
    /// The time of a restore from `snapshot`. Hidden from the protocol, which has to detect it.
    pub(super) restored_at: Option<u64>,
    snapshot: Option<DiskSnapshot>,
}

/// A member's persisted state at an earlier time.
#[derive(Clone)]
struct DiskSnapshot {
    replica: ReplicaId,
    wal: Vec<WalRecord>,
    server: PostgresState,
    synchronous_set: Option<BTreeSet<ReplicaId>>,
    synchronous_quorum: u32,
    state: Rc<ReplicationState>,
    nonces: LocalNonces,
}

impl SimulatedMember {
    pub(super) fn new(worker: u64, state: &Rc<ReplicationState>) -> Self {
        let replica = ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) };
        let is_primary = state.primary == replica;
        let first_record = WalRecord { generation: Generation(1), id: 0, write: None };

        Self {
            replica,
            wal: if is_primary { vec![first_record] } else { Vec::new() },
            flushed: usize::from(is_primary),
            server: if is_primary { PostgresState::Primary } else { PostgresState::Unusable { can_rewind: false } },
            synchronous_set: None,
            synchronous_quorum: state.synchronous_quorum,
            start_count: 1,
            acked: BTreeMap::new(),
            pending_commits: Vec::new(),
            diverged: false,
            is_unrelated: false,
            paused_until: 0,
            disk_stalled_until: 0,
            agent_up: true,
            agent_paused_until: 0,
            state: state.workers.contains(&replica.worker).then(|| state.clone()),
            barrier: None,
            lease_renewed_at: 0,
            standby_renewed_at: 0,
            has_leader_contact: false,
            connected_at: 0,
            nonces: LocalNonces::first(replica.incarnation, 0),
            restored_at: None,
            snapshot: None,
        }
    }

    /// Returns false while the server is paused.
    pub(super) fn is_running(&self, now: u64) -> bool {
        now >= self.paused_until
    }

    pub(super) fn is_serving(&self, now: u64) -> bool {
        self.server == PostgresState::Primary && self.is_running(now)
    }

    pub(super) fn is_agent_running(&self, now: u64) -> bool {
        self.agent_up && now >= self.agent_paused_until
    }

    pub(super) fn generation(&self) -> Generation {
        self.wal.last().map_or(Generation(0), |record| record.generation)
    }

    pub(super) fn has_write(&self, write: u64) -> bool {
        self.wal.iter().any(|record| record.write == Some(write))
    }

    pub(super) fn append(&mut self, generation: Generation, id: u64, write: Option<u64>) {
        self.wal.push(WalRecord { generation, id, write });
        self.flushed = self.wal.len();
    }

    fn position(&self, now: u64) -> Option<WalPosition> {
        let is_known = match self.server {
            PostgresState::Detached | PostgresState::Following { .. } | PostgresState::Primary => self.is_running(now),
            PostgresState::Stopped { .. } | PostgresState::Unusable { .. } => false,
        };

        let generation = self.wal[..self.flushed].last()?.generation;
        is_known.then_some(WalPosition { generation, lsn: Lsn(self.flushed as u64) })
    }

    /// Handles a state update. `lease_renewed_at` is set if a confirmed leader sent it.
    pub(super) fn receive_state(
        &mut self,
        received: &Rc<ReplicationState>,
        now: u64,
        lease_renewed_at: Option<u64>,
        random: u64,
        bug: Option<FailoverBug>,
    ) {
        if !self.is_agent_running(now) {
            return;
        }
        // An agent cannot accept a state that it cannot persist.
        if now < self.disk_stalled_until && self.state.as_ref() != Some(received) {
            return;
        }

        self.lease_renewed_at = lease_renewed_at.unwrap_or(self.lease_renewed_at);
        self.has_leader_contact |= lease_renewed_at.is_some();

        let is_accepted = should_accept_state(self.state.as_deref(), received, self.replica);
        if is_accepted || bug == Some(FailoverBug::StaleStateAccepted) {
            let random = if bug == Some(FailoverBug::NonceNotRandom) { 0 } else { random };
            self.nonces = self.nonces.advance(received, self.replica, random);
            self.state = Some(received.clone());
        }
    }

    /// Lets the agent renew its primary's lease from the standbys' replies. Returns true if only they
    /// keep the lease from expiring.
    pub(super) fn renew_lease_from_standbys(&mut self, now: u64, bug: Option<FailoverBug>) -> bool {
        let is_observed = self.is_agent_running(now) && self.is_serving(now);
        let Some(mut state) = self.state.clone().filter(|_| is_observed) else { return false };
        match bug {
            Some(FailoverBug::OneStandbyRenewsLease) => Rc::make_mut(&mut state).synchronous_quorum = 2,
            Some(FailoverBug::OutsiderRenewsLease) => {
                Rc::make_mut(&mut state).synchronous_set.extend(self.acked.keys());
            }
            _ => {}
        }

        let replied_at = self.acked.iter().map(|(replica, (_, acked_at))| (*replica, *acked_at)).collect();
        self.standby_renewed_at = self.standby_renewed_at.max(state.quorum_replied_at(&replied_at).unwrap_or(0));
        now - self.lease_renewed_at > LEASE_MS && now - self.standby_renewed_at <= LEASE_MS
    }

    /// Returns the agent's next action, or `None` if the agent cannot act now.
    pub(super) fn next_agent_action(&self, now: u64, bug: Option<FailoverBug>) -> Option<MemberAction> {
        let state = self.state.as_ref().filter(|_| self.is_agent_running(now))?;
        let local = LocalState {
            replica: self.replica,
            server: self.server,
            position: self.position(now),
            synchronous_set: self.synchronous_set.clone(),
            synchronous_quorum: self.synchronous_quorum,
            restored: self.is_restored(state, bug),
            damaged: false,
            wal_compatibility: self.wal_compatibility(),
            lease_expired: now - self.lease_renewed_at.max(self.standby_renewed_at) > LEASE_MS,
            has_leader_contact: self.has_leader_contact,
        };

        let action = next_action(state, &local);
        match &action {
            MemberAction::Detach if bug == Some(FailoverBug::FencedMemberStreams) && self.should_be_fenced(state) => {
                None
            }
            // A paused server can be killed, but responds to nothing else.
            MemberAction::Stop => Some(action),
            MemberAction::Nothing
            | MemberAction::StartPrimary
            | MemberAction::StartDetached
            | MemberAction::Detach
            | MemberAction::Follow { .. }
            | MemberAction::Promote
            | MemberAction::RecordGeneration
            | MemberAction::ApplySynchronousSet { .. }
            | MemberAction::Rewind { .. }
            | MemberAction::BaseBackup { .. } => self.is_running(now).then_some(action),
        }
    }

    fn wal_compatibility(&self) -> WalCompatibility {
        if self.is_unrelated {
            return WalCompatibility::Unrelated;
        }
        if self.diverged { WalCompatibility::Diverged } else { WalCompatibility::Compatible }
    }

    fn should_be_fenced(&self, state: &ReplicationState) -> bool {
        match state.phase {
            GroupPhase::Fencing { .. } => true,
            GroupPhase::Promoting { candidate } => candidate != self.replica,
            GroupPhase::Steady | GroupPhase::HandingOver { .. } => false,
        }
    }

    /// Executes the local part of an action. Returns the writes whose outcome is now in doubt.
    pub(super) fn execute(&mut self, action: MemberAction, id: u64, bug: Option<FailoverBug>) -> Vec<u64> {
        let state = self.state.clone().unwrap();
        match action {
            MemberAction::Stop => return self.stop(),
            MemberAction::StartPrimary => self.start_as(PostgresState::Primary),
            MemberAction::StartDetached => {
                self.synchronous_set = None;
                self.start_as(PostgresState::Detached);
            }
            MemberAction::Detach => {
                self.flushed = self.wal.len();
                self.server = PostgresState::Detached;
            }
            MemberAction::Follow { worker } => self.server = PostgresState::Following { worker },
            MemberAction::Promote => {
                self.start_as(PostgresState::Primary);
                // The end-of-recovery record. It still carries the old generation.
                self.append(self.generation(), id, None);
            }
            MemberAction::RecordGeneration => {
                self.append(state.generation, id, None);
                return self.pending_commits.drain(..).map(|commit| commit.write).collect();
            }
            MemberAction::ApplySynchronousSet { mut replicas } => {
                if bug == Some(FailoverBug::JoinsSynchronousSetFirst) {
                    replicas.extend(self.acked.keys());
                }
                self.synchronous_set = Some(replicas);
                self.synchronous_quorum = state.synchronous_quorum;
                self.barrier = Some((state.changed_at, self.wal.len()));
            }
            MemberAction::Nothing => {
                let is_current = self.barrier.is_some_and(|(version, _)| version == state.changed_at);
                if self.server == PostgresState::Primary && self.synchronous_set.is_some() && !is_current {
                    self.barrier = Some((state.changed_at, self.wal.len()));
                }
            }
            MemberAction::Rewind { .. } => self.start_overwrite(PostgresState::Unusable { can_rewind: true }),
            MemberAction::BaseBackup { .. } => self.start_overwrite(PostgresState::Unusable { can_rewind: false }),
        }

        Vec::new()
    }

    /// Starts a rewind or a base backup, which leaves the data incomplete.
    fn start_overwrite(&mut self, server: PostgresState) {
        if self.server != server {
            self.wal.truncate(self.wal.len() / 2);
        }

        self.flushed = self.wal.len();
        self.server = server;
    }

    fn start_as(&mut self, server: PostgresState) {
        self.server = server;
        self.start_count += 1;
        self.diverged = false;
        self.acked.clear();
        self.barrier = None;
    }

    /// Stops or crashes the server, which loses its unflushed WAL. Returns the writes of the
    /// pending commits, which are now in doubt.
    pub(super) fn stop(&mut self) -> Vec<u64> {
        self.wal.truncate(self.flushed);
        self.acked.clear();
        self.paused_until = 0;
        self.server = match self.server {
            PostgresState::Primary => PostgresState::Stopped { standby: false },
            PostgresState::Detached | PostgresState::Following { .. } => PostgresState::Stopped { standby: true },
            PostgresState::Stopped { .. } | PostgresState::Unusable { .. } => self.server,
        };

        self.pending_commits.drain(..).map(|commit| commit.write).collect()
    }

    pub(super) fn crash_agent(&mut self) {
        self.agent_up = false;
        self.barrier = None;
        self.has_leader_contact = false;
    }

    /// Erases the data directory and the agent's state. Returns the writes that are now in doubt.
    pub(super) fn wipe(&mut self, incarnation: u64, bug: Option<FailoverBug>) -> Vec<u64> {
        let in_doubt = self.stop();
        self.replace_data(Vec::new(), incarnation, bug);

        self.server = PostgresState::Unusable { can_rewind: false };
        self.state = None;
        self.barrier = None;
        self.has_leader_contact = false;
        in_doubt
    }

    pub(super) fn take_snapshot(&mut self) {
        if matches!(self.server, PostgresState::Unusable { .. }) || self.restored_at.is_some() {
            return;
        }
        let Some(state) = self.state.clone() else { return };

        self.snapshot = Some(DiskSnapshot {
            replica: self.replica,
            wal: self.wal[..self.flushed].to_vec(),
            server: self.server,
            synchronous_set: self.synchronous_set.clone(),
            synchronous_quorum: self.synchronous_quorum,
            state,
            nonces: self.nonces,
        });
    }

    /// Returns true if the snapshot is of the current incarnation, and old enough for its nonces to
    /// reveal a restore. The protocol does not cover more recent snapshots.
    pub(super) fn is_restore_detectable(&self, newest: &ReplicationState) -> bool {
        let own_snapshot = self.snapshot.as_ref().filter(|snapshot| snapshot.replica == self.replica);
        own_snapshot.is_some_and(|snapshot| newest.indicates_restore(self.replica, &snapshot.nonces))
            && self.restored_at.is_none()
    }

    fn is_restored(&self, state: &ReplicationState, bug: Option<FailoverBug>) -> bool {
        bug != Some(FailoverBug::RestoreIgnored) && state.indicates_restore(self.replica, &self.nonces)
    }

    /// Restores the machine from its snapshot, and keeps it down until `until`. Returns the writes
    /// that are now in doubt.
    pub(super) fn restore_snapshot(&mut self, now: u64, until: u64) -> Vec<u64> {
        let in_doubt = self.stop();
        let snapshot = self.snapshot.clone().unwrap();

        self.flushed = snapshot.wal.len();
        self.wal = snapshot.wal;
        self.synchronous_set = snapshot.synchronous_set;
        self.synchronous_quorum = snapshot.synchronous_quorum;
        self.barrier = None;
        self.server = match snapshot.server {
            PostgresState::Primary | PostgresState::Stopped { standby: false } => {
                PostgresState::Stopped { standby: false }
            }
            _ => PostgresState::Stopped { standby: true },
        };

        self.state = Some(snapshot.state);
        self.nonces = snapshot.nonces;

        self.restored_at = Some(now);
        self.paused_until = until;
        self.agent_paused_until = until;
        self.lease_renewed_at = 0;
        self.has_leader_contact = false;
        self.standby_renewed_at = 0;
        in_doubt
    }

    /// Replaces the data directory with a new incarnation, after a base backup or a wipe.
    pub(super) fn replace_data(&mut self, wal: Vec<WalRecord>, incarnation: u64, bug: Option<FailoverBug>) {
        if bug != Some(FailoverBug::WipeKeepsReplicaId) {
            self.replica.incarnation = Incarnation(incarnation);
        }
        self.synchronous_set = None;
        self.nonces = LocalNonces::first(self.replica.incarnation, incarnation);
        self.restored_at = None;
        self.finish_repair(wal);
    }

    /// Completes a rewind or a base backup. The member is then a detached standby with this WAL.
    pub(super) fn finish_repair(&mut self, wal: Vec<WalRecord>) {
        self.flushed = wal.len();
        self.wal = wal;
        self.diverged = false;
        self.server = PostgresState::Detached;
    }

    /// Returns the agent's report, or `None` if the agent is not running or has no state yet.
    pub(super) fn report(&self, now: u64, bug: Option<FailoverBug>) -> Option<MemberReport> {
        let state = self.state.as_ref().filter(|_| self.is_agent_running(now))?;
        let mut server = self.server;
        let mut position = self.position(now);

        let is_fenced = state.phase != GroupPhase::Steady;
        let is_following = matches!(server, PostgresState::Following { .. });
        if bug == Some(FailoverBug::FencedMemberStreams) && is_fenced && is_following {
            server = PostgresState::Detached;
        }
        if bug == Some(FailoverBug::ComparesLsnOnly) && server == PostgresState::Detached {
            position = position.map(|position| WalPosition { generation: Generation(1), ..position });
        }

        let connected = self.acked.iter().filter(|(_, (_, acked_at))| now - acked_at < CONNECTION_TIMEOUT_MS);
        let streaming = connected.clone().map(|(replica, _)| *replica).collect();
        let mut caught_up = BTreeSet::new();
        if let Some((_, barrier_lsn)) = self.barrier {
            let skips_barrier = bug == Some(FailoverBug::LeavesWithoutBarrier)
                || (bug == Some(FailoverBug::RaisesWithoutBarrier) && state.synchronous_quorum > state.write_quorum);
            caught_up = connected
                .filter(|(_, (end_lsn, _))| skips_barrier || *end_lsn >= barrier_lsn)
                .map(|(replica, _)| *replica)
                .collect();
        }

        let barrier = self.barrier.filter(|_| server == PostgresState::Primary);
        let disconnected =
            matches!(server, PostgresState::Following { .. }) && now - self.connected_at > CONNECTION_TIMEOUT_MS;

        Some(MemberReport {
            replica: self.replica,
            generation: state.generation,
            state_version: state.changed_at,
            server,
            position,
            needs_repair: self.diverged,
            synchronous_set_version: barrier.map(|(version, _)| version),
            streaming,
            caught_up,
            age_ms: 0,
            disconnected,
            shutting_down: false,
            restore_nonce: (!matches!(server, PostgresState::Unusable { .. })).then_some(self.nonces.current),
            restored: self.is_restored(state, bug),
            unpromotable: false,
            disk_stalled: now < self.disk_stalled_until,
        })
    }
}
