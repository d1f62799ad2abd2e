//! Chooses the workers' copy that replaces an outdated or lost catalog.

use crate::catalog::{Catalog, CatalogCommand, Group};
use crate::failover::merge_diverged;
use crate::moves::{MoveJob, MoveSide, MoveSource};
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::catalog_copy::{RecoverRequest, Takeover};
use atoll_proto::internal::catalog_history::CatalogPosition;
use atoll_proto::{Durability, GroupId, MoveId, WorkerId, WorkerName};
use std::collections::{BTreeMap, BTreeSet};

/// The catalog and the takeovers that one responding agent stores.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WorkerCopy {
    /// `None` if the agent has no copy, for example because its disk was replaced.
    pub catalog: Option<Catalog>,
    pub takeovers: Vec<Takeover>,
}

/// The decision of a recovery.
#[derive(Debug, Clone, PartialEq)]
pub struct RecoveryPlan {
    /// The worker whose copy is used. `None` if no responding worker has a newer one than the catalog.
    pub from: Option<WorkerName>,
    /// The workers that did not respond.
    pub missing: Vec<WorkerName>,
    /// The command to commit. `None` if the catalog needs no change.
    pub command: Option<CatalogCommand>,
}

/// The newest copy of one of several histories that have diverged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogBranch {
    /// A worker that stores this copy.
    pub worker: WorkerName,
    pub collections: usize,
    pub api_keys: usize,
    /// The number of shards that have moved or were created in this history only.
    pub moved_shards: usize,
}

/// The reason why no catalog was chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecoveryError {
    /// No responding agent has a copy.
    NoCopies,
    /// These workers did not respond, and may have a newer copy.
    Missing(Vec<WorkerName>),
    /// No copy contains all the others.
    Diverged(Vec<CatalogBranch>),
    /// The requested worker did not respond, has no copy, or has one that a newer copy contains.
    UnusableSource(WorkerName),
    /// These workers belong to another cluster, and this cluster has shards of its own.
    ClusterInUse(Vec<WorkerName>),
}

/// The responding workers' copies of one cluster's catalog.
type Copies<'a> = BTreeMap<&'a WorkerName, &'a Catalog>;

/// Plans the recovery of `local` from the `responses` of the agents. `ahead` has the workers that
/// were seen with a change that `local` lacks, whether or not they still respond.
///
/// # Errors
///
/// Fails unless the newest copy is certain, or the operator's `request` accepts the uncertainty.
pub fn plan_recovery(
    local: &Catalog,
    responses: &BTreeMap<WorkerName, WorkerCopy>,
    ahead: &BTreeMap<WorkerName, CatalogPosition>,
    request: &RecoverRequest,
) -> Result<RecoveryPlan, RecoveryError> {
    let copies = copies_to_recover(local, responses, request)?;
    if copies.is_empty() && (local.workers.is_empty() || !request.allow_missing) {
        return Err(RecoveryError::NoCopies);
    }

    let from = choose_copy(local, &copies, request)?;
    let mut catalog = from.map_or(local, |name| copies[name]).clone();

    let mut expected: BTreeSet<&WorkerName> = catalog.workers.values().map(|worker| &worker.name).collect();
    expected.extend(ahead.keys());
    let missing: Vec<WorkerName> = expected.into_iter().filter(|name| !responses.contains_key(name)).cloned().collect();
    if !missing.is_empty() && !request.allow_missing {
        return Err(RecoveryError::Missing(missing));
    }

    if from.is_none() && ahead.is_empty() {
        return Ok(RecoveryPlan { from: None, missing, command: None });
    }

    for other in copies.values() {
        absorb(&mut catalog, other);
    }
    catalog.history.supersede_all(&local.history);
    for position in ahead.values() {
        catalog.version = catalog.version.max(position.version);
        catalog.history.supersede(*position);
    }
    debug_assert!(copies.values().all(|copy| copy.version <= catalog.version), "no copy has a higher version");

    let is_complete = |(id, job): &(&MoveId, &MoveJob)| has_taken_over(&catalog, **id, job, responses);
    let taken_over = catalog.moves.iter().filter(is_complete).map(|(id, _)| *id).collect();

    let command = CatalogCommand::RecoverCatalog { decided_at: local.version, catalog: Box::new(catalog), taken_over };
    Ok(RecoveryPlan { from: from.cloned(), missing, command: Some(command) })
}

