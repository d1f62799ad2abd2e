//! Tests for planning, rejecting and cancelling resharding jobs, and of the layout's invariants.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::CatalogCommand;
use crate::catalog::testing::{
    self, JOB_PHASES, advance_job, apply_next, clean_up_job, request_reshard, reshard, start_reshard,
};
use crate::moves::{CleanupItem, MoveSide};
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::types::ring::RING_POINTS;
use atoll_proto::types::shard_map::KEY_BUCKETS;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const FIRST: GroupId = GroupId(2);
const SECOND: GroupId = GroupId(3);
const THIRD: GroupId = GroupId(4);

/// Returns a catalog with 2 groups of 2 shards each, and an empty third group.
fn catalog() -> Catalog {
    testing::two_groups(&["w2", "w3", "w4"])
}

fn large() -> Namespace {
    Namespace::parse("large").unwrap()
}

fn split(shard: u32, to: Option<GroupId>) -> ReshardRequest {
    ReshardRequest::Split { shard: ShardId(shard), to }
}

fn isolate(to: Option<GroupId>) -> ReshardRequest {
    ReshardRequest::Isolate { namespace: large(), to }
}

fn spread(shards: u32) -> ReshardRequest {
    ReshardRequest::Spread { namespace: large(), shards }
}

fn drain(catalog: &mut Catalog, id: GroupId) {
    assert_eq!(
        apply_next(catalog, CatalogCommand::SetGroupState { id, state: GroupState::Draining }),
        CommandOutcome::Done
    );
}

/// Returns a job's kind, and the IDs of its sources and targets.
fn outline(catalog: &Catalog, id: MoveId) -> (MoveKind, Vec<u32>, Vec<u32>) {
    let job = &catalog.moves[&id];
    let sources = job.sources.iter().map(|source| source.shard.0).collect();
    (job.kind, sources, job.targets.iter().map(|target| target.shard.0).collect())
}

/// Returns the rejection of a request, and checks that the catalog is unchanged.
fn rejection(catalog: &Catalog, request: ReshardRequest) -> CommandRejection {
    let mut after = catalog.clone();
    let outcome = request_reshard(&mut after, request);
    let CommandOutcome::Rejected(rejection) = outcome else { panic!("expected a rejection: {outcome:?}") };
    assert!(after == *catalog, "{rejection} changed the catalog");
    rejection
}

/// Cancels a job that has not switched, and completes its rollback.
fn cancel(catalog: &mut Catalog, id: MoveId) {
    assert_eq!(apply_next(catalog, CatalogCommand::CancelMove { id }), CommandOutcome::Done);
    clean_up_job(catalog, id);
    advance_job(catalog, id, &[MovePhase::Cancelled]);
}

#[test]
fn split_keeps_one_half_in_place_under_a_new_generation() {
    let mut catalog = catalog();
    let owner = catalog.placements[&ShardId(1)].group;
    let id = reshard(&mut catalog, split(1, None));
    assert_eq!(outline(&catalog, id), (MoveKind::Split, vec![1], vec![1, 4]));
    let halves = [1, 4].map(ShardId);
    assert_eq!(Some(halves.map(|shard| catalog.shard_range(shard))), ShardRange::initial(ShardId(1)).halves());
    assert_eq!(halves.map(|shard| catalog.placements[&shard].group), [owner, THIRD]);
    assert_eq!(catalog.moves[&id].copy_generation, Generation(2));
    assert_eq!(halves.map(|shard| catalog.placements[&shard].generation), [Generation(3); 2]);
}

#[test]
fn namespace_is_isolated_spread_split_and_merged() {
    let mut catalog = catalog();
    let home = catalog.ring_shard(&large()).unwrap().0;
    for (request, expected) in [
        (isolate(None), (MoveKind::Isolate, vec![home], vec![home, 4])),
        (spread(2), (MoveKind::Spread, vec![4], vec![5, 6])),
        (split(6, None), (MoveKind::Split, vec![6], vec![6, 7])),
        (spread(1), (MoveKind::Merge, vec![5, 6, 7, home], vec![home])),
    ] {
        let id = reshard(&mut catalog, request);
        assert_eq!(outline(&catalog, id), expected);
        assert_eq!(catalog.moves[&id].namespace, Some(large()));
    }
    assert!(catalog.dedicated_shards(&large()).is_empty() && catalog.placements.len() == 4);
}

