//! The safety properties that the failover simulation checks:
//!
//! 1. At most one replica acknowledges writes in each generation.
//! 2. A write that starts after a generation's activation is never acknowledged under an older one.
//! 3. An activated primary has every acknowledged write, even one acknowledged after the
//!    activation.
//! 4. The generation never decreases.
//! 5. After recovery, every member has every acknowledged write.
//! 6. An agent keeps a replaced primary running for at most one lease after a successor was chosen,
//!    or after the last message from before that choice arrived. This bounds stale reads.
//! 7. When the write quorum rises, that many in-sync replicas hold every acknowledged write.
//!
//! A generation is one attempt to choose a primary. It is activated when its candidate becomes the
//! primary in the catalog.

use super::servers::{LEASE_MS, PendingCommit, SimulatedMember};
use atoll_proto::Generation;
use atoll_proto::internal::replication::{GroupPhase, MemberAction, PostgresState, ReplicaId, ReplicationState};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct SafetyOracle {
    pub(super) acknowledged: BTreeSet<u64>,
    /// The replica that has acknowledged writes in each generation.
    primaries: BTreeMap<Generation, ReplicaId>,
    /// The activation time of each generation, in milliseconds.
    activations: Vec<(Generation, u64)>,
    /// The time at which the latest candidate was chosen.
    promoted_at: u64,
    /// The time at which each generation's candidate was chosen.
    promotions: BTreeMap<Generation, u64>,
    /// The last time that each replaced primary received a message from before its replacement.
    delayed_deliveries: BTreeMap<ReplicaId, u64>,
    /// The first violation that was found.
    pub(super) violation: Option<String>,
}

impl SafetyOracle {
    fn record_violation(&mut self, error: String) {
        self.violation.get_or_insert(error);
    }

    /// Checks properties 1 to 3 when `acknowledger` acknowledges a commit to its client.
    pub(super) fn on_acknowledged(
        &mut self,
        acknowledger: &SimulatedMember,
        commit: PendingCommit,
        state: &ReplicationState,
        members: &[SimulatedMember],
    ) {
        let PendingCommit { write, end_lsn: _, started_at } = commit;
        let replica = acknowledger.replica;
        let generation = acknowledger.generation();

        if *self.primaries.entry(generation).or_insert(replica) != replica {
            self.record_violation(format!(
                "two primaries acknowledged writes at generation {generation}; the second is {replica:?}"
            ));
        }

        let superseded =
            self.activations.iter().find(|(newer, activated_at)| *newer > generation && started_at > *activated_at);
        if let Some((newer, activated_at)) = superseded {
            self.record_violation(format!(
                "write {write} of generation {generation} started at {started_at} ms, after {newer} was \
                 activated at {activated_at} ms"
            ));
        }

        self.acknowledged.insert(write);
        let replaced = state.phase == GroupPhase::Steady && state.generation > generation;
        let primary = members.iter().find(|member| replaced && member.replica == state.primary);
        let primary = primary.filter(|primary| !self.is_exempt(primary));
        if primary.is_some_and(|primary| !primary.has_write(write)) {
            self.record_violation(format!(
                "acknowledged write {write} of generation {generation} is missing on the new primary"
            ));
        }
    }

    /// Checks properties 3, 4 and 7 when the catalog applies a change.
    pub(super) fn on_state_change(
        &mut self,
        before: &ReplicationState,
        after: &ReplicationState,
        now: u64,
        members: &[SimulatedMember],
    ) {
        if after.generation < before.generation {
            self.record_violation("the generation decreased".to_owned());
        }

        if after.write_quorum > before.write_quorum {
            self.check_write_quorum(after, members);
        }

        if let GroupPhase::Promoting { .. } = after.phase {
            self.promoted_at = now;
            self.promotions.entry(after.generation).or_insert(now);
        }

        let is_activation = after.phase == GroupPhase::Steady && matches!(before.phase, GroupPhase::Promoting { .. });
        if !is_activation {
            return;
        }

        self.activations.push((after.generation, now));
        if let Some(primary) = members.iter().find(|member| member.replica == after.primary)
            && !self.is_exempt(primary)
        {
            self.check_has_all_writes(primary, "the new primary");
        }
    }

