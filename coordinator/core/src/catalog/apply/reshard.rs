//! Turns a request to split, isolate, spread or compact into a move job that rewrites shards.
//! See `docs/explanation/resharding.md`.

use crate::catalog::{Catalog, CommandOutcome, CommandRejection, ReshardRequest};
use crate::moves::{MoveJob, MoveSource, MoveTarget};
use atoll_proto::api::moves::MoveKind;
use atoll_proto::types::limits::{MAX_SHARDS, MAX_SPREAD_SHARDS};
use atoll_proto::types::shard_map::ShardRange;
use atoll_proto::{CatalogVersion, Generation, GroupId, MoveId, Namespace, ShardId};

/// The shards that a request replaces, and their replacements.
struct ReshardPlan {
    kind: MoveKind,
    namespace: Option<Namespace>,
    sources: Vec<ShardId>,
    /// The source that keeps its ID and its group, with its new range.
    kept: Option<(ShardId, ShardRange)>,
    /// The ranges of the new shards.
    created: Vec<ShardRange>,
    /// The group of the new shards. `None` lets the catalog choose for each.
    to: Option<GroupId>,
}

impl Catalog {
    pub(super) fn start_reshard(
        &mut self,
        version: u64,
        token: String,
        request: &ReshardRequest,
        max_write_pause_ms: u32,
    ) -> CommandOutcome {
        if let Some(id) = self.move_with_token(&token) {
            return CommandOutcome::MoveStarted { id };
        }
        let plan = match self.plan_reshard(request) {
            Ok(plan) => plan,
            Err(rejection) => return CommandOutcome::Rejected(rejection),
        };

        let source = |shard: &ShardId| {
            let placement = self.placements[shard];
            MoveSource { shard: *shard, group: placement.group, generation: placement.generation }
        };
        let sources: Vec<MoveSource> = plan.sources.iter().map(source).collect();

        let kept = plan.kept.map(|(shard, range)| MoveTarget { shard, group: self.placements[&shard].group, range });
        let mut targets = Vec::from_iter(kept);
        for range in plan.created {
            let Some(group) = plan.to.or_else(|| self.choose_group(&sources, &targets, &range)) else {
                return CommandOutcome::Rejected(CommandRejection::NoActiveGroup);
            };

            let shard = ShardId(self.initial_shard_count() + self.layout.allocated_ids);
            debug_assert!(!self.placements.contains_key(&shard), "shard IDs are never reused");
            self.layout.allocated_ids += 1;
            targets.push(MoveTarget { shard, group, range });
        }

        // A copy can be on its source's server, so it needs a generation of its own.
        let copy_generation = Generation(self.highest_generation(&plan.sources).0 + 1);
        let job = MoveJob::new(token, sources, targets, copy_generation, CatalogVersion(version), max_write_pause_ms);
        let job = MoveJob { kind: plan.kind, namespace: plan.namespace, ..job };
        self.insert_move(MoveId(version), job)
    }

    fn plan_reshard(&self, request: &ReshardRequest) -> Result<ReshardPlan, CommandRejection> {
        let plan = match request {
            ReshardRequest::Split { shard, to } => self.plan_split(*shard, *to)?,
            ReshardRequest::Isolate { namespace, to } => {
                ReshardPlan { to: *to, ..self.plan_dedicated(MoveKind::Isolate, namespace, 1)? }
            }
            ReshardRequest::Spread { namespace, shards: 1 } => self.plan_merge(namespace)?,
            ReshardRequest::Spread { namespace, shards: count @ 2..=MAX_SPREAD_SHARDS } => {
                self.plan_dedicated(MoveKind::Spread, namespace, *count)?
            }
            ReshardRequest::Spread { shards, .. } => return Err(CommandRejection::InvalidSpread { shards: *shards }),
            ReshardRequest::Compact { shard } => self.plan_compaction(*shard)?,
        };

        if let Some(to) = plan.to {
            self.check_target_group(to)?;
        }
        for shard in &plan.sources {
            self.check_no_open_move(*shard)?;
        }

        let pending = self.pending_targets().filter(|target| !self.placements.contains_key(&target.shard)).count();
        let shard_count = self.placements.len() + pending + plan.created.len();
        if !plan.created.is_empty() && shard_count > MAX_SHARDS as usize {
            return Err(CommandRejection::TooManyShards);
        }
        Ok(plan)
    }

