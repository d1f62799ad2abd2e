//! Faults of the catalog: coordinators that are restored from a backup, and an emptied worker that
//! starts first and founds the group a second time.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm)]

use super::drivers::SimulatedLeader;
use super::servers::WalRecord;
use super::world::{FailoverBug, FailoverWorld};
use crate::failover::{ReceivedReport, merge_diverged, plan_fence_all};
use crate::recovery::has_compared_quorum;
use atoll_proto::internal::catalog_history::{CatalogHistory, CatalogPosition, TimelineId};
use atoll_proto::internal::replication::{FailoverTiming, MemberAction, PostgresState, ReplicationState};
use atoll_proto::{CatalogVersion, Generation};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The number of rounds in which the members with data face the emptied primary.
const REFOUNDED_ROUNDS: usize = 500;
/// The number of rounds that suffices to detect a failure and to promote a standby.
const LONE_PROMOTION_ROUNDS: usize = 500;

/// A catalog that consists of the group's replication state.
#[derive(Clone)]
struct SimulatedCatalog {
    history: CatalogHistory,
    state: Rc<ReplicationState>,
}

/// The catalog's history, and the members' copies by member index.
#[derive(Default)]
pub(super) struct CatalogCopies {
    timeline: TimelineId,
    /// The history as of each of the world's `states`, except the first.
    histories: Vec<CatalogHistory>,
    members: BTreeMap<usize, SimulatedCatalog>,
    /// The members that the restored coordinators have compared their catalog with. `None` unless the
    /// catalog was restored and some member may still have a newer copy.
    compared: Option<BTreeSet<usize>>,
    /// True once a compared member has revealed that the catalog is outdated.
    is_outdated: bool,
    /// True once the restored leader has begun to act on the group.
    is_verified: bool,
}

impl CatalogCopies {
    fn history(&self) -> CatalogHistory {
        self.histories.last().cloned().unwrap_or_default()
    }

    /// Records the catalog change that produced `state`. New restore nonces are no change.
    pub(super) fn record(&mut self, state: &ReplicationState) {
        let mut history = self.history();
        if history.latest().is_none_or(|latest| latest.version < state.changed_at) {
            history.record(CatalogPosition { timeline: self.timeline, version: state.changed_at });
        }
        self.histories.push(history);
    }

    /// Returns true until every member has been compared with a restored catalog.
    pub(super) fn is_restored(&self) -> bool {
        self.compared.is_some()
    }

    pub(super) fn wipe(&mut self, member: usize) {
        self.members.remove(&member);
    }
}

impl FailoverWorld {
    /// Returns true while the leader may neither change the catalog nor send the state.
    pub(super) fn is_catalog_held(&self) -> bool {
        let is_held = self.copies.is_restored() && (self.copies.is_outdated || !self.copies.is_verified);
        is_held && self.bug != Some(FailoverBug::OutdatedCatalogAccepted)
    }

    /// Offers a member the current catalog, and returns true if it then stores the change behind `state`.
    pub(super) fn stores_change(&mut self, index: usize, state: &ReplicationState) -> bool {
        if !self.loses_catalog {
            return true;
        }

        if self.members[index].is_agent_running(self.now) {
            self.send_copy(index);
        }

        let Some(based_on) = self.copies.history().position_of(state.changed_at) else { return true };
        let is_stored = self.copies.members.get(&index).is_some_and(|copy| copy.history.includes(based_on));
        is_stored || self.bug == Some(FailoverBug::OutdatedCatalogAccepted)
    }

    fn send_copy(&mut self, index: usize) {
        let current = SimulatedCatalog { history: self.copies.history(), state: self.states.last().unwrap().clone() };

        let is_accepted = match self.copies.members.get(&index) {
            Some(stored) => current.history.continues(&stored.history),
            // An emptied worker cannot register under the name of an in-sync replica.
            None => !self.is_catalog_held(),
        };
        if is_accepted {
            self.copies.members.insert(index, current);
        }
    }

    /// Restores the coordinators from a backup. Some agents start much later, and one worker may have
    /// lost its disk.
    pub(super) fn restore_catalog(&mut self) {
        let has_restored_member = self.members.iter().any(|member| member.restored_at.is_some());
        if self.copies.is_restored() || has_restored_member || self.states.len() < 3 {
            return;
        }

        if self.one_in(3) {
            let index = self.random_member();
            self.wipe(index);
        }
        for index in 0..self.members.len() {
            if self.one_in(2) {
                self.members[index].crash_agent();
            }
        }

        let kept = 2 + self.random_below(self.states.len() as u64 - 2) as usize;
        self.truncate_catalog(kept);
    }

