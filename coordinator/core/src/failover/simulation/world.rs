//! The state, network and main loop of the failover simulation.
//!
//! A run injects faults for `FAULT_STEPS`, then ends all faults and requires the group to recover.
//!
//! A fenced replica has stopped streaming, so its WAL position is final. A failover needs a fencing
//! quorum of them: N - W + 1 of the N in-sync replicas, for write quorum W.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

use super::catalog_loss::CatalogCopies;
use super::drivers::SimulatedLeader;
use super::oracle::SafetyOracle;
use super::servers::SimulatedMember;
use crate::failover::ReplicationChange;
use atoll_proto::internal::replication::{
    Incarnation, MemberAction, MemberReport, PostgresState, ReplicaId, ReplicationState,
};
use atoll_proto::{CatalogVersion, WorkerId};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The length of the fault phase. A step averages 10 ms, so this is about 30 seconds.
const FAULT_STEPS: u64 = 3_000;
/// The limit for recovery after the faults end, about 2 minutes.
const MAX_RECOVERY_STEPS: u64 = 12_000;
/// The network's capacity in messages. Sending another drops a random one.
const MAX_IN_FLIGHT: usize = 60;

/// The prefix of the error for a liveness failure, as opposed to a safety violation.
pub(super) const STUCK_PREFIX: &str = "the group did not recover";

/// A deliberate protocol bug, which the oracle must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailoverBug {
    /// The leader accepts a fencing quorum that is one replica short.
    FencingQuorumTooSmall,
    /// Members accept a state that is older than their current one.
    StaleStateAccepted,
    /// Members report that they are fenced, but keep streaming.
    FencedMemberStreams,
    /// The leader counts any standby's position as fenced, whichever generation the standby has
    /// persisted.
    StaleReportsCounted,
    /// The catalog accepts changes that were decided on an earlier state.
    NoVersionCheck,
    /// A standby leaves the in-sync set while PostgreSQL still counts it.
    LeavesInSyncSetFirst,
    /// A standby leaves the in-sync set before the remaining replicas have caught up.
    LeavesWithoutBarrier,
    /// PostgreSQL counts a standby that is not in the in-sync set.
    JoinsSynchronousSetFirst,
    /// A wiped member keeps its incarnation, the number that identifies its data directory.
    WipeKeepsReplicaId,
    /// The least advanced fenced replica is promoted.
    LeastAdvancedPromoted,
    /// WAL positions are compared by LSN, ignoring the generation.
    ComparesLsnOnly,
    /// A commit whose wait for standbys was cancelled is acknowledged.
    CancelledWaitAcknowledged,
    /// A retry that finds its write already applied is acknowledged without waiting for standbys.
    RetrySkipsWait,
    /// A standby reports its receive LSN as its flush LSN.
    UnflushedWalAcknowledged,
    /// The preferred candidate is promoted regardless of its position.
    PreferredAlwaysPromoted,
    /// A member does not detect that it was restored from a snapshot.
    RestoreIgnored,
    /// Restore nonces are plain counters without a random part.
    NonceNotRandom,
    /// One standby renews the primary's lease, although the write quorum needs more.
    OneStandbyRenewsLease,
    /// A standby outside the synchronous set renews the primary's lease.
    OutsiderRenewsLease,
    /// Members act on the states of a catalog that has gone back in time, and no coordinator checks.
    OutdatedCatalogAccepted,
    /// A restored leader acts on the group once a single member has confirmed its catalog.
    OneMemberVerifiesCatalog,
    /// A restored leader fences all members at the next generation, which it may have forgotten.
    ForgottenGenerationReused,
    /// A member replaces its data from a primary with another system identifier.
    UnrelatedDataReplaced,
    /// The write quorum rises before PostgreSQL waits for more replicas.
    RaisesWriteQuorumFirst,
    /// The write quorum rises before the added replicas hold the earlier writes.
    RaisesWithoutBarrier,
    /// PostgreSQL waits for fewer replicas before the write quorum has fallen.
    LowersSynchronousQuorumFirst,
}