    fn plan_split(&self, shard: ShardId, to: Option<GroupId>) -> Result<ReshardPlan, CommandRejection> {
        if !self.placements.contains_key(&shard) {
            return Err(CommandRejection::NoSuchShard { shard });
        }
        let [kept, given] = self.shard_range(shard).halves().ok_or(CommandRejection::ShardIndivisible { shard })?;

        let namespace = given.namespace().cloned();
        let kept = Some((shard, kept));
        Ok(ReshardPlan { kind: MoveKind::Split, namespace, sources: vec![shard], kept, created: vec![given], to })
    }

    fn plan_compaction(&self, shard: ShardId) -> Result<ReshardPlan, CommandRejection> {
        if !self.placements.contains_key(&shard) {
            return Err(CommandRejection::NoSuchShard { shard });
        }

        let sources = vec![shard];
        let kept = Some((shard, self.shard_range(shard)));
        Ok(ReshardPlan { kind: MoveKind::Compact, namespace: None, sources, kept, created: Vec::new(), to: None })
    }

    /// Plans to put a namespace on `count` new dedicated shards.
    fn plan_dedicated(
        &self,
        kind: MoveKind,
        namespace: &Namespace,
        count: u32,
    ) -> Result<ReshardPlan, CommandRejection> {
        let mut sources = self.dedicated_shards(namespace);
        if sources.len() == count as usize {
            return Err(CommandRejection::AlreadyDedicated { namespace: namespace.clone(), shards: sources });
        }

        let mut kept = None;
        if sources.is_empty() {
            let shard = self.ring_shard(namespace)?;
            sources = vec![shard];
            kept = Some((shard, self.shard_range(shard)));
        }

        let created = ShardRange::spread(namespace, count);
        Ok(ReshardPlan { kind, namespace: Some(namespace.clone()), sources, kept, created, to: None })
    }

    /// Plans to return a namespace from its dedicated shards to the shard that it hashes to.
    fn plan_merge(&self, namespace: &Namespace) -> Result<ReshardPlan, CommandRejection> {
        let shard = self.ring_shard(namespace)?;
        let mut sources = self.dedicated_shards(namespace);
        if sources.is_empty() {
            return Err(CommandRejection::NotDedicated { namespace: namespace.clone(), shard });
        }

        sources.push(shard);
        let namespace = Some(namespace.clone());
        let kept = Some((shard, self.shard_range(shard)));
        Ok(ReshardPlan { kind: MoveKind::Merge, namespace, sources, kept, created: Vec::new(), to: None })
    }

    fn ring_shard(&self, namespace: &Namespace) -> Result<ShardId, CommandRejection> {
        self.shard_map(None).ring_shard_of(namespace.as_str()).ok_or(CommandRejection::NoActiveGroup)
    }

    /// Chooses the group of a new shard. It prefers the active group with the fewest shards of the
    /// same namespace, and then the one with the fewest shards for its capacity.
    ///
    /// `sources` and `targets` are those of the job that is being planned.
    fn choose_group(&self, sources: &[MoveSource], targets: &[MoveTarget], range: &ShardRange) -> Option<GroupId> {
        let is_replaced = |shard: ShardId| {
            let pending = self.moves.values().filter(|job| job.is_pending()).flat_map(|job| &job.sources);
            pending.chain(sources).any(|source| source.shard == shard)
        };
        let staying = self.placements.iter().filter(|(shard, _)| !is_replaced(**shard));
        let staying = staying.map(|(shard, placement)| (placement.group, self.shard_range(*shard)));
        let arriving = self.pending_targets().chain(targets).map(|target| (target.group, target.range.clone()));
        let shards: Vec<(GroupId, ShardRange)> = staying.chain(arriving).collect();

        let is_sibling = |other: &ShardRange| range.namespace().is_some() && other.namespace() == range.namespace();
        let best = self.active_groups().min_by_key(|(id, group)| {
            let owned = || shards.iter().filter(|(owner, _)| owner == id);
            let siblings = owned().filter(|(_, other)| is_sibling(other)).count();
            let capacity = u64::from(self.primary(group).capacity.max(1));
            let utilization = ((owned().count() as u64 + 1) << 32) / capacity;
            (siblings, utilization)
        });
        best.map(|(id, _)| id)
    }

    /// Returns the targets of the jobs that may still switch.
    fn pending_targets(&self) -> impl Iterator<Item = &MoveTarget> {
        self.moves.values().filter(|job| job.is_pending()).flat_map(|job| &job.targets)
    }
}

#[cfg(test)]
#[path = "reshard_tests.rs"]
mod tests;
