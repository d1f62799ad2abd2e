//! Follows the agents' reports from the listing of the repository to the restore's plan.
//!
//! The planner persists nothing. After a restart, the agents' next reports rebuild its state.

use super::RestoreError;
use super::resolve::{GroupSchemas, Resolution, Unresolved, resolve};
use super::source::{RestoreRequest, RestoreSource, RestoreTarget, format_unix_micros, has_backup_before};
use crate::catalog::{Catalog, FORMAT, RestorePlan, RestoredGroup};
use atoll_proto::internal::archive::{Stanza, StanzaListing};
use atoll_proto::internal::restore::{
    RecoveredData, RecoveryJob, RecoveryState, RecoveryTarget, RestoreInstruction, RestoreReport,
};
use atoll_proto::{GroupId, GroupName, WorkerName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A worker that has not reported for this long is forgotten, and another member of its group takes
/// over its recovery.
const REPORT_TIMEOUT_MS: u64 = 60_000;
/// A failure is final this long after the last new worker reported, even if a group has no agent. That
/// group might have had a newer catalog, which does not need the failed group.
const MISSING_AGENT_TIMEOUT_MS: u64 = 30_000;

const NO_BACKUP: &str = "the repository has no base backup of the group that ended before the target. Choose a \
                         later target; a group that is external or has no [archive] cannot be restored";

/// The state of one attempt to restore a cluster. Times are milliseconds on any monotonic clock.
#[derive(Debug)]
pub struct RestorePlanner {
    request: RestoreRequest,
    attempt: String,
    agents: BTreeMap<WorkerName, AgentState>,
    /// The time of the most recent first report of a worker.
    last_arrival_ms: u64,
    /// Chosen once, so that recoveries are never restarted.
    source: Option<RestoreSource>,
    /// The recovery of each group name, and its worker.
    assignments: BTreeMap<GroupName, Assignment>,
}

#[derive(Debug)]
struct AgentState {
    report: RestoreReport,
    last_seen_ms: u64,
}

#[derive(Debug)]
struct Assignment {
    worker: WorkerName,
    job: RecoveryJob,
}

/// The result of [`RestorePlanner::decide`].
#[derive(Debug, Clone, PartialEq)]
pub enum RestoreStatus {
    /// The progress of each group. Empty until an agent has listed the repository.
    InProgress(BTreeMap<GroupName, GroupProgress>),
    Decided(Box<RestorePlan>),
}

/// The progress of one group's recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum GroupProgress {
    /// No agent of the group has reported.
    NoAgent,
    Running {
        worker: WorkerName,
        progress: String,
    },
    Recovered,
    /// The restore still succeeds if it does not need the group.
    Failed {
        error: String,
    },
}

/// A recovery that has reached the target.
struct FinishedRecovery<'a> {
    assignment: &'a Assignment,
    data: &'a RecoveredData,
    catalog: Option<Catalog>,
}

impl RestorePlanner {
    /// Starts an attempt. `attempt` must be random.
    pub fn new(request: RestoreRequest, attempt: String) -> Self {
        Self {
            request,
            attempt,
            agents: BTreeMap::new(),
            last_arrival_ms: 0,
            source: None,
            assignments: BTreeMap::new(),
        }
    }

    /// Returns the ID of the cluster that is being restored, once it is chosen.
    pub fn source_cluster(&self) -> Option<&str> {
        self.source.as_ref().map(|source| source.cluster_id.as_str())
    }

    /// Records a report, and returns the agent's instruction. It is never `Initialize` or `Activate`,
    /// which only the catalog gives.
    pub fn record(&mut self, report: RestoreReport, now_ms: u64) -> RestoreInstruction {
        let worker = report.worker.clone();
        let group = report.group.clone();
        let has_listed = self.listing(&report).is_some();

        let previous = self.agents.insert(worker.clone(), AgentState { report, last_seen_ms: now_ms });
        if previous.is_none() {
            self.last_arrival_ms = now_ms;
        }
        self.assign(now_ms);

        if !has_listed {
            return RestoreInstruction::List { attempt: self.attempt.clone() };
        }
        match self.assignments.get(&group) {
            Some(assignment) if assignment.worker == worker => RestoreInstruction::Recover(assignment.job.clone()),
            Some(_) | None => RestoreInstruction::Wait,
        }
    }