    /// Promotes an in-sync standby while all other members are down, if that is possible. Then restores
    /// the catalog from before that failover, and starts only the others.
    pub(super) fn forget_lone_promotion(&mut self) {
        let before = self.states.last().unwrap().clone();
        let Some(standby) = before.in_sync_standbys().next() else { return };
        let has_restored_member = self.members.iter().any(|member| member.restored_at.is_some());
        if self.copies.is_restored() || has_restored_member || self.states.len() < 2 || before.fencing_quorum() > 1 {
            return;
        }

        let kept = self.states.len();
        let promoted = self.index_of(standby.worker);
        self.heal();
        self.keep_only_agents(|index| index == promoted);
        self.run_protocol(LONE_PROMOTION_ROUNDS);

        self.keep_only_agents(|index| index != promoted);
        self.truncate_catalog(kept);
    }

    /// Starts the selected members' agents, and crashes the other members.
    fn keep_only_agents(&mut self, is_selected: impl Fn(usize) -> bool) {
        for index in 0..self.members.len() {
            if is_selected(index) {
                self.members[index].agent_up = true;
            } else {
                self.members[index].crash_agent();
                let in_doubt = self.members[index].stop();
                self.mark_in_doubt(in_doubt);
            }
        }
    }

    /// Runs the leader, the network and the members without new faults or writes.
    fn run_protocol(&mut self, rounds: usize) {
        for round in 0..rounds {
            self.now += 10;
            self.step_leader();
            (0..8).for_each(|_| self.deliver());
            self.step_agent(round % self.members.len());
            self.stream(round % self.members.len());
        }
    }

    /// Restarts the coordinators with only the first `kept` states.
    fn truncate_catalog(&mut self, kept: usize) {
        self.states.truncate(kept);
        self.copies.histories.truncate(kept - 1);
        self.catalog_version = self.states.last().unwrap().changed_at.0;

        self.copies.timeline = TimelineId(self.copies.timeline.0 + 1);
        self.copies.compared = Some(BTreeSet::new());
        self.copies.is_outdated = false;
        self.copies.is_verified = false;
        self.stats.catalog_restores += 1;
        self.restart_coordinators();
    }

    fn restart_coordinators(&mut self) {
        let newest = self.states.last().unwrap().clone();
        let now = self.now;
        self.leaders.fill_with(|| SimulatedLeader::new(newest.clone(), now));
        self.drop_coordinator_messages();
    }

    /// Compares a restored catalog with one member's copy. Once all have responded, the operator
    /// recovers an outdated catalog.
    pub(super) fn compare_copy(&mut self) {
        if !self.copies.is_restored() {
            return;
        }

        let index = self.random_member();
        if !self.members[index].is_agent_running(self.now) {
            return;
        }

        let history = self.copies.history();
        let is_ahead = self.copies.members.get(&index).is_some_and(|copy| !history.continues(&copy.history));
        self.copies.is_outdated |= is_ahead;

        let compared = self.copies.compared.as_mut().unwrap();
        compared.insert(index);
        let compared = compared.clone();

        let has_confirmed = |index: usize| compared.contains(&index) && self.copies.members.contains_key(&index);
        let has_quorum =
            has_compared_quorum(self.states.last().unwrap(), |worker| has_confirmed(self.index_of(worker)));
        self.copies.is_verified |= has_quorum || self.bug == Some(FailoverBug::OneMemberVerifiesCatalog);

        if compared.len() < self.members.len() {
            self.fence_unverified_group(&compared);
            return;
        }

        self.copies.compared = None;
        if self.copies.is_outdated {
            self.recover_catalog();
        }

        // The only member that knew of a later candidate may have lost its disk. The operator accepts that.
        if self.copies.is_outdated || !has_quorum {
            self.oracle.forget_candidates_after(self.states.last().unwrap().generation);
        }
    }