impl FailoverBug {
    pub(super) const ALL: [Self; 23] = [
        Self::FencingQuorumTooSmall,
        Self::StaleStateAccepted,
        Self::FencedMemberStreams,
        Self::StaleReportsCounted,
        Self::NoVersionCheck,
        Self::LeavesInSyncSetFirst,
        Self::LeavesWithoutBarrier,
        Self::JoinsSynchronousSetFirst,
        Self::WipeKeepsReplicaId,
        Self::LeastAdvancedPromoted,
        Self::ComparesLsnOnly,
        Self::CancelledWaitAcknowledged,
        Self::RetrySkipsWait,
        Self::UnflushedWalAcknowledged,
        Self::PreferredAlwaysPromoted,
        Self::RestoreIgnored,
        Self::NonceNotRandom,
        Self::OneStandbyRenewsLease,
        Self::OutsiderRenewsLease,
        Self::OutdatedCatalogAccepted,
        Self::OneMemberVerifiesCatalog,
        Self::ForgottenGenerationReused,
        Self::UnrelatedDataReplaced,
    ];

    /// The bugs that only a resize exposes.
    pub(super) const RESIZING: [Self; 3] =
        [Self::RaisesWriteQuorumFirst, Self::RaisesWithoutBarrier, Self::LowersSynchronousQuorumFirst];
}

/// Event counts of one or more runs.
#[derive(Debug, Default)]
pub(super) struct FailoverStats {
    pub(super) acknowledged: u64,
    pub(super) in_doubt: u64,
    pub(super) failovers: u64,
    pub(super) hand_overs: u64,
    /// Failovers from a primary that was running, but isolated, unreachable or stalled.
    pub(super) isolations: u64,
    /// Rounds of an agent in which only the standbys kept its primary running.
    pub(super) standby_renewals: u64,
    pub(super) joins: u64,
    pub(super) leaves: u64,
    pub(super) wipes: u64,
    pub(super) nonce_records: u64,
    pub(super) restores: u64,
    pub(super) rewinds: u64,
    pub(super) catalog_restores: u64,
    /// Restored catalogs that were outdated, and were replaced by a member's copy.
    pub(super) catalog_recoveries: u64,
    /// Failovers that started because too few in-sync replicas confirmed a restored catalog.
    pub(super) unverified_fences: u64,
    pub(super) raised_quorums: u64,
    pub(super) lowered_quorums: u64,
    pub(super) removed_workers: u64,
    pub(super) max_recovery_ms: u64,
    /// Runs that ended without a fencing quorum, because one replica was lost while another was
    /// being repaired. Only an operator can resolve that.
    pub(super) needs_operator: u64,
}

impl FailoverStats {
    pub(super) fn add(&mut self, other: Self) {
        let Self {
            acknowledged,
            in_doubt,
            failovers,
            hand_overs,
            isolations,
            standby_renewals,
            joins,
            leaves,
            wipes,
            nonce_records,
            restores,
            rewinds,
            catalog_restores,
            catalog_recoveries,
            unverified_fences,
            raised_quorums,
            lowered_quorums,
            removed_workers,
            max_recovery_ms,
            needs_operator,
        } = other;
        self.acknowledged += acknowledged;
        self.in_doubt += in_doubt;
        self.failovers += failovers;
        self.hand_overs += hand_overs;
        self.isolations += isolations;
        self.standby_renewals += standby_renewals;
        self.joins += joins;
        self.leaves += leaves;
        self.wipes += wipes;
        self.nonce_records += nonce_records;
        self.restores += restores;
        self.rewinds += rewinds;
        self.catalog_restores += catalog_restores;
        self.catalog_recoveries += catalog_recoveries;
        self.unverified_fences += unverified_fences;
        self.raised_quorums += raised_quorums;
        self.lowered_quorums += lowered_quorums;
        self.removed_workers += removed_workers;
        self.needs_operator += needs_operator;
        self.max_recovery_ms = self.max_recovery_ms.max(max_recovery_ms);
    }
}