    /// Returns the plan as soon as every required group is recovered, and the progress until then.
    /// `latest` also waits for the other groups, because a group whose archive ended long ago reaches
    /// that target with a stale catalog.
    ///
    /// # Errors
    ///
    /// Fails once no running recovery and no expected agent can avert a failure.
    pub fn decide(&mut self, now_ms: u64) -> Result<RestoreStatus, RestoreError> {
        self.assign(now_ms);
        if self.source.is_none() {
            return self.check_listings().map(|()| RestoreStatus::InProgress(BTreeMap::new()));
        }

        let mut progress = self.progress();
        let plan = self.plan(&mut progress);

        let awaits_agents = now_ms.saturating_sub(self.last_arrival_ms) < MISSING_AGENT_TIMEOUT_MS;
        let may_change = |group: &GroupProgress| match group {
            GroupProgress::Running { .. } => true,
            GroupProgress::NoAgent => awaits_agents,
            GroupProgress::Recovered | GroupProgress::Failed { .. } => false,
        };
        let is_final = !progress.values().any(may_change);

        match plan {
            Ok(Some(plan)) if is_final || !self.is_latest() => Ok(RestoreStatus::Decided(Box::new(plan))),
            Err(error) if is_final => Err(error),
            Ok(_) | Err(_) => Ok(RestoreStatus::InProgress(progress)),
        }
    }

    fn is_latest(&self) -> bool {
        self.request.target == RestoreTarget::Exact(RecoveryTarget::Latest)
    }

    /// Forgets unresponsive workers, chooses the source cluster, and gives each stanza a worker.
    fn assign(&mut self, now_ms: u64) {
        self.agents.retain(|_, agent| now_ms.saturating_sub(agent.last_seen_ms) < REPORT_TIMEOUT_MS);

        if self.source.is_none() {
            self.source = self.request.choose_source(&self.listings()).ok();
        }
        let Some(source) = &self.source else { return };

        let mut assignments = BTreeMap::new();
        for (group, stanza) in self.stanzas() {
            let Some(worker) = self.choose_worker(stanza) else { continue };
            let job =
                RecoveryJob { attempt: self.attempt.clone(), stanza: stanza.clone(), target: source.target.clone() };
            assignments.insert(group.clone(), Assignment { worker: worker.clone(), job });
        }
        self.assignments = assignments;
    }

    /// Returns the member to recover a stanza: the current one, or else one that has recovered it in an
    /// earlier attempt, or else the first by name.
    fn choose_worker(&self, stanza: &Stanza) -> Option<&WorkerName> {
        let current = self.assignments.get(&stanza.group_name).map(|assignment| &assignment.worker);
        let can_read = |report: &&RestoreReport| match self.listing(report) {
            Some(Ok(listings)) => listings.iter().any(|listing| listing.stanza == *stanza),
            Some(Err(_)) => false,
            None => true,
        };

        let chosen = self.members(&stanza.group_name).filter(can_read).min_by_key(|report| {
            let has_recovery = report.recovery.as_ref().is_some_and(|recovery| recovery.job.stanza == *stanza);
            (current != Some(&report.worker), !has_recovery)
        });
        chosen.map(|report| &report.worker)
    }

