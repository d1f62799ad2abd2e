//! Decides from the recovered schemas whether each open move is rolled back or forward.
//!
//! A group is needed only if it ends up with data, or if a decision depends on its schemas. A restore
//! therefore succeeds without a move's new target, or without a lost source that still awaits cleanup.

use super::RestoreError;
use crate::catalog::{Catalog, Placement};
use crate::moves::{MoveJob, MoveSide};
use atoll_proto::internal::agent::shard_schema;
use atoll_proto::internal::moves::{MoveSource, MoveTarget, retired_schema};
use atoll_proto::internal::restore::SchemaRepairs;
use atoll_proto::{Generation, GroupId, MoveId};
use std::collections::{BTreeMap, BTreeSet};

/// The schema names of each recovered group.
pub(super) type GroupSchemas<'a> = BTreeMap<GroupId, &'a BTreeSet<String>>;

/// A catalog whose placements match the recovered servers once the repairs are applied.
#[derive(Debug, PartialEq)]
pub(super) struct Resolution {
    pub(super) catalog: Catalog,
    /// Has an entry for exactly the groups to restore.
    pub(super) repairs: BTreeMap<GroupId, SchemaRepairs>,
}

/// The reason why there is no [`Resolution`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unresolved {
    /// These groups must be recovered first.
    Needs(BTreeSet<GroupId>),
    Failed(RestoreError),
}

/// Resolves the open moves of `newest`. `copies` are the catalogs of all recovered groups.
pub(super) fn resolve(
    newest: &Catalog,
    copies: &[&Catalog],
    schemas: &GroupSchemas<'_>,
) -> Result<Resolution, Unresolved> {
    if newest.placements.is_empty() {
        return Err(Unresolved::Failed(RestoreError::NotPlaced));
    }

    let mut resolver = MoveResolver { catalog: newest.clone(), copies, schemas, repairs: BTreeMap::new() };
    resolver.require(newest.groups_with_data())?;
    for (id, job) in newest.moves.iter().filter(|(_, job)| job.is_open()) {
        resolver.resolve_move(*id, job)?;
    }

    resolver.finish()
}

struct MoveResolver<'a> {
    catalog: Catalog,
    copies: &'a [&'a Catalog],
    schemas: &'a GroupSchemas<'a>,
    repairs: BTreeMap<GroupId, SchemaRepairs>,
}

