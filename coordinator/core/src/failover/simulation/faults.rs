//! Fault injection for the failover simulation.
//!
//! A fencing quorum is the number of in-sync replicas that a failover needs: N - W + 1 of N, for
//! write quorum W.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

use super::drivers::SimulatedLeader;
use super::world::FailoverWorld;
use crate::failover::ReplicationChange;
use atoll_proto::internal::replication::{GroupPhase, PostgresState, ReplicaId};

impl FailoverWorld {
    pub(super) fn inject_fault(&mut self) {
        let index = self.random_member();
        let now = self.now;

        match self.random_below(14) {
            0 => {
                let in_doubt = self.members[index].stop();
                self.mark_in_doubt(in_doubt);
            }
            // The server is started as a primary without its agent. Restored replicas are excluded,
            // because the protocol cannot guard against that combination.
            1 if self.members[index].server == (PostgresState::Stopped { standby: false })
                && self.members[index].restored_at.is_none() =>
            {
                self.members[index].server = PostgresState::Primary;
                self.members[index].start_count += 1;
            }
            1 => {}
            2 => self.members[index].crash_agent(),
            3 => self.members[index].agent_up = true,
            4 if self.one_in(4) => self.members[index].disk_stalled_until = now + self.random_below(6_000),
            4 => self.members[index].paused_until = now + self.random_below(4_000),
            5 => self.members[index].agent_paused_until = now + self.random_below(6_000),
            6 if self.one_in(4) => self.partition_from_coordinators(index),
            6 => self.partition(),
            7 | 8 => self.cut_links.clear(),
            9 => self.elect_leader(),
            10 => self.force_failover(),
            11 => self.members[index].take_snapshot(),
            12 => self.restore_snapshot(index),
            _ if self.one_in(3) => self.wipe(index),
            _ => {}
        }
    }

    /// Ends all partitions and pauses, restarts all agents, and leaves a single leader.
    pub(super) fn heal(&mut self) {
        self.cut_links.clear();
        for member in &mut self.members {
            member.paused_until = 0;
            member.agent_paused_until = 0;
            member.disk_stalled_until = 0;
            member.agent_up = true;
        }

        let newest = self.states.last().unwrap().clone();
        self.leaders = vec![SimulatedLeader::new(newest, self.now)];
    }

    /// Cuts one link or all links of a node, in one direction or both.
    fn partition(&mut self) {
        let node_count = self.members.len() as u64 + 2;
        let one = self.random_below(node_count) as usize;
        let other = self.random_below(node_count) as usize;
        let isolates = self.one_in(3);
        let two_way = self.one_in(2);

        for node in (0..node_count as usize).filter(|node| isolates || *node == other) {
            self.cut_links.insert((one, node));
            if two_way {
                self.cut_links.insert((node, one));
            }
        }
    }

    /// Cuts all coordinators off from the whole group, or from 2 neighboring members. Those members
    /// still reach each other, so the standbys among them may renew a primary's lease.
    fn partition_from_coordinators(&mut self, first: usize) {
        let count = if self.one_in(2) { self.members.len() } else { 2 };
        for offset in 0..count {
            let member = (first + offset) % self.members.len();
            for leader in 0..self.leaders.len() {
                let node = self.leader_node(leader);
                self.cut_links.extend([(node, member), (member, node)]);
            }
        }
    }

    /// Elects a new leader with no observations. A deposed leader may keep running.
    fn elect_leader(&mut self) {
        let newest = self.states.last().unwrap().clone();
        let replaced = self.random_below(self.leaders.len() as u64) as usize;

        for leader in &mut self.leaders {
            leader.is_stale = true;
        }
        self.leaders[replaced] = SimulatedLeader::new(newest, self.now);
    }

    /// Proposes a switchover to a random member, or a fence (the start of a failover) although the
    /// primary is not suspected.
    fn force_failover(&mut self) {
        let state = self.states.last().unwrap().clone();
        let index = self.random_member();
        let to = self.members[index].replica;
        let change = if self.one_in(2) {
            ReplicationChange::HandOver { to }
        } else {
            ReplicationChange::Fence { preferred: None }
        };

        self.propose(state.changed_at, change);
    }

    /// Wipes a member's data directory, unless the group would then need an operator.
    pub(super) fn wipe(&mut self, index: usize) {
        if !self.can_lose_data(index) {
            return;
        }

        self.stats.wipes += 1;
        self.copies.wipe(index);
        let incarnation = self.next_incarnation();
        let in_doubt = self.members[index].wipe(incarnation, self.bug);
        self.mark_in_doubt(in_doubt);
    }

    /// Restores a member from its snapshot, if the restore is detectable and the group tolerates
    /// it.
    fn restore_snapshot(&mut self, index: usize) {
        let newest = self.states.last().unwrap().clone();
        if !self.members[index].is_restore_detectable(&newest) || !self.can_lose_data(index) {
            return;
        }

        self.stats.restores += 1;
        let until = self.now + 3_000 + self.random_below(3_000);
        let in_doubt = self.members[index].restore_snapshot(self.now, until);
        self.mark_in_doubt(in_doubt);
        self.drop_stale_messages(index);
    }

    /// Returns true if the loss of this member's data is within the protocol's fault model: the
    /// other in-sync replicas are healthy enough to form a fencing quorum.
    fn can_lose_data(&mut self, index: usize) -> bool {
        // A restored catalog may not know which replicas are in sync.
        if self.copies.is_restored() {
            return false;
        }

        let state = self.states.last().unwrap().clone();
        let lost = self.members[index].replica;
        let is_healthy = |replica: &ReplicaId| {
            let member = &self.members[self.index_of(replica.worker)];
            member.replica == *replica
                && !member.diverged
                && member.restored_at.is_none()
                && !matches!(member.server, PostgresState::Unusable { .. })
        };
        let remaining = state.in_sync.iter().filter(|replica| **replica != lost && is_healthy(replica)).count();

        let is_bootstrapping = state.in_sync.len() < state.write_quorum as usize;
        if is_bootstrapping
            || state.repairing.is_some()
            || remaining < state.fencing_quorum()
            || self.has_lost_in_sync_replica()
        {
            return false;
        }

        // Sometimes allow the loss during a promotion, when not every member has the new state yet.
        !matches!(state.phase, GroupPhase::Promoting { .. }) || self.one_in(2)
    }

    /// Returns true if the in-sync replicas that still have their data are fewer than a fencing
    /// quorum.
    pub(super) fn lacks_fencing_quorum(&self) -> bool {
        let state = self.states.last().unwrap();
        let has_data = |replica: &&ReplicaId| {
            let member = &self.members[self.index_of(replica.worker)];
            member.replica == **replica
                && member.restored_at.is_none()
                && !matches!(member.server, PostgresState::Unusable { .. })
        };
        state.in_sync.iter().filter(has_data).count() < state.fencing_quorum()
    }

    /// Returns true if a wiped or restored replica is still in the in-sync set. Another loss would
    /// then be a double fault.
    fn has_lost_in_sync_replica(&self) -> bool {
        let state = self.states.last().unwrap();
        state.in_sync.iter().any(|replica| {
            let member = &self.members[self.index_of(replica.worker)];
            member.replica != *replica || member.restored_at.is_some()
        })
    }
}