#[test]
fn new_shards_go_to_distinct_active_groups_with_the_fewest_shards() {
    let new_groups = |mut catalog: Catalog, request| -> Vec<GroupId> {
        let id = start_reshard(&mut catalog, request);
        catalog.moves[&id].targets[1..].iter().map(|target| target.group).collect()
    };
    assert_eq!(new_groups(catalog(), spread(3)), [THIRD, FIRST, SECOND]);
    assert_eq!(new_groups(catalog(), isolate(Some(SECOND))), [SECOND]);

    let mut draining = catalog();
    drain(&mut draining, THIRD);
    assert_eq!(new_groups(draining, spread(3)), [FIRST, SECOND, FIRST]);

    let mut larger = catalog();
    larger.workers.values_mut().find(|worker| worker.group == SECOND).unwrap().capacity = 400;
    assert_eq!(new_groups(larger, split(0, None)), [SECOND]);

    let mut busy = catalog();
    for shard in 0..3 {
        start_reshard(&mut busy, split(shard, Some(THIRD)));
    }
    assert_eq!(new_groups(busy, split(3, None)), [FIRST], "the targets of pending jobs count");
}

#[test]
fn invalid_request_is_rejected_and_changes_nothing() {
    use CommandRejection::*;
    assert_eq!(rejection(&Catalog::default(), isolate(None)), NoActiveGroup);
    let mut catalog = catalog();
    let home = catalog.ring_shard(&large()).unwrap();
    assert_eq!(rejection(&catalog, split(9, None)), NoSuchShard { shard: ShardId(9) });
    assert!(matches!(rejection(&catalog, split(0, Some(GroupId(77)))), NoSuchGroup { .. }));
    assert_eq!(rejection(&catalog, spread(1)), NotDedicated { namespace: large(), shard: home });
    for shards in [0, MAX_SPREAD_SHARDS + 1] {
        assert_eq!(rejection(&catalog, spread(shards)), InvalidSpread { shards });
    }
    drain(&mut catalog, THIRD);
    assert!(matches!(rejection(&catalog, isolate(Some(THIRD))), GroupDraining { .. }));

    let id = start_reshard(&mut catalog, isolate(None));
    assert_eq!(rejection(&catalog, split(home.0, None)), MoveInProgress { id, shard: home });
    advance_job(&mut catalog, id, &JOB_PHASES);
    assert_eq!(rejection(&catalog, spread(2)), MoveCleanupPending { id, shard: ShardId(4) });
    clean_up_job(&mut catalog, id);
    assert_eq!(rejection(&catalog, isolate(None)), AlreadyDedicated { namespace: large(), shards: vec![ShardId(4)] });

    for _ in 0..KEY_BUCKETS.ilog2() {
        reshard(&mut catalog, split(4, None));
    }
    assert_eq!(rejection(&catalog, split(4, None)), ShardIndivisible { shard: ShardId(4) });
    let placement = catalog.placements[&home];
    catalog.placements.extend((0..MAX_SHARDS).map(|shard| (ShardId(shard), placement)));
    assert_eq!(rejection(&catalog, split(0, None)), TooManyShards);
}

#[test]
fn compaction_changes_only_the_generation_of_a_shared_or_dedicated_shard() {
    let mut catalog = catalog();
    reshard(&mut catalog, isolate(None));
    let dedicated = catalog.dedicated_shards(&large())[0];

    for shard in [ShardId(1), dedicated] {
        let before = catalog.clone();
        let id = reshard(&mut catalog, ReshardRequest::Compact { shard });

        assert_eq!(outline(&catalog, id), (MoveKind::Compact, vec![shard.0], vec![shard.0]));
        assert_eq!(catalog.shard_range(shard), before.shard_range(shard));
        assert_eq!(catalog.placements[&shard].group, before.placements[&shard].group);
        assert!(catalog.placements[&shard].generation > before.placements[&shard].generation);
    }

    let shard = ShardId(9);
    assert_eq!(rejection(&catalog, ReshardRequest::Compact { shard }), CommandRejection::NoSuchShard { shard });
}

