//! The safety properties that the failover simulation checks:
//!
//! 1. At most one replica acknowledges writes in each generation.
//! 2. A write that starts after a generation's activation is never acknowledged under an older one.
//! 3. An activated primary has every acknowledged write, even one acknowledged after the
//!    activation.
//! 4. The generation never decreases.
//! 5. After recovery, every member has every acknowledged write.
//!
//! A generation is one attempt to choose a primary. It is activated when its candidate becomes the
//! primary in the catalog.

use super::servers::{PendingCommit, SimulatedMember};
use atoll_proto::Generation;
use atoll_proto::internal::replication::{GroupPhase, ReplicaId, ReplicationState};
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
        let (replica, generation) = (acknowledger.replica, acknowledger.generation());
        if *self.primaries.entry(generation).or_insert(replica) != replica {
            self.record_violation(format!(
                "two primaries acknowledged writes at generation {generation}; the second is {replica:?}"
            ));
        }
        if let Some((newer, activated_at)) =
            self.activations.iter().find(|(newer, activated_at)| *newer > generation && started_at > *activated_at)
        {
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

    /// Checks properties 3 and 4 when the catalog applies a change.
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
        if let GroupPhase::Promoting { .. } = after.phase {
            self.promoted_at = now;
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

    /// Returns true if the primary was restored from a snapshot after it was chosen. It is exempt
    /// from property 3, because it stops as soon as it detects the restore.
    fn is_exempt(&self, primary: &SimulatedMember) -> bool {
        primary.restored_at.is_some_and(|restored_at| restored_at >= self.promoted_at)
    }

    /// Checks property 5.
    pub(super) fn check_final_state(&mut self, members: &[SimulatedMember]) {
        members.iter().for_each(|member| self.check_has_all_writes(member, "the recovered member"));
    }

    fn check_has_all_writes(&mut self, member: &SimulatedMember, role: &str) {
        let writes: BTreeSet<u64> = member.wal.iter().filter_map(|entry| entry.write).collect();
        if let Some(lost) = self.acknowledged.difference(&writes).next() {
            self.record_violation(format!("{role} {:?} lacks acknowledged write {lost}", member.replica));
        }
    }
}