    /// Returns the source's stanzas that have a base backup before the target. If a removed group's
    /// name was reused by then, the newer group counts.
    fn stanzas(&self) -> BTreeMap<&GroupName, &Stanza> {
        let Some(source) = &self.source else { return BTreeMap::new() };

        let mut listings = self.listings();
        listings.retain(|listing| {
            listing.stanza.cluster_id == source.cluster_id && has_backup_before(listing, &source.target)
        });
        listings.sort_by_key(|listing| listing.stanza.group);

        let mut stanzas = BTreeMap::new();
        for listing in listings {
            stanzas.insert(&listing.stanza.group_name, &listing.stanza);
        }
        stanzas
    }

    /// Fails if every agent has listed its repository, although no source was chosen.
    fn check_listings(&self) -> Result<(), RestoreError> {
        if self.agents.is_empty() || self.reports().any(|report| self.listing(report).is_none()) {
            return Ok(());
        }
        if let Some(error) = self.reports().find_map(|report| self.listing_error(report)) {
            return Err(error);
        }

        self.request.choose_source(&self.listings()).map(drop)
    }

    fn progress(&self) -> BTreeMap<GroupName, GroupProgress> {
        let group_progress = |group: &GroupName| {
            let Some(assignment) = self.assignments.get(group) else {
                return self.unassigned_progress(group, "its agents' repository lacks the group's stanza");
            };
            let worker = assignment.worker.clone();
            match self.recovery_state(assignment) {
                None => GroupProgress::Running { worker, progress: "starting".to_owned() },
                Some(RecoveryState::Running { progress }) => {
                    GroupProgress::Running { worker, progress: progress.clone() }
                }
                Some(RecoveryState::Recovered(_)) => GroupProgress::Recovered,
                Some(RecoveryState::Failed { error }) => GroupProgress::Failed { error: error.clone() },
            }
        };

        self.stanzas().into_keys().map(|group| (group.clone(), group_progress(group))).collect()
    }

    /// Returns the progress of a group that no worker can recover, which fails with `reason` once its
    /// members have listed their repositories.
    fn unassigned_progress(&self, group: &GroupName, reason: &str) -> GroupProgress {
        if let Some(report) = self.members(group).find(|report| self.listing(report).is_none()) {
            let progress = "listing the repository".to_owned();
            return GroupProgress::Running { worker: report.worker.clone(), progress };
        }

        let Some(report) = self.members(group).next() else { return GroupProgress::NoAgent };
        let error = self.listing_error(report).map_or_else(|| reason.to_owned(), |error| error.to_string());
        GroupProgress::Failed { error }
    }

    /// Returns the plan, or `None` while a required group may still be recovered. Updates `progress`
    /// with what the newest catalog says about the groups.
    fn plan(&self, progress: &mut BTreeMap<GroupName, GroupProgress>) -> Result<Option<RestorePlan>, RestoreError> {
        let recoveries = self.finished_recoveries()?;
        let target = self.request.target.to_string();
        let copies: Vec<&Catalog> = recoveries.iter().filter_map(|recovery| recovery.catalog.as_ref()).collect();
        let Some(newest) = copies.iter().copied().max_by_key(|catalog| catalog.version) else {
            let has_ended =
                |group: &GroupProgress| matches!(group, GroupProgress::Recovered | GroupProgress::Failed { .. });
            if progress.values().any(has_ended) {
                return Err(RestoreError::NoCatalog { target, groups: describe_groups(progress) });
            }
            return Ok(None);
        };

        for (name, stanza) in self.stanzas() {
            if newest.removed_groups.contains_key(&stanza.group) {
                progress.remove(name);
            }
        }
        if self.is_latest() && !self.are_newer_groups_recovered(newest, progress)? {
            return Ok(None);
        }

        let schemas: GroupSchemas<'_> =
            recoveries.iter().map(|recovery| (recovery.assignment.job.stanza.group, &recovery.data.schemas)).collect();
        let needed = match resolve(newest, &copies, &schemas) {
            Ok(resolution) => return Ok(Some(build_plan(target, resolution, &recoveries))),
            Err(Unresolved::Failed(
                error @ (RestoreError::MoveUnresolved { .. } | RestoreError::SchemaMissing { .. }),
            )) if self.is_latest() => {
                return Err(suggest_common_time(newest, &recoveries).unwrap_or(error));
            }
            Err(Unresolved::Failed(error)) => return Err(error),
            Err(Unresolved::Needs(groups)) => groups,
        };

        self.check_needed_groups(newest, needed, progress)?;
        Ok(None)
    }