/// Returns the copies of the cluster to recover. A new cluster gives way to the workers' older one.
fn copies_to_recover<'a>(
    local: &Catalog,
    responses: &'a BTreeMap<WorkerName, WorkerCopy>,
    request: &RecoverRequest,
) -> Result<Copies<'a>, RecoveryError> {
    let all = responses.iter().filter_map(|(name, copy)| Some((name, copy.catalog.as_ref()?)));
    let (own, mut foreign): (Copies, Copies) = all.partition(|(_, copy)| copy.cluster_id() == local.cluster_id());

    if foreign.is_empty() {
        return Ok(own);
    }

    if !local.is_new() {
        if own.values().all(|copy| local.history.continues(&copy.history)) {
            return Err(RecoveryError::ClusterInUse(foreign.into_keys().cloned().collect()));
        }
        return Ok(own);
    }

    // Copies of several clusters count as diverged, unless the operator has chosen one.
    if let Some(chosen) = request.from.as_ref().and_then(|name| foreign.get(name)).copied() {
        foreign.retain(|_, copy| copy.cluster_id() == chosen.cluster_id());
    }
    Ok(foreign)
}

/// Returns the worker with the copy to continue, or `None` if `local` contains every copy.
fn choose_copy<'a>(
    local: &Catalog,
    copies: &Copies<'a>,
    request: &RecoverRequest,
) -> Result<Option<&'a WorkerName>, RecoveryError> {
    if copies.values().all(|copy| contains(local, copy)) {
        return Ok(None);
    }

    let is_newest = |copy: &Catalog| copies.values().all(|other| contains(copy, other) || !contains(other, copy));
    if let Some(requested) = &request.from {
        let source = copies.get_key_value(requested).filter(|(_, copy)| is_newest(copy));
        let (name, _) = source.ok_or_else(|| RecoveryError::UnusableSource(requested.clone()))?;
        return Ok(Some(*name));
    }

    let mut newest = Copies::new();
    for (name, copy) in copies {
        if is_newest(copy) && !newest.values().any(|other| contains(other, copy)) {
            newest.insert(name, copy);
        }
    }

    if newest.len() > 1 {
        let branches = newest.keys().map(|name| describe_branch(name, &newest));
        return Err(RecoveryError::Diverged(branches.collect()));
    }
    Ok(newest.into_keys().next())
}

fn contains(catalog: &Catalog, other: &Catalog) -> bool {
    catalog.cluster_id() == other.cluster_id() && catalog.history.continues(&other.history)
}

fn describe_branch(worker: &WorkerName, branches: &Copies) -> CatalogBranch {
    let catalog = branches[worker];
    let others = || branches.iter().filter(|(name, _)| **name != worker).map(|(_, other)| *other);

    let moved = catalog.placements.iter().filter(|(shard, placement)| {
        others().any(|other| other.placements.get(shard).is_none_or(|old| old.generation < placement.generation))
    });

    CatalogBranch {
        worker: worker.clone(),
        collections: catalog.collections.len(),
        api_keys: catalog.keys.len(),
        moved_shards: moved.count(),
    }
}