    /// Checks property 7. A replica whose data has been lost counts, because no failover relies on it.
    fn check_write_quorum(&mut self, state: &ReplicationState, members: &[SimulatedMember]) {
        let is_intact = |member: &&SimulatedMember| {
            let is_usable = !matches!(member.server, PostgresState::Unusable { .. });
            state.in_sync.contains(&member.replica) && member.restored_at.is_none() && is_usable
        };
        let intact: Vec<&SimulatedMember> = members.iter().filter(is_intact).collect();

        let count_lacking = |write: u64| intact.iter().filter(|member| !member.has_write(write)).count();
        if let Some(write) = self.acknowledged.iter().find(|write| count_lacking(**write) >= state.fencing_quorum()) {
            self.record_violation(format!("a fencing quorum lacks acknowledged write {write}"));
        }
    }

    /// Returns true if the primary was restored from a snapshot after it was chosen. It is exempt
    /// from property 3, because it stops as soon as it detects the restore.
    fn is_exempt(&self, primary: &SimulatedMember) -> bool {
        primary.restored_at.is_some_and(|restored_at| restored_at >= self.promoted_at)
    }

    /// Returns the time at which a successor was chosen, if the member's own state still names it
    /// as the primary.
    fn replaced_at(&self, member: &SimulatedMember) -> Option<u64> {
        let state = member.state.as_ref()?;
        if state.phase != GroupPhase::Steady || state.primary != member.replica {
            return None;
        }

        self.promotions.range(Generation(state.generation.0 + 1)..).next().map(|(_, chosen_at)| *chosen_at)
    }

    /// Exempts the primary of `generation` from property 6, because no record of a successor remains.
    pub(super) fn forget_candidates_after(&mut self, generation: Generation) {
        self.promotions.retain(|chosen_in, _| *chosen_in <= generation);
    }

    /// Records the arrival of a message that may renew the recipient's lease.
    pub(super) fn on_delivery(&mut self, recipient: &SimulatedMember, sent_at: u64, now: u64) {
        if self.replaced_at(recipient).is_some_and(|replaced_at| sent_at <= replaced_at) {
            self.delayed_deliveries.insert(recipient.replica, now);
        }
    }

    /// Checks property 6 when an agent has chosen its next action.
    pub(super) fn on_agent_action(&mut self, member: &SimulatedMember, action: &MemberAction, now: u64) {
        let Some(replaced_at) = self.replaced_at(member) else { return };
        let keeps_running = member.server == PostgresState::Primary && *action != MemberAction::Stop;
        let last_renewal = replaced_at.max(self.delayed_deliveries.get(&member.replica).copied().unwrap_or(0));

        if (keeps_running || *action == MemberAction::StartPrimary) && now > last_renewal + LEASE_MS {
            self.record_violation(format!(
                "{:?} runs as the primary at {now} ms, although it was replaced at {replaced_at} ms",
                member.replica
            ));
        }
    }

    /// Checks property 5.
    pub(super) fn check_final_state(&mut self, state: &ReplicationState, members: &[SimulatedMember]) {
        for member in members.iter().filter(|member| state.workers.contains(&member.replica.worker)) {
            self.check_has_all_writes(member, "the recovered member");
        }
    }

    fn check_has_all_writes(&mut self, member: &SimulatedMember, role: &str) {
        let writes: BTreeSet<u64> = member.wal.iter().filter_map(|entry| entry.write).collect();
        if let Some(lost) = self.acknowledged.difference(&writes).next() {
            self.record_violation(format!("{role} {:?} lacks acknowledged write {lost}", member.replica));
        }
    }
}