    /// Fails if one of the `needed` groups of `newest` has failed or has no base backup. Adds a group
    /// without a base backup to `progress`.
    fn check_needed_groups(
        &self,
        newest: &Catalog,
        needed: BTreeSet<GroupId>,
        progress: &mut BTreeMap<GroupName, GroupProgress>,
    ) -> Result<(), RestoreError> {
        let stanzas = self.stanzas();

        for id in needed {
            let name = newest.groups.get(&id).map(|group| &group.name);
            let has_stanza = name.and_then(|name| stanzas.get(name)).is_some_and(|stanza| stanza.group == id);
            let error = match name.and_then(|name| progress.get(name)).filter(|_| has_stanza) {
                Some(GroupProgress::Failed { error }) => error.clone(),
                Some(GroupProgress::NoAgent | GroupProgress::Running { .. } | GroupProgress::Recovered) => continue,
                None => {
                    // An agent of that group may still list another repository.
                    if let Some(name) = name {
                        progress.entry(name.clone()).or_insert_with(|| self.unassigned_progress(name, NO_BACKUP));
                    }
                    NO_BACKUP.to_owned()
                }
            };

            let target = self.request.target.to_string();
            return Err(RestoreError::GroupFailed { group: newest.group_name(id), target, error });
        }

        Ok(())
    }

    /// Returns true if the groups that joined after `catalog` are recovered. Any of them could have a
    /// newer catalog. `progress` must not contain removed groups.
    fn are_newer_groups_recovered(
        &self,
        catalog: &Catalog,
        progress: &BTreeMap<GroupName, GroupProgress>,
    ) -> Result<bool, RestoreError> {
        let mut are_recovered = true;
        for (name, _) in self.stanzas().into_iter().filter(|(_, stanza)| !catalog.groups.contains_key(&stanza.group)) {
            match progress.get(name) {
                None | Some(GroupProgress::Recovered) => {}
                Some(GroupProgress::NoAgent | GroupProgress::Running { .. }) => are_recovered = false,
                Some(GroupProgress::Failed { error }) => {
                    return Err(RestoreError::NewerGroupFailed { group: name.to_string(), error: error.clone() });
                }
            }
        }
        Ok(are_recovered)
    }

    fn finished_recoveries(&self) -> Result<Vec<FinishedRecovery<'_>>, RestoreError> {
        let mut recoveries = Vec::new();
        for (group, assignment) in &self.assignments {
            let Some(RecoveryState::Recovered(data)) = self.recovery_state(assignment) else { continue };
            let catalog = data.catalog.as_ref().map(|copy| parse_catalog(&copy.json)).transpose();
            let catalog =
                catalog.map_err(|reason| RestoreError::UnreadableCatalog { group: group.to_string(), reason })?;

            // The server of a restored cluster may still have the catalog of the cluster that it came from.
            let is_of_source = |catalog: &Catalog| {
                catalog.cluster.as_ref().is_some_and(|cluster| cluster.id == assignment.job.stanza.cluster_id)
            };
            recoveries.push(FinishedRecovery { assignment, data, catalog: catalog.filter(is_of_source) });
        }
        Ok(recoveries)
    }

    /// Returns the state of an assigned recovery. A report for another job or attempt does not count.
    fn recovery_state(&self, assignment: &Assignment) -> Option<&RecoveryState> {
        let recovery = self.agents.get(&assignment.worker)?.report.recovery.as_ref()?;
        (recovery.job == assignment.job).then_some(&recovery.state)
    }

    fn reports(&self) -> impl Iterator<Item = &RestoreReport> {
        self.agents.values().map(|agent| &agent.report)
    }

    fn members(&self, group: &GroupName) -> impl Iterator<Item = &RestoreReport> + use<'_> {
        let group = group.clone();
        self.reports().filter(move |report| report.group == group)
    }

    /// Returns the report's listing, if it is for this attempt.
    fn listing<'a>(&self, report: &'a RestoreReport) -> Option<&'a Result<Vec<StanzaListing>, String>> {
        report.listing.as_ref().filter(|listing| listing.attempt == self.attempt).map(|listing| &listing.stanzas)
    }

    fn listing_error(&self, report: &RestoreReport) -> Option<RestoreError> {
        let error = self.listing(report)?.as_ref().err()?.clone();
        Some(RestoreError::ListingFailed { worker: report.worker.to_string(), error })
    }

    /// Returns the stanzas that any agent has listed, with duplicates.
    fn listings(&self) -> Vec<&StanzaListing> {
        self.reports().filter_map(|report| self.listing(report)?.as_ref().ok()).flatten().collect()
    }
}