#[test]
fn repeated_token_returns_the_same_job() {
    let mut catalog = catalog();
    let start = CatalogCommand::StartReshard { token: "t".to_owned(), request: spread(2), max_write_pause_ms: 500 };
    let outcome = apply_next(&mut catalog, start.clone());
    assert_eq!(apply_next(&mut catalog, start), outcome);
    assert_eq!((catalog.moves.len(), catalog.layout.allocated_ids), (1, 2));
}

#[test]
fn job_can_be_cancelled_in_every_phase_before_the_switch() {
    for phases in 0..=JOB_PHASES.len() {
        let mut catalog = catalog();
        let before = catalog.placements.clone();
        let id = start_reshard(&mut catalog, spread(3));
        advance_job(&mut catalog, id, &JOB_PHASES[..phases]);
        let phase = catalog.moves[&id].phase;
        if phase.has_switched() {
            let too_late = CommandOutcome::Rejected(CommandRejection::TooLateToCancel { id, phase });
            assert_eq!(apply_next(&mut catalog, CatalogCommand::CancelMove { id }), too_late);
            continue;
        }
        cancel(&mut catalog, id);
        assert!(catalog.placements == before && catalog.layout.resharded.is_empty(), "{phase}");
        let retry = reshard(&mut catalog, spread(3));
        assert_eq!(outline(&catalog, retry).2[1..], [7, 8, 9], "{phase}");
        assert!(catalog.moves[&retry].copy_generation > catalog.moves[&id].target_generation, "{phase}");
    }
}

#[test]
fn resharding_makes_earlier_plans_stale() {
    let mut catalog = catalog();
    let id = start_reshard(&mut catalog, split(0, None));
    advance_job(&mut catalog, id, &JOB_PHASES[..7]);
    let planned_at = catalog.version;
    advance_job(&mut catalog, id, &[MovePhase::Switching]);
    let apply = CatalogCommand::ApplyPlan { plan_id: "p".to_owned(), planned_at, parallel: 1, moves: Vec::new() };
    assert!(matches!(apply_next(&mut catalog, apply), CommandOutcome::Rejected(CommandRejection::StalePlan { .. })));
}

#[test]
fn cancelled_job_cleans_up_without_its_lost_target() {
    let mut catalog = catalog();
    let id = start_reshard(&mut catalog, spread(3));
    advance_job(&mut catalog, id, &[MovePhase::Preparing, MovePhase::Cancelling]);
    drain(&mut catalog, THIRD);
    assert!(matches!(catalog.check_group_removal(THIRD, true), Some(CommandRejection::GroupHasMove { .. })));
    advance_job(&mut catalog, id, &[MovePhase::Cancelled]);
    assert!(matches!(catalog.check_group_removal(THIRD, false), Some(CommandRejection::GroupHasMove { .. })));
    assert_eq!(apply_next(&mut catalog, CatalogCommand::RemoveGroup { id: THIRD, lost: true }), CommandOutcome::Done);
    let job = &catalog.moves[&id];
    assert_eq!(job.cleanups.len(), 3, "the other groups still have every kind of object");
    assert_eq!(catalog.move_groups(job, MoveSide::Target), [FIRST, SECOND]);
    assert!(catalog.move_spec(id, FIRST).is_some());
}

#[test]
fn switched_job_can_lose_a_source_but_not_a_target() {
    let mut catalog = catalog();
    reshard(&mut catalog, isolate(Some(THIRD)));
    let mut kept_target = catalog.clone();
    drain(&mut catalog, THIRD);
    let id = start_reshard(&mut catalog, spread(2));
    advance_job(&mut catalog, id, &JOB_PHASES);
    assert_eq!(apply_next(&mut catalog, CatalogCommand::RemoveGroup { id: THIRD, lost: true }), CommandOutcome::Done);
    assert_eq!(catalog.moves[&id].cleanups, BTreeSet::from([CleanupItem::Progress]));
    let spec = catalog.move_spec(id, FIRST).unwrap();
    assert!(spec.sources.is_empty() && spec.source_addresses.is_empty());

    // The retired schemas may have the only copy of a lost target's rows.
    let id = start_reshard(&mut kept_target, spread(3));
    advance_job(&mut kept_target, id, &JOB_PHASES);
    drain(&mut kept_target, THIRD);
    assert!(matches!(kept_target.check_group_removal(THIRD, true), Some(CommandRejection::GroupHoldsShards { .. })));
}

