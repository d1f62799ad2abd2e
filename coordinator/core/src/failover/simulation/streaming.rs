//! The data path of the failover simulation: client writes, WAL streaming, synchronous commit,
//! `pg_rewind` and base backups.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

use super::servers::{PendingCommit, SimulatedMember};
use super::world::{FailoverBug, FailoverMessage, FailoverWorld};
use atoll_proto::WorkerId;
use atoll_proto::internal::replication::{GroupPhase, PostgresState, ReplicaId};

impl FailoverWorld {
    pub(super) fn index_of(&self, worker: WorkerId) -> usize {
        worker.0 as usize - 1
    }

    /// Sends a client write to the primary of a possibly stale state. The write is either new, or a
    /// retry of one that is in doubt.
    pub(super) fn write(&mut self) {
        let versions_behind = if self.one_in(3) { self.random_below(6) as usize } else { 0 };
        let view = &self.states[self.states.len().saturating_sub(1 + versions_behind)];
        let to = self.index_of(view.primary.worker);
        if !self.members[to].is_serving(self.now) || self.now < self.members[to].disk_stalled_until {
            return;
        }

        let retry = if self.in_doubt.is_empty() || !self.one_in(4) {
            None
        } else {
            Some(self.random_below(self.in_doubt.len() as u64) as usize)
        };
        let write = match retry {
            Some(position) => self.in_doubt.swap_remove(position),
            None => self.next_id(),
        };

        let id = self.next_id();
        let now = self.now;
        let member = &mut self.members[to];
        let already_applied = retry.is_some() && member.has_write(write);
        let generation = member.generation();

        if already_applied && self.bug == Some(FailoverBug::RetrySkipsWait) {
            let commit = PendingCommit { write, end_lsn: member.wal.len(), started_at: now };
            self.acknowledge(to, commit);
            return;
        }

        // Even a retry that finds its write already applied must write WAL. Otherwise its commit would
        // not wait for the standbys.
        member.append(generation, id, Some(write));
        let end_lsn = member.wal.len();
        member.pending_commits.push(PendingCommit { write, end_lsn, started_at: now });
        self.release_commits(to);
    }

    fn acknowledge(&mut self, index: usize, commit: PendingCommit) {
        self.stats.acknowledged += 1;
        self.oracle.on_acknowledged(&self.members[index], commit, self.states.last().unwrap(), &self.members);
    }

    /// Acknowledges the commits that the synchronous quorum has flushed.
    pub(super) fn release_commits(&mut self, index: usize) {
        let member = &self.members[index];
        let Some(synchronous_set) = &member.synchronous_set else { return };
        if !member.is_serving(self.now) || member.pending_commits.is_empty() {
            return;
        }

        let counted =
            member.acked.iter().filter(|(replica, _)| synchronous_set.contains(replica) && **replica != member.replica);
        let mut flush_lsns: Vec<usize> = counted.map(|(_, (lsn, _))| *lsn).collect();
        flush_lsns.push(usize::MAX);
        flush_lsns.sort_unstable_by(|a, b| b.cmp(a));
        let Some(lsn) = flush_lsns.get(member.synchronous_quorum as usize - 1).copied() else { return };

        let (released, waiting): (Vec<PendingCommit>, Vec<PendingCommit>) =
            member.pending_commits.iter().copied().partition(|commit| commit.end_lsn <= lsn);
        self.members[index].pending_commits = waiting;
        for commit in released {
            self.acknowledge(index, commit);
        }
    }

    /// Cancels a commit's wait for synchronous replication. The commit stays in the primary's WAL,
    /// and its outcome is in doubt.
    pub(super) fn cancel_commit_wait(&mut self) {
        let index = self.random_member();
        let Some(commit) = self.members[index].pending_commits.pop() else { return };
        if self.bug == Some(FailoverBug::CancelledWaitAcknowledged) {
            return self.acknowledge(index, commit);
        }

        self.mark_in_doubt(vec![commit.write]);
    }

    pub(super) fn mark_in_doubt(&mut self, writes: Vec<u64>) {
        self.stats.in_doubt += writes.len() as u64;
        self.in_doubt.extend(writes);
    }