#[derive(Clone)]
pub(super) enum FailoverMessage {
    /// A coordinator sends the state to a member. `confirmed` means that a quorum of coordinators
    /// has just confirmed it as the latest.
    StateUpdate { from: usize, to: usize, state: Rc<ReplicationState>, confirmed: bool },
    /// A member reports to a leader.
    Report { from: usize, to: usize, report: Box<MemberReport> },
    /// A leader proposes a change to the catalog.
    Proposal { decided_at: CatalogVersion, change: ReplicationChange },
    /// A standby reports its flush LSN to its primary. The message is delivered even if the link
    /// was cut after it was sent.
    FlushAck { to: usize, start_count: u64, replica: ReplicaId, lsn: usize },
}

pub(super) struct FailoverWorld {
    rng_state: u64,
    pub(super) bug: Option<FailoverBug>,
    /// The simulated time in milliseconds.
    pub(super) now: u64,
    /// Every committed replication state, oldest first. The older ones serve as stale views.
    pub(super) states: Vec<Rc<ReplicationState>>,
    pub(super) catalog_version: u64,
    pub(super) copies: CatalogCopies,
    /// True if this run's faults include restores of the catalog.
    pub(super) loses_catalog: bool,
    /// True if this run ends with an emptied worker that founds the group again.
    refounds_group: bool,
    /// True if an operator changes the group's size in this run.
    resizes: bool,
    /// The machines. In a run that resizes, some are outside the group.
    pub(super) members: Vec<SimulatedMember>,
    pub(super) leaders: Vec<SimulatedLeader>,
    /// The `(from, to)` pairs of nodes between which messages are dropped.
    pub(super) cut_links: BTreeSet<(usize, usize)>,
    /// The messages in flight, each with the time at which it was sent.
    network: Vec<(FailoverMessage, u64)>,
    last_id: u64,
    last_incarnation: u64,
    /// The writes with an unknown outcome, which clients may retry.
    pub(super) in_doubt: Vec<u64>,
    pub(super) oracle: SafetyOracle,
    pub(super) stats: FailoverStats,
    /// True once the fault phase has ended.
    healed: bool,
}

impl FailoverWorld {
    /// Creates a group of 3 members with a write quorum of 2. Some seeds get 2 members instead, or
    /// 5 with a write quorum of 3.
    pub(super) fn new(seed: u64, bug: Option<FailoverBug>) -> Self {
        let replicas = match seed % 8 {
            0 => 2,
            1 | 2 => 5,
            _ => 3,
        };
        Self::with_machines(seed, bug, replicas, replicas)
    }

    /// Creates 5 machines, of which 1 or 3 are in the group at first. An operator changes that number.
    pub(super) fn resizing(seed: u64, bug: Option<FailoverBug>) -> Self {
        let replicas = if seed.is_multiple_of(2) { 1 } else { 3 };
        Self { resizes: true, refounds_group: false, ..Self::with_machines(seed, bug, 5, replicas) }
    }

    fn with_machines(seed: u64, bug: Option<FailoverBug>, count: u64, replicas: u64) -> Self {
        let workers = (1..=replicas).map(WorkerId).collect();
        let primary = ReplicaId { worker: WorkerId(1), incarnation: Incarnation(1) };
        let initial = Rc::new(ReplicationState::initial(primary, workers, replicas as u32, CatalogVersion(1)));

        Self {
            rng_state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x1234_5678_9abc_def1,
            bug,
            now: 0,
            catalog_version: 1,
            copies: CatalogCopies::default(),
            loses_catalog: seed % 5 == 2,
            refounds_group: seed % 15 == 1,
            resizes: false,
            members: (1..=count).map(|worker| SimulatedMember::new(worker, &initial)).collect(),
            leaders: (0..2).map(|_| SimulatedLeader::new(initial.clone(), 0)).collect(),
            states: vec![initial],
            cut_links: BTreeSet::new(),
            network: Vec::new(),
            last_id: 0,
            last_incarnation: 1,
            in_doubt: Vec::new(),
            oracle: SafetyOracle::default(),
            stats: FailoverStats::default(),
            healed: false,
        }
    }