    /// Fails over without the members that have not been compared, if the others allow that.
    fn fence_unverified_group(&mut self, compared: &BTreeSet<usize>) {
        if self.copies.is_verified || self.copies.is_outdated {
            return;
        }

        let confirmed = compared.iter().filter(|index| self.copies.members.contains_key(index));
        let reports = confirmed.filter_map(|index| self.members[*index].report(self.now, self.bug));
        let state = self.states.last().unwrap().clone();
        let reports = reports.filter(|report| state.workers.contains(&report.replica.worker));
        let reports: Vec<ReceivedReport> = reports.map(|report| ReceivedReport { report, age_ms: 0 }).collect();

        let Some(change) = plan_fence_all(&state, &reports, FailoverTiming::DEFAULT) else { return };
        self.copies.is_verified = true;
        self.propose(state.changed_at, change);
    }

    /// Continues from the newest copy, or from a random one of several that have diverged.
    fn recover_catalog(&mut self) {
        let copies: Vec<SimulatedCatalog> = self.copies.members.values().cloned().collect();
        let is_newest = |copy: &&SimulatedCatalog| {
            copies.iter().all(|other| copy.history.continues(&other.history) || !other.history.continues(&copy.history))
        };
        let newest: Vec<&SimulatedCatalog> = copies.iter().filter(is_newest).collect();
        let chosen = newest[self.random_below(newest.len() as u64) as usize];

        let mut history = chosen.history.clone();
        let mut state = ReplicationState::clone(&chosen.state);
        for other in &copies {
            if !history.continues(&other.history) {
                state = merge_diverged(&state, &other.state);
                history.supersede_all(&other.history);
            }
        }
        history.supersede_all(&self.copies.history());

        self.catalog_version = history.latest().unwrap().version.0 + 1_000;
        state.changed_at = CatalogVersion(self.catalog_version);
        history.record(CatalogPosition { timeline: self.copies.timeline, version: state.changed_at });

        self.copies.histories.push(history);
        self.states.push(Rc::new(state));
        self.stats.catalog_recoveries += 1;
        self.restart_coordinators();
    }

    /// Models an agent's check of the system identifier before it overwrites its data. The first WAL
    /// record stands for the identifier.
    pub(super) fn check_lineage(&mut self, index: usize, action: &MemberAction) -> bool {
        let (MemberAction::Rewind { from } | MemberAction::BaseBackup { from }) = action else { return false };

        let source = self.members[self.index_of(from.worker)].wal.first();
        let roots = source.zip(self.members[index].wal.first());
        let is_unrelated = roots.is_some_and(|(theirs, ours)| theirs.id != ours.id);

        self.members[index].is_unrelated = is_unrelated && self.bug != Some(FailoverBug::UnrelatedDataReplaced);
        self.members[index].is_unrelated
    }

    /// Empties one worker, and makes it the first member of a group that the catalog has forgotten.
    /// Fails if an acknowledged write that was still on a disk is destroyed afterwards.
    pub(super) fn refound_group(&mut self) -> Result<(), String> {
        let founder = self.random_member();
        let incarnation = self.next_incarnation();
        let root = WalRecord { generation: Generation(1), id: self.next_id(), write: None };

        self.members[founder].wipe(incarnation, None);
        self.members[founder].finish_repair(vec![root]);
        self.members[founder].server = PostgresState::Primary;

        // The worst case: no copy of the catalog reveals that the group has existed before.
        self.loses_catalog = false;
        self.copies = CatalogCopies::default();
        self.catalog_version += 1_000_000;

        let ReplicationState { workers, size, .. } = ReplicationState::clone(&self.states[0]);
        let version = CatalogVersion(self.catalog_version);
        let initial = ReplicationState::initial(self.members[founder].replica, workers, size.replicas, version);
        self.states = vec![Rc::new(initial)];
        self.heal();
        self.drop_coordinator_messages();

        let before = self.writes_on_disk();
        self.run_protocol(REFOUNDED_ROUNDS);

        match before.difference(&self.writes_on_disk()).next() {
            Some(lost) => Err(format!("the emptied primary destroyed the last copy of acknowledged write {lost}")),
            None => Ok(()),
        }
    }

    fn writes_on_disk(&self) -> BTreeSet<u64> {
        let records = self.members.iter().flat_map(|member| &member.wal[..member.flushed]);
        records.filter_map(|record| record.write).filter(|write| self.oracle.acknowledged.contains(write)).collect()
    }
}