    /// Advances a standby: it receives some WAL, may flush it, and reports its flush LSN.
    pub(super) fn stream(&mut self, index: usize) {
        let PostgresState::Following { worker } = self.members[index].server else { return };
        let from = self.index_of(worker);
        let connected = self.members[from].is_serving(self.now)
            && self.members[index].is_running(self.now)
            && self.is_linked(index, from)
            && self.is_linked(from, index);

        if connected && from != index {
            self.members[index].connected_at = self.now;
            self.receive(index, from);
        }

        let flushes = self.one_in(2);
        let acks_unflushed = self.bug == Some(FailoverBug::UnflushedWalAcknowledged);
        let member = &mut self.members[index];
        if flushes && member.is_running(self.now) && self.now >= member.disk_stalled_until {
            member.flushed = member.wal.len();
        }

        if connected && from != index && !self.members[index].diverged {
            let member = &self.members[index];
            let lsn = if acks_unflushed { member.wal.len() } else { member.flushed };
            self.send(FailoverMessage::FlushAck {
                to: from,
                start_count: self.members[from].start_count,
                replica: member.replica,
                lsn,
            });
        }
    }

    /// Copies up to 4 WAL records to standby `index`, or marks it as diverged if its WAL is not a
    /// prefix of the primary's.
    fn receive(&mut self, index: usize, from: usize) {
        let batch_size = 1 + self.random_below(4) as usize;
        let lsn = self.members[index].wal.len();
        let wal = &self.members[from].wal;
        let is_prefix = lsn == 0 || wal.get(lsn - 1) == self.members[index].wal.last();
        let records: Vec<_> = wal[lsn.min(wal.len())..(lsn + batch_size).min(wal.len())].to_vec();

        let member = &mut self.members[index];
        member.diverged = !is_prefix;
        if is_prefix {
            member.wal.extend(records);
        }
    }

    /// Models a clean shutdown, in which the primary sends its remaining WAL to connected standbys.
    pub(super) fn flush_to_standbys(&mut self, from: usize) {
        for index in 0..self.members.len() {
            let worker = self.members[from].replica.worker;
            if self.members[index].server == (PostgresState::Following { worker }) {
                (0..20).for_each(|_| self.stream(index));
            }
        }
    }

    /// Advances a rewind or a base backup. It may complete or stay in progress, and a rewind may
    /// fail.
    pub(super) fn copy_data(&mut self, index: usize, primary: ReplicaId, is_rewind: bool) {
        let from = self.index_of(primary.worker);
        let expected_generation = self.members[index].state.as_ref().unwrap().generation;
        let completes = self.one_in(4);
        let source = &self.members[from];
        let is_primary =
            source.replica == primary && source.is_serving(self.now) && source.generation() == expected_generation;

        if !is_primary || !self.is_linked(index, from) || !self.is_linked(from, index) || !completes {
            return;
        }

        let wal = source.wal.clone();
        if !is_rewind {
            let incarnation = self.next_incarnation();
            return self.members[index].replace_data(wal, incarnation, self.bug);
        }

        self.stats.rewinds += 1;
        if self.one_in(6) {
            self.members[index].server = PostgresState::Unusable { can_rewind: false };
        } else {
            self.members[index].finish_repair(wal);
        }
    }

    /// Records a standby's flush LSN on the primary, unless the primary has restarted since.
    pub(super) fn receive_flush_ack(&mut self, to: usize, start_count: u64, replica: ReplicaId, lsn: usize) {
        let now = self.now;
        let primary = &mut self.members[to];
        if primary.start_count == start_count && primary.is_serving(now) {
            let ack = primary.acked.entry(replica).or_insert((0, now));
            *ack = (ack.0.max(lsn), now);
        }
    }

    /// Returns true if the group is steady, and every member is in sync, has its assigned role, and
    /// has flushed exactly the primary's WAL.
    pub(super) fn is_recovered(&self) -> bool {
        let state = self.states.last().unwrap();
        let is_healthy = |member: &SimulatedMember| {
            let is_following =
                member.server == PostgresState::Following { worker: state.primary.worker } && !member.diverged;
            let is_serving = member.is_serving(self.now) && member.generation() == state.generation;
            let has_role = if member.replica == state.primary { is_serving } else { is_following };
            has_role && state.in_sync.contains(&member.replica)
        };

        let primary = &self.members[self.index_of(state.primary.worker)];
        let has_primary_wal =
            |member: &SimulatedMember| member.wal == primary.wal && member.flushed == member.wal.len();

        state.phase == GroupPhase::Steady
            && state.synchronous_set == state.in_sync
            && state.repairing.is_none()
            && !state.is_resizing()
            && state.in_sync.len() == state.workers.len()
            && primary.synchronous_set.as_ref() == Some(&state.synchronous_set)
            && state
                .workers
                .iter()
                .map(|worker| &self.members[self.index_of(*worker)])
                .all(|member| is_healthy(member) && has_primary_wal(member))
    }
}