    /// Runs the simulation. Fails on a safety violation, or if the group does not recover.
    pub(super) fn run(mut self) -> Result<FailoverStats, String> {
        for _ in 0..FAULT_STEPS {
            self.step()?;
        }

        self.healed = true;
        if self.refounds_group {
            return self.refound_group().map(|()| self.stats);
        }

        self.heal();
        let since = self.now;
        for _ in 0..MAX_RECOVERY_STEPS {
            if self.is_recovered() && !self.copies.is_restored() {
                self.oracle.check_final_state(self.states.last().unwrap(), &self.members);
                self.stats.max_recovery_ms = self.now - since;
                return self.oracle.violation.take().map_or(Ok(self.stats), Err);
            }
            self.step()?;
        }

        if self.lacks_fencing_quorum() {
            self.stats.needs_operator = 1;
            return Ok(self.stats);
        }

        let servers: Vec<_> =
            self.members.iter().map(|member| (member.replica, member.server, member.diverged)).collect();
        Err(format!("{STUCK_PREFIX}: {:?} {servers:?}", self.states.last().unwrap()))
    }

    /// Returns a pseudo-random number in `0..n` (xorshift).
    pub(super) fn random_below(&mut self, n: u64) -> u64 {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        self.rng_state % n
    }

    pub(super) fn one_in(&mut self, n: u64) -> bool {
        self.random_below(n) == 0
    }

