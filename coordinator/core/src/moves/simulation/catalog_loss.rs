//! The workers' copies of the catalog, and the faults that need them: coordinators that lose their data
//! or are restored from a backup. The real comparison and recovery plan decide.

use super::bugs::MoveBug;
use super::scenario::INITIAL_SHARDS;
use super::world::MoveWorld;
use crate::catalog::testing::init;
use crate::catalog::{Catalog, CatalogCommand};
use crate::recovery::{CatalogComparison, CatalogStatus, RecoveryError, WorkerCopy, plan_recovery};
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::catalog_copy::{
    CatalogHeader, ClusterHeader, CopyDecision, CopyStatus, RecoverRequest, Takeover,
};
use atoll_proto::internal::catalog_history::TimelineId;
use atoll_proto::internal::moves::{MoveCommand, MoveOperation};
use atoll_proto::{GroupId, WorkerName};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The longest time that a restored catalog runs before a worker with a newer copy responds.
const MAX_UNDETECTED_STEPS: u64 = 300;

/// The agents' copies of the catalog, and the backups of the coordinators.
#[derive(Default)]
pub(super) struct CatalogCopies {
    agents: BTreeMap<GroupId, SimulatedAgent>,
    /// Earlier catalogs of the current job, each with its Raft log index.
    backups: Vec<(Arc<Catalog>, u64)>,
    /// True while a restored catalog runs, so that it is not lost again before its recovery.
    is_restored: bool,
}

struct SimulatedAgent {
    name: WorkerName,
    copy: Arc<Catalog>,
    takeovers: Vec<Takeover>,
}

fn header(catalog: &Catalog) -> CatalogHeader {
    let cluster = ClusterHeader { id: catalog.cluster_id().unwrap().to_owned() };
    CatalogHeader { cluster, version: catalog.version, history: catalog.history.clone() }
}

impl MoveWorld {
    /// Gives every agent the current catalog, and discards the backups of earlier jobs.
    pub(super) fn reset_copies(&mut self) {
        let agent = |group| {
            let name = self.catalog.primary(group).name.clone();
            SimulatedAgent { name, copy: self.catalog.clone(), takeovers: Vec::new() }
        };

        let agents = self.catalog.groups.iter().map(|(id, group)| (*id, agent(group))).collect();
        self.copies = CatalogCopies { agents, ..CatalogCopies::default() };
    }

    /// Offers the current catalog to one agent.
    pub(super) fn send_copy(&mut self, group: GroupId) {
        let Some(agent) = self.copies.agents.get_mut(&group) else { return };
        if agent.copy.version == self.catalog.version && agent.copy.history == self.catalog.history {
            return;
        }

        let decision = header(&agent.copy).decide(&header(&self.catalog));
        if decision == CopyDecision::Store || self.bug == Some(MoveBug::OutdatedCatalogAccepted) {
            agent.copy = self.catalog.clone();
        }
    }

    /// Returns true if the agent stores the change that a command is based on. It waits for that change.
    pub(super) fn may_execute(&mut self, command: &MoveCommand) -> bool {
        if self.bug == Some(MoveBug::CommandBeforeCopy) {
            return true;
        }

        let Some(based_on) = command.based_on else { return true };
        let group = command.spec.group;
        if !self.copies.agents[&group].copy.history.includes(based_on) {
            self.send_copy(group);
        }
        self.copies.agents[&group].copy.history.includes(based_on)
    }

    /// Records a command that an agent has completed, if it is a takeover.
    pub(super) fn record_takeover(&mut self, command: &MoveCommand) {
        let is_takeover = matches!(command.operation, MoveOperation::TakeOver { .. });
        if !is_takeover || self.bug == Some(MoveBug::TakeoverNotRecorded) {
            return;
        }

        let takeover = Takeover { id: command.spec.id, phase_version: command.phase_version };
        self.copies.agents.get_mut(&command.spec.group).unwrap().takeovers.push(takeover);
    }