fn parse_catalog(json: &str) -> Result<Catalog, String> {
    let catalog: Catalog = serde_json::from_str(json).map_err(|error| error.to_string())?;
    if catalog.format > FORMAT {
        return Err(format!("it has format {}, and this version supports up to {FORMAT}", catalog.format));
    }
    Ok(catalog)
}

fn build_plan(target: String, resolution: Resolution, recoveries: &[FinishedRecovery<'_>]) -> RestorePlan {
    let required_count = resolution.repairs.len();
    let groups = resolution.repairs.into_iter().filter_map(|(id, repairs)| {
        let recovery = recoveries.iter().find(|recovery| recovery.assignment.job.stanza.group == id)?;
        Some(RestoredGroup {
            job: recovery.assignment.job.clone(),
            worker: recovery.assignment.worker.clone(),
            system_identifier: recovery.data.system_identifier.clone(),
            repairs,
            last_commit_unix_micros: recovery.data.last_commit_unix_micros,
            archive_timeout_seconds: recovery.data.archive_timeout_seconds,
        })
    });

    let groups: Vec<RestoredGroup> = groups.collect();
    debug_assert_eq!(groups.len(), required_count, "every group with data has a finished recovery");

    RestorePlan { target, groups, catalog: resolution.catalog }
}

/// Returns an error that names the newest time which the archives of all needed groups reach.
fn suggest_common_time(catalog: &Catalog, recoveries: &[FinishedRecovery<'_>]) -> Option<RestoreError> {
    let with_data = catalog.groups_with_data();
    let is_needed = |group| {
        with_data.contains(&group) || catalog.moves.values().any(|job| job.is_open() && job.involves_group(group))
    };

    let needed = recoveries.iter().filter(|recovery| is_needed(recovery.assignment.job.stanza.group));
    let first_to_end = needed.min_by_key(|recovery| recovery.data.last_commit_unix_micros)?;

    // PostgreSQL stops at a time only if a later commit follows it.
    let time = format_unix_micros(first_to_end.data.last_commit_unix_micros? - 1);
    Some(RestoreError::ArchiveEndsEarly { group: first_to_end.assignment.job.stanza.group_name.to_string(), time })
}

/// Describes each group of a restore that has found no catalog.
fn describe_groups(progress: &BTreeMap<GroupName, GroupProgress>) -> String {
    let descriptions = progress.iter().map(|(group, progress)| match progress {
        GroupProgress::NoAgent => format!("group {group} has no agent"),
        GroupProgress::Running { .. } => format!("group {group} is still recovering"),
        GroupProgress::Recovered => format!("group {group} had not stored a catalog yet, so choose a later target"),
        GroupProgress::Failed { error } => format!("group {group}: {error}"),
    });
    descriptions.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
#[path = "planner_tests.rs"]
mod tests;
