//! Decides, without I/O, which agents need the desired state and which collections have converged.
//!
//! A collection has converged once every group that hosts it has applied a catalog version that
//! includes both the collection's last change and the last placement change. The latter is needed
//! because an agent that applied the change before it received a shard has not created the table in
//! that shard. Nothing converges before shards are placed, because no tables exist yet.
//!
//! An agent can exclude *blocked* collections from its acknowledgement. Those do not converge, and
//! all others do.
//!
//! If a server has applied a version beyond the catalog's, the catalog was restored from an older
//! state. Nothing converges then, because the versions of the two histories are not comparable.

use atoll_core::catalog::{Catalog, Collection};
use atoll_proto::internal::agent::DesiredStateAck;
use atoll_proto::{CatalogVersion, CollectionId, Distribution, GroupId};
use std::collections::{BTreeMap, BTreeSet};

/// The reconciler's next actions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReconcilePlan {
    /// The groups whose primary has not applied the required catalog version.
    pub to_update: BTreeSet<GroupId>,
    /// The collections to mark as converged, each with the version of the applied change.
    pub converged: Vec<(CollectionId, CatalogVersion)>,
    /// The groups that each remaining unconverged collection is waiting for.
    pub waiting: BTreeMap<CollectionId, BTreeSet<GroupId>>,
    /// The highest version that a server has applied, if it exceeds the catalog's version. All
    /// other fields are empty in that case.
    pub newer_version: Option<CatalogVersion>,
}

/// Returns the reconciler's next actions. `placed_at` is the version of the last placement change,
/// and `applied` is the latest acknowledgement of each group's primary.
pub fn plan_reconciliation(
    catalog: &Catalog,
    placed_at: CatalogVersion,
    applied: &BTreeMap<GroupId, DesiredStateAck>,
) -> ReconcilePlan {
    let mut plan = ReconcilePlan::default();
    if catalog.placements.is_empty() {
        return plan;
    }

    let highest_applied = applied.values().map(|ack| ack.catalog_version).max();
    plan.newer_version = highest_applied.filter(|version| *version > catalog.version);
    if plan.newer_version.is_some() {
        return plan;
    }

    let is_outdated = |group: &GroupId| applied.get(group).is_none_or(|ack| ack.catalog_version < catalog.version);
    plan.to_update.extend(groups_storing_every_version(catalog).filter(is_outdated));

    // This function runs after each agent's response, so list the shard owners only once.
    let mut hosts: BTreeMap<Distribution, Vec<GroupId>> = BTreeMap::new();
    for (id, collection) in &catalog.collections {
        let required_version = collection.changed_at.max(placed_at);
        let hosts: &[GroupId] = hosts
            .entry(collection.settings.distribution)
            .or_insert_with(|| hosting_groups(catalog, collection).collect());

        let is_lagging = |group: &GroupId| applied.get(group).is_none_or(|ack| ack.catalog_version < required_version);
        let mut lagging: BTreeSet<GroupId> = hosts.iter().copied().filter(is_lagging).collect();
        // This includes converged collections: an agent that has regressed or received a shard must
        // create their tables too.
        plan.to_update.extend(&lagging);
        if collection.converged {
            continue;
        }

        // A blocked group needs no update, because its agent retries at each registration.
        let is_blocked = |group: &GroupId| {
            applied.get(group).is_some_and(|ack| collection.table_ids(*id).any(|id| ack.is_blocked(id)))
        };
        lagging.extend(hosts.iter().copied().filter(is_blocked));
        if lagging.is_empty() {
            plan.converged.push((*id, collection.changed_at));
        } else {
            plan.waiting.insert(*id, lagging);
        }
    }

    plan
}

/// Returns the groups that receive each catalog version at once, because their archives must contain
/// it. A group in a cutover is skipped, because its renames would have to wait for the update.
fn groups_storing_every_version(catalog: &Catalog) -> impl Iterator<Item = GroupId> {
    let is_in_cutover =
        move |id: GroupId| catalog.moves.values().any(|job| job.may_block_writes() && job.involves_group(id));

    let archiving = catalog.groups.iter().filter(move |(_, group)| catalog.primary(group).archives);
    archiving.map(|(id, _)| *id).filter(move |id| !is_in_cutover(*id))
}

/// Returns the groups that hold tables of a collection: the shard owners, or all groups for a
/// reference collection, of which each has a full copy.
pub fn hosting_groups(catalog: &Catalog, collection: &Collection) -> impl Iterator<Item = GroupId> {
    let owners: BTreeSet<GroupId> = match collection.settings.distribution {
        Distribution::Hash => catalog.placements.values().map(|placement| placement.group).collect(),
        Distribution::Reference => catalog.groups.keys().copied().collect(),
    };
    owners.into_iter()
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