    pub(super) fn random_member(&mut self) -> usize {
        self.random_below(self.members.len() as u64) as usize
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn next_incarnation(&mut self) -> u64 {
        self.last_incarnation += 1;
        self.last_incarnation
    }

    /// Returns a leader's node number in the network. Members come first, then leaders.
    pub(super) fn leader_node(&self, leader: usize) -> usize {
        self.members.len() + leader
    }

    pub(super) fn is_linked(&self, from: usize, to: usize) -> bool {
        !self.cut_links.contains(&(from, to))
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += self.random_below(20);

        if self.resizes && !self.healed && self.one_in(400) {
            self.request_resize();
        }
        if self.resizes && self.one_in(5) {
            self.admit_worker();
        }

        match self.random_below(100) {
            0..15 => self.step_leader(),
            15..35 => (0..4).for_each(|_| self.deliver()),
            35..60 => {
                let index = self.random_member();
                self.step_agent(index);
            }
            60..85 => {
                let index = self.random_member();
                self.stream(index);
            }
            85..96 if !self.healed || self.one_in(10) => self.write(),
            96 if !self.healed => self.cancel_commit_wait(),
            97 | 98 if !self.healed => self.inject_fault(),
            99 if self.loses_catalog && !self.healed && self.one_in(15) => self.restore_catalog(),
            99 if self.loses_catalog && !self.healed && self.one_in(8) => self.forget_lone_promotion(),
            99 => (0..3).for_each(|_| self.compare_copy()),
            _ => {}
        }

        self.oracle.violation.take().map_or(Ok(()), Err)
    }

    /// Runs one round of an agent: it executes its next action and reports to all leaders.
    pub(super) fn step_agent(&mut self, index: usize) {
        let id = self.next_id();
        self.stats.standby_renewals += u64::from(self.members[index].renew_lease_from_standbys(self.now, self.bug));

        let mut action = self.members[index].next_agent_action(self.now, self.bug);
        if action.as_ref().is_some_and(|action| self.check_lineage(index, action)) {
            action = self.members[index].next_agent_action(self.now, self.bug);
        }

        if let Some(action) = &action {
            self.oracle.on_agent_action(&self.members[index], action, self.now);
        }
        match action {
            None => {}
            Some(MemberAction::Rewind { from }) if is_overwriting(&self.members[index], true) => {
                self.copy_data(index, from, true)
            }
            Some(MemberAction::BaseBackup { from }) if is_overwriting(&self.members[index], false) => {
                self.copy_data(index, from, false)
            }
            Some(action) => {
                if action == MemberAction::Stop && self.members[index].is_serving(self.now) {
                    self.flush_to_standbys(index);
                }
                let in_doubt = self.members[index].execute(action, id, self.bug);
                self.mark_in_doubt(in_doubt);
            }
        }

        let Some(report) = self.members[index].report(self.now, self.bug) else { return };
        for leader in 0..self.leaders.len() {
            let to = self.leader_node(leader);
            self.send(FailoverMessage::Report { from: index, to, report: Box::new(report.clone()) });
        }
    }

    /// Drops a restored member's flush acknowledgements and pending state updates. The model
    /// assumes that none of them outlasts the restore.
    pub(super) fn drop_stale_messages(&mut self, index: usize) {
        let replica = self.members[index].replica;
        self.network.retain(|(message, _)| match message {
            FailoverMessage::FlushAck { replica: from, .. } => *from != replica,
            FailoverMessage::StateUpdate { to, .. } => *to != index,
            FailoverMessage::Report { .. } | FailoverMessage::Proposal { .. } => true,
        });

        for member in &mut self.members {
            member.acked.remove(&replica);
        }
    }

    /// Drops the messages to and from coordinators, which have all stopped.
    pub(super) fn drop_coordinator_messages(&mut self) {
        self.network.retain(|(message, _)| matches!(message, FailoverMessage::FlushAck { .. }));
    }

    pub(super) fn send(&mut self, message: FailoverMessage) {
        if self.network.len() >= MAX_IN_FLIGHT {
            let lost = self.random_below(MAX_IN_FLIGHT as u64) as usize;
            self.network.swap_remove(lost);
        }

        self.network.push((message, self.now));
    }

    /// Picks a random message, and delivers, drops or duplicates it.
    pub(super) fn deliver(&mut self) {
        if self.network.is_empty() {
            return;
        }

        let index = self.random_below(self.network.len() as u64) as usize;
        let (message, sent_at) = self.network.swap_remove(index);
        if !self.healed && self.one_in(8) {
            return;
        }
        if !self.healed && self.one_in(10) {
            self.network.push((message.clone(), sent_at));
        }

        if let FailoverMessage::StateUpdate { to, .. } | FailoverMessage::FlushAck { to, .. } = &message {
            self.oracle.on_delivery(&self.members[*to], sent_at, self.now);
        }
        match message {
            FailoverMessage::StateUpdate { from, to, state, confirmed } if self.is_linked(from, to) => {
                if !self.stores_change(to, &state) {
                    return;
                }

                let random = self.next_id();
                let lease_renewed_at = confirmed.then_some(self.now);
                self.members[to].receive_state(&state, self.now, lease_renewed_at, random, self.bug);
            }
            FailoverMessage::Report { from, to, report } if self.is_linked(from, to) => {
                let leader = to - self.members.len();
                let now = self.now;
                if let Some(leader) = self.leaders.get_mut(leader) {
                    leader.receive_report(*report, now);
                }
            }
            FailoverMessage::Proposal { decided_at, change } => self.propose(decided_at, change),
            FailoverMessage::FlushAck { to, start_count, replica, lsn } => {
                self.receive_flush_ack(to, start_count, replica, lsn);
                self.release_commits(to);
            }
            FailoverMessage::StateUpdate { .. } | FailoverMessage::Report { .. } => {}
        }
    }
}

/// Returns true if the member has already started a rewind (`can_rewind`) or a base backup.
fn is_overwriting(member: &SimulatedMember, can_rewind: bool) -> bool {
    member.server == PostgresState::Unusable { can_rewind }
}