    /// Sends a copy, takes a backup or loses the catalog, or does nothing.
    pub(super) fn step_copies(&mut self, group: GroupId) -> Result<(), String> {
        // The coordinators are most likely to be lost where that is most dangerous.
        let phase = self.job().phase;
        let loss_period = if phase == MovePhase::Switching { 10 } else { 300 };

        if self.one_in(10) {
            self.send_copy(group);
        }

        if self.copies.is_restored {
            return Ok(());
        }

        // A backup of a cutover looks current until some worker has stored the switch.
        if phase != MovePhase::Fencing && self.one_in(30) {
            self.copies.backups.push((self.catalog.clone(), self.index));
        }

        if self.has_fault(loss_period) {
            self.lose_catalog(group)?;
        }
        Ok(())
    }

    /// Replaces the coordinators by new or restored ones, and recovers them. Only the agent of
    /// `first_group` responds at first.
    fn lose_catalog(&mut self, first_group: GroupId) -> Result<(), String> {
        let newest = self.copies.agents.values().max_by_key(|agent| agent.copy.version).unwrap().name.clone();
        self.timeline = TimelineId(self.timeline.0 + 1);
        self.drop_proposals();

        if self.copies.backups.is_empty() || self.one_in(2) {
            self.start_new_cluster();
        } else {
            self.restore_backup(first_group)?;
        }

        self.recover_catalog(newest)?;
        self.copies.backups.clear();
        self.replace_leaders();
        Ok(())
    }

    fn start_new_cluster(&mut self) {
        let mut catalog = Catalog::default();
        catalog.apply(1, init(INITIAL_SHARDS, 2));
        catalog.cluster.as_mut().unwrap().id = "new".to_owned();

        self.catalog = Arc::new(catalog);
        self.index = 1;
    }

    /// Restores a backup, and lets its leader act unless the first agent reveals that it is outdated.
    fn restore_backup(&mut self, first_group: GroupId) -> Result<(), String> {
        let chosen = self.random_index(self.copies.backups.len());
        (self.catalog, self.index) = self.copies.backups[chosen].clone();

        let is_detected = self.compare(&[first_group]).status(&self.catalog, 0) != CatalogStatus::Current;
        if is_detected && self.bug != Some(MoveBug::OutdatedCatalogAccepted) {
            return Ok(());
        }

        self.replace_leaders();
        self.copies.is_restored = true;
        for _ in 0..self.random_below(MAX_UNDETECTED_STEPS) {
            self.step()?;
        }
        self.copies.is_restored = false;
        Ok(())
    }

    fn compare(&self, groups: &[GroupId]) -> CatalogComparison {
        let mut comparison = CatalogComparison::default();
        for agent in groups.iter().map(|group| &self.copies.agents[group]) {
            let cluster_id = agent.copy.cluster_id().map(str::to_owned);
            let status = CopyStatus { name: agent.name.clone(), cluster_id, position: agent.copy.history.latest() };
            comparison.record(&self.catalog, &status, "", 0);
        }
        comparison
    }

    /// Runs `atoll coordinator recover`. If the copies have diverged, the operator chooses `newest`, the
    /// worker that had the newest copy when the catalog was lost.
    fn recover_catalog(&mut self, newest: WorkerName) -> Result<(), String> {
        let response = |agent: &SimulatedAgent| {
            let copy = WorkerCopy { catalog: Some(Catalog::clone(&agent.copy)), takeovers: agent.takeovers.clone() };
            (agent.name.clone(), copy)
        };
        let responses = self.copies.agents.values().map(response).collect();

        let groups: Vec<GroupId> = self.copies.agents.keys().copied().collect();
        let ahead = self.compare(&groups).workers_ahead(&self.catalog);

        let mut plan = plan_recovery(&self.catalog, &responses, &ahead, &RecoverRequest::default());
        if let Err(RecoveryError::Diverged(_)) = plan {
            let request = RecoverRequest { from: Some(newest), allow_missing: false };
            plan = plan_recovery(&self.catalog, &responses, &ahead, &request);
        }

        let command: Option<CatalogCommand> = plan.map_err(|error| format!("the recovery failed: {error:?}"))?.command;
        if let Some(command) = command {
            self.apply(command);
        }

        let status = self.compare(&groups).status(&self.catalog, 0);
        if status != CatalogStatus::Current {
            return Err(format!("the recovered catalog is {status:?}"));
        }
        Ok(())
    }
}