impl MoveResolver<'_> {
    fn resolve_move(&mut self, id: MoveId, job: &MoveJob) -> Result<(), Unresolved> {
        // A source with its original name accepts writes, so a copy may lack rows until the switch.
        let accepts_writes = job.sources.iter().any(|source| self.has_schema(source.group, &source.schema()));
        if job.phase.has_switched() || (job.is_pending() && !accepts_writes) {
            self.require(job.groups(MoveSide::Target))?;
            if let Some(generation) = self.takeover_generation(job) {
                self.roll_forward(id, job, generation);
                return Ok(());
            }
        }

        self.roll_back(id, job)
    }

    /// Returns the generation with which all targets have taken over, if they have. Each retry of the
    /// cutover uses a higher one, which the catalog copy may not know yet.
    fn takeover_generation(&self, job: &MoveJob) -> Option<Generation> {
        let has_all = |generation: &Generation| {
            job.targets.iter().all(|target| self.has_schema(target.group, &shard_schema(target.shard, *generation)))
        };

        let generations = self.target_generations(job.targets.first()?, job.target_generation);
        generations.into_iter().filter(has_all).max()
    }

    /// Returns the generations from `lowest` upwards that the target's shard has on its group.
    fn target_generations(&self, target: &MoveTarget, lowest: Generation) -> Vec<Generation> {
        let parse = |schema: &String| {
            let generation = Generation(schema.rsplit_once("_g")?.1.parse().ok()?);
            (generation >= lowest && *schema == shard_schema(target.shard, generation)).then_some(generation)
        };

        self.schemas.get(&target.group).map(|schemas| schemas.iter().filter_map(parse).collect()).unwrap_or_default()
    }

    fn roll_forward(&mut self, id: MoveId, job: &MoveJob, target_generation: Generation) {
        if !job.phase.has_switched() {
            let switched = MoveJob { target_generation, changed_at: self.catalog.version, ..job.clone() };
            self.catalog.switch_placements(&switched);
        }

        for source in &job.sources {
            for schema in [retired_schema(id, &source.schema()), source.schema()] {
                self.drop_schema(source.group, schema);
            }
        }
    }

    fn roll_back(&mut self, id: MoveId, job: &MoveJob) -> Result<(), Unresolved> {
        self.require(job.groups(MoveSide::Source))?;

        for source in &job.sources {
            let original = source.schema();
            if self.has_schema(source.group, &original) {
                continue;
            }

            let retired = retired_schema(id, &original);
            if !self.has_schema(source.group, &retired) {
                let group = self.catalog.group_name(source.group);
                return Err(move_failure(id, format!("group {group} has dropped {original}, but no copy replaces it")));
            }

            self.repairs.entry(source.group).or_default().rename.insert(retired, original);
        }

        for target in &job.targets {
            for generation in self.target_generations(target, job.copy_generation) {
                self.drop_schema(target.group, shard_schema(target.shard, generation));
            }
        }

        if job.phase.has_switched() { self.undo_switch(id, job) } else { Ok(()) }
    }

    /// Gives the shards back to the sources, because a target's archive ends before its takeover.
    fn undo_switch(&mut self, id: MoveId, job: &MoveJob) -> Result<(), Unresolved> {
        let placement = |source: &MoveSource| Placement { group: source.group, generation: source.generation };
        self.catalog.placements.retain(|shard, _| !job.involves_shard(*shard));
        self.catalog.placements.extend(job.sources.iter().map(|source| (source.shard, placement(source))));

        if !job.is_reshard() {
            return Ok(());
        }

        // A job does not record its sources' ranges, but a catalog with the same placements has them.
        let has_sources = |copy: &Catalog| {
            job.sources.iter().all(|source| copy.placements.get(&source.shard) == Some(&placement(source)))
        };
        let Some(earlier) = self.copies.iter().copied().find(|copy| has_sources(copy)) else {
            return Err(move_failure(id, "the catalog has switched, but a target has not taken over".to_owned()));
        };

        self.catalog.layout.resharded.retain(|shard, _| !job.involves_shard(*shard));
        let ranges = earlier.layout.resharded.iter().filter(|(shard, _)| job.involves_shard(**shard));
        self.catalog.layout.resharded.extend(ranges.map(|(shard, range)| (*shard, range.clone())));
        Ok(())
    }

    /// Checks that every shard's schema exists after the repairs.
    fn finish(mut self) -> Result<Resolution, Unresolved> {
        for (shard, placement) in &self.catalog.placements {
            let schema = shard_schema(*shard, placement.generation);
            let repairs = self.repairs.get(&placement.group);
            let is_renamed = repairs.is_some_and(|repairs| repairs.rename.values().any(|name| *name == schema));
            let is_dropped = repairs.is_some_and(|repairs| repairs.drop.contains(&schema));
            let exists = is_renamed || (self.has_schema(placement.group, &schema) && !is_dropped);
            if !exists {
                let group = self.catalog.group_name(placement.group);
                return Err(Unresolved::Failed(RestoreError::SchemaMissing { group, schema }));
            }
        }

        let groups = self.catalog.groups_with_data().into_iter();
        let repairs = groups.map(|group| (group, self.repairs.remove(&group).unwrap_or_default())).collect();
        Ok(Resolution { catalog: self.catalog, repairs })
    }

    fn require(&self, mut groups: BTreeSet<GroupId>) -> Result<(), Unresolved> {
        groups.retain(|group| !self.schemas.contains_key(group));
        if groups.is_empty() { Ok(()) } else { Err(Unresolved::Needs(groups)) }
    }

    fn has_schema(&self, group: GroupId, schema: &str) -> bool {
        self.schemas.get(&group).is_some_and(|schemas| schemas.contains(schema))
    }

    fn drop_schema(&mut self, group: GroupId, schema: String) {
        if self.has_schema(group, &schema) {
            self.repairs.entry(group).or_default().drop.insert(schema);
        }
    }
}

fn move_failure(id: MoveId, reason: String) -> Unresolved {
    Unresolved::Failed(RestoreError::MoveUnresolved { id, reason })
}

#[cfg(test)]
#[path = "resolve_tests.rs"]
mod tests;