/// Makes `catalog` replace `other` on its workers. If the two have diverged, the result still respects
/// the changes of `other` whose reversal would destroy entries: failovers, cutovers, and tables that
/// became logged.
fn absorb(catalog: &mut Catalog, other: &Catalog) {
    catalog.version = catalog.version.max(other.version);
    let Some(abandoned) = other.history.latest().filter(|position| !catalog.history.includes(*position)) else {
        return;
    };
    catalog.history.supersede(abandoned);

    for (id, theirs) in &other.collections {
        if let Some(ours) = catalog.collections.get_mut(id)
            && ours.name == theirs.name
            && ours.settings.durability == Durability::Ephemeral
        {
            ours.settings.durability = theirs.settings.durability;
        }
    }

    for (id, theirs) in &other.groups {
        absorb_standbys(catalog, other, *id);

        if let Some(ours) = catalog.groups.get_mut(id)
            && let (Some(our_state), Some(their_state)) = (&ours.replication, &theirs.replication)
        {
            let merged = merge_diverged(our_state, their_state);
            ours.in_sync = merged.in_sync.iter().map(|replica| replica.worker).collect();
            ours.replication = Some(merged);
        }
    }

    for (id, theirs) in &other.moves {
        absorb_cutover(catalog, *id, theirs);
    }
}

/// Adopts the standbys and the replication state that only a diverged catalog has given to a group. Its
/// first worker obeys that state, and may no longer be the primary.
fn absorb_standbys(catalog: &mut Catalog, other: &Catalog, id: GroupId) {
    let theirs = &other.groups[&id];
    let Some(ours) = catalog.groups.get(&id).filter(|ours| ours.name == theirs.name) else { return };

    // IDs are catalog versions, which the two histories may have used for different workers.
    let is_taken = |member: &WorkerId| catalog.workers.get(member).is_some_and(|worker| worker.group != id);
    if ours.replication.is_some() || theirs.replication.is_none() || theirs.members.iter().any(is_taken) {
        return;
    }

    let adopted = Group { state: ours.state, state_changed_at: ours.state_changed_at, ..theirs.clone() };
    catalog.workers.retain(|_, worker| worker.group != id);
    catalog.workers.extend(adopted.members.iter().map(|member| (*member, other.workers[member].clone())));
    catalog.wal_histories.remove(&id);
    catalog.groups.insert(id, adopted);
}

/// Adopts a diverged catalog's record of a job, if its cutover has gone further. A rollback by the
/// record in `catalog` would drop a copy that has become the shard, or leave the source retired.
fn absorb_cutover(catalog: &mut Catalog, id: MoveId, theirs: &MoveJob) {
    let Some(ours) = catalog.moves.get(&id) else { return };

    let is_same_job = ours.token == theirs.token && ours.sources == theirs.sources && ours.targets == theirs.targets;
    let progress = |job: &MoveJob| (job.phase.has_switched(), job.may_be_retired());
    if !is_same_job || ours.phase.has_switched() || progress(theirs) <= progress(ours) {
        return;
    }

    // A later job in `catalog` may have replaced a source. Adopting this one would then undo that job's
    // switch, or give some rows two owners.
    let is_placed = |source: &MoveSource| {
        catalog.placements.get(&source.shard).is_some_and(|placement| placement.generation == source.generation)
    };
    if !theirs.sources.iter().all(is_placed) {
        return;
    }

    if theirs.phase.has_switched() {
        catalog.switch_placements(theirs);
    }
    catalog.moves.insert(id, theirs.clone());
}

/// Returns true if a job is in its cutover, and every target has completed the takeover. The lost
/// catalog may then have switched, so a rollback could discard writes that the targets acknowledged.
fn has_taken_over(catalog: &Catalog, id: MoveId, job: &MoveJob, responses: &BTreeMap<WorkerName, WorkerCopy>) -> bool {
    let takeover = Takeover { id, phase_version: job.changed_at };
    let has_recorded = |group: GroupId| {
        let primary = catalog.groups.get(&group).map(|group| catalog.primary(group));
        let response = primary.and_then(|primary| responses.get(&primary.name));
        response.is_some_and(|response| response.takeovers.contains(&takeover))
    };

    job.phase == MovePhase::Fencing && job.groups(MoveSide::Target).into_iter().all(has_recorded)
}