/// Returns true if the shared shards own each ring point exactly once, and the dedicated shards of a
/// namespace own each of its key buckets exactly once.
fn ranges_partition_rows(catalog: &Catalog) -> bool {
    let mut rings: BTreeMap<ShardId, Vec<Range<u32>>> = BTreeMap::new();
    let mut namespaces: BTreeMap<String, Vec<Range<u32>>> = BTreeMap::new();
    for shard in catalog.placements.keys() {
        match catalog.shard_range(*shard) {
            ShardRange::Ring { origin, points } => rings.entry(origin).or_default().push(points),
            ShardRange::Namespace { namespace, buckets } => {
                namespaces.entry(namespace.to_string()).or_default().push(buckets);
            }
        }
    }
    let covers = |ranges: &Vec<Range<u32>>, end: u32| {
        let mut positions: Vec<u32> = ranges.iter().cloned().flatten().collect();
        positions.sort_unstable();
        positions.into_iter().eq(0..end)
    };
    rings.keys().copied().eq((0..catalog.initial_shard_count()).map(ShardId))
        && rings.values().all(|points| covers(points, RING_POINTS))
        && namespaces.values().all(|buckets| covers(buckets, KEY_BUCKETS))
}

fn any_request() -> impl Strategy<Value = ReshardRequest> {
    let namespace = || (0_u32..3).prop_map(|number| Namespace::parse(&format!("tenant-{number}")).unwrap());
    prop_oneof![
        (0_u32..12).prop_map(|shard| split(shard, None)),
        namespace().prop_map(|namespace| ReshardRequest::Isolate { namespace, to: None }),
        (namespace(), 1_u32..4).prop_map(|(namespace, shards)| ReshardRequest::Spread { namespace, shards }),
    ]
}

proptest! {
    /// Each action requests a job, and may end the oldest open job, so jobs overlap.
    #[test]
    fn ranges_partition_all_rows_and_names_are_never_reused(
        actions in prop::collection::vec((any_request(), prop::option::weighted(0.8, prop::bool::weighted(0.8))), 1..20)
    ) {
        let mut catalog = catalog();
        let mut ids: BTreeSet<ShardId> = catalog.placements.keys().copied().collect();
        let mut schemas: BTreeSet<(ShardId, Generation)> = ids.iter().map(|shard| (*shard, Generation(1))).collect();
        for (request, completes) in actions {
            let before = catalog.clone();
            if let CommandOutcome::MoveStarted { id } = request_reshard(&mut catalog, request) {
                let job = &catalog.moves[&id];
                for target in &job.targets {
                    let is_kept = job.sources.iter().any(|source| source.shard == target.shard);
                    prop_assert!(is_kept || ids.insert(target.shard), "{:?}", target);
                    prop_assert!(schemas.insert((target.shard, job.copy_generation)));
                    prop_assert!(schemas.insert((target.shard, job.target_generation)));
                }
            } else {
                prop_assert_eq!(&before, &catalog);
            }
            let oldest = catalog.moves.iter().find(|(_, job)| job.is_open()).map(|(id, _)| *id);
            match oldest.zip(completes) {
                Some((id, true)) => {
                    advance_job(&mut catalog, id, &JOB_PHASES);
                    clean_up_job(&mut catalog, id);
                }
                Some((id, false)) => cancel(&mut catalog, id),
                None => {}
            }
            prop_assert!(ranges_partition_rows(&catalog), "{:?}", catalog.layout);
            prop_assert!(catalog.layout.resharded.keys().all(|shard| catalog.placements.contains_key(shard)));
            for (shard, placement) in &catalog.placements {
                prop_assert!(schemas.contains(&(*shard, placement.generation)));
            }
        }
    }
}
