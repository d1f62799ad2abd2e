//! Tests of the outcome of open moves and resharding jobs.
//!
//! Group `a` owns shards 0 and 2, `b` owns 1 and 3, and `c` owns none. Job 6 moves or splits shard 0.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::catalog::testing::{JOB_PHASES, advance_job, apply_next, start_reshard, two_groups};
use crate::catalog::{CatalogCommand, ReshardRequest};
use atoll_proto::api::moves::MovePhase::{
    self, Cancelled, Cancelling, CatchingUp, Cleaning, Copying, Done, Fencing, Indexing, Preparing, Switching,
    Verifying,
};
use atoll_proto::{CollectionSettings, Distribution, ShardId};

const A: GroupId = GroupId(2);
const B: GroupId = GroupId(3);
const C: GroupId = GroupId(4);
const JOB: MoveId = MoveId(6);
const SOURCE: &str = "s0000_g1";
const RETIRED: &str = "retired_6_s0000_g1";
const UNTIL_FENCING: [MovePhase; 7] = [Preparing, Copying, Indexing, CatchingUp, Verifying, CatchingUp, Fencing];

/// Returns a catalog in which the move of shard 0 has passed through `phases`.
fn moving(to: GroupId, phases: &[&[MovePhase]]) -> Catalog {
    let mut catalog = two_groups(&["a", "b", "c"]);
    let start = CatalogCommand::StartMove { token: "t".to_owned(), shard: ShardId(0), to, max_write_pause_ms: 500 };
    apply_next(&mut catalog, start);
    advance_job(&mut catalog, JOB, &phases.concat());
    catalog
}

/// Returns a catalog in which shard 0 splits into shard 0 on `a` and shard 4 on `b`.
fn splitting(until: MovePhase) -> Catalog {
    let mut catalog = two_groups(&["a", "b", "c"]);
    start_reshard(&mut catalog, ReshardRequest::Split { shard: ShardId(0), to: Some(B) });
    let last = JOB_PHASES.iter().position(|phase| *phase == until).unwrap();
    advance_job(&mut catalog, JOB, &JOB_PHASES[..=last]);
    catalog
}

/// Resolves `copies[0]`. `on_a` and `on_b` are the schemas besides those of shards 1 to 3. Group `c` is
/// not recovered.
fn resolve_with(copies: &[&Catalog], on_a: &[&str], on_b: &[&str]) -> Result<Resolution, Unresolved> {
    let names = |lists: [&[&str]; 2]| -> BTreeSet<String> { lists.concat().into_iter().map(str::to_owned).collect() };
    let (on_a, on_b) = (names([&["s0002_g1"], on_a]), names([&["s0001_g1", "s0003_g1"], on_b]));
    resolve(copies[0], copies, &BTreeMap::from([(A, &on_a), (B, &on_b)]))
}

/// Describes the placements of shards 0 and 4, and the repairs.
fn outcome(catalog: &Catalog, on_a: &[&str], on_b: &[&str]) -> String {
    let Resolution { catalog, repairs } = resolve_with(&[catalog], on_a, on_b).unwrap();
    let mut parts = Vec::new();
    for (shard, placement) in catalog.placements.iter().filter(|(shard, _)| [0, 4].contains(&shard.0)) {
        parts.push(format!(
            "{} has {}",
            catalog.group_name(placement.group),
            shard_schema(*shard, placement.generation)
        ));
    }
    for (group, repairs) in repairs {
        let group = catalog.group_name(group);
        parts.extend(repairs.drop.iter().map(|schema| format!("{group} drops {schema}")));
        parts.extend(repairs.rename.values().map(|schema| format!("{group} restores {schema}")));
    }
    parts.join(", ")
}

fn is_unresolved_move(result: Result<Resolution, Unresolved>) -> bool {
    matches!(result, Err(Unresolved::Failed(RestoreError::MoveUnresolved { id: JOB, .. })))
}

#[test]
fn move_follows_the_schemas_however_stale_the_catalog_is() {
    let forward = "b has s0000_g2";
    for phases in [&UNTIL_FENCING[..0], &UNTIL_FENCING[..2], &UNTIL_FENCING[..]] {
        let catalog = moving(B, &[phases]);
        assert_eq!(outcome(&catalog, &[SOURCE], &[]), "a has s0000_g1");
        assert_eq!(outcome(&catalog, &[SOURCE], &[SOURCE]), "a has s0000_g1, b drops s0000_g1");
        assert_eq!(outcome(&catalog, &[SOURCE], &["s0000_g2"]), "a has s0000_g1, b drops s0000_g2");
        assert_eq!(outcome(&catalog, &[RETIRED], &[SOURCE]), "a has s0000_g1, a restores s0000_g1, b drops s0000_g1");
        assert_eq!(outcome(&catalog, &[RETIRED], &["s0000_g2"]), format!("{forward}, a drops {RETIRED}"));
        assert_eq!(outcome(&catalog, &[], &["s0000_g2"]), forward);
        assert!(is_unresolved_move(resolve_with(&[&catalog], &[], &[SOURCE])));
    }
}

#[test]
fn retried_cutover_counts_only_the_takeover_of_the_known_or_a_later_attempt() {
    let mut catalog = moving(B, &[&UNTIL_FENCING]);
    assert_eq!(outcome(&catalog, &[RETIRED], &["s0000_g4"]), format!("b has s0000_g4, a drops {RETIRED}"));
    catalog.moves.get_mut(&JOB).unwrap().target_generation = Generation(3);
    assert_eq!(outcome(&catalog, &[RETIRED], &["s0000_g2"]), "a has s0000_g1, a restores s0000_g1, b drops s0000_g2");
}

#[test]
fn cancelled_move_is_rolled_back_even_after_the_takeover() {
    let cancelling = moving(B, &[&UNTIL_FENCING, &[Cancelling]]);
    let expected = "a has s0000_g1, a restores s0000_g1, b drops s0000_g2";
    assert_eq!(outcome(&cancelling, &[RETIRED], &["s0000_g2"]), expected);
    let awaiting_cleanup = moving(B, &[&[Preparing, Cancelling, Cancelled]]);
    assert_eq!(outcome(&awaiting_cleanup, &[SOURCE], &[SOURCE]), "a has s0000_g1, b drops s0000_g1");
}

#[test]
fn switched_move_is_rolled_back_only_if_the_target_has_not_taken_over() {
    let catalog = moving(B, &[&UNTIL_FENCING, &[Switching, Cleaning, Done]]);
    assert_eq!(outcome(&catalog, &[RETIRED], &["s0000_g2"]), format!("b has s0000_g2, a drops {RETIRED}"));
    assert_eq!(outcome(&catalog, &[SOURCE], &["s0000_g2"]), "b has s0000_g2, a drops s0000_g1");
    assert_eq!(outcome(&catalog, &[RETIRED], &[SOURCE]), "a has s0000_g1, a restores s0000_g1, b drops s0000_g1");
    assert!(is_unresolved_move(resolve_with(&[&catalog], &[], &[SOURCE])));
}

#[test]
fn target_group_is_needed_only_after_the_source_is_retired() {
    let catalog = moving(C, &[&UNTIL_FENCING]);
    assert!(resolve_with(&[&catalog], &[SOURCE], &[]).unwrap().repairs.keys().eq(&[A, B]));
    assert_eq!(resolve_with(&[&catalog], &[RETIRED], &[]), Err(Unresolved::Needs(BTreeSet::from([C]))));
}

#[test]
fn emptied_source_is_needed_only_for_reference_collections() {
    let mut catalog = moving(B, &[&UNTIL_FENCING, &[Switching, Cleaning, Done]]);
    catalog.placements.remove(&ShardId(2));
    let on_b: BTreeSet<String> = ["s0000_g2", "s0001_g1", "s0003_g1"].map(str::to_owned).into();
    let schemas = BTreeMap::from([(B, &on_b)]);
    assert!(resolve(&catalog, &[], &schemas).unwrap().repairs.keys().eq(&[B]));
    let settings = CollectionSettings { distribution: Distribution::Reference, ..CollectionSettings::memory_entries() };
    apply_next(&mut catalog, CatalogCommand::PutCollection { name: "units".parse().unwrap(), settings });
    assert_eq!(resolve(&catalog, &[], &schemas), Err(Unresolved::Needs(BTreeSet::from([A]))));
}

#[test]
fn split_is_rolled_forward_only_if_all_targets_have_taken_over() {
    let catalog = splitting(Copying);
    let copies_dropped = "a has s0000_g1, a drops s0000_g2, b drops s0004_g2";
    assert_eq!(outcome(&catalog, &[SOURCE, "s0000_g2"], &["s0004_g2"]), copies_dropped);
    for lagging in ["s0004_g2", "s0004_g4"] {
        let expected = format!("a has s0000_g1, a drops s0000_g3, a restores s0000_g1, b drops {lagging}");
        assert_eq!(outcome(&catalog, &[RETIRED, "s0000_g3"], &[lagging]), expected);
    }
    let forward = "a has s0000_g3, b has s0004_g3";
    assert_eq!(outcome(&catalog, &[RETIRED, "s0000_g3"], &["s0004_g3"]), format!("{forward}, a drops {RETIRED}"));
    assert_eq!(outcome(&catalog, &["s0000_g3"], &["s0004_g3"]), forward);
    assert!(is_unresolved_move(resolve_with(&[&catalog], &["s0000_g3"], &["s0004_g2"])));

    let resolved = resolve_with(&[&catalog], &["s0000_g3"], &["s0004_g3"]).unwrap().catalog;
    for shard in [ShardId(0), ShardId(4)] {
        assert_eq!(resolved.shard_range(shard), splitting(Done).shard_range(shard));
    }
}

#[test]
fn switched_split_takes_its_source_range_from_an_earlier_catalog() {
    let (switched, earlier) = (splitting(Cleaning), splitting(Fencing));
    let (on_a, on_b) = ([RETIRED, "s0000_g3"], ["s0004_g2"]);
    let resolved = resolve_with(&[&switched, &earlier], &on_a, &on_b).unwrap().catalog;
    assert_eq!((resolved.placements, resolved.layout), (earlier.placements, earlier.layout));
    assert!(is_unresolved_move(resolve_with(&[&switched], &on_a, &on_b)));
}

#[test]
fn job_with_one_unretired_source_restores_the_others() {
    let mut catalog = splitting(Fencing);
    let second = MoveSource { shard: ShardId(1), group: B, generation: Generation(1) };
    catalog.moves.get_mut(&JOB).unwrap().sources.push(second);
    let expected = "a has s0000_g1, a drops s0000_g3, a restores s0000_g1, b drops s0004_g3";
    assert_eq!(outcome(&catalog, &[RETIRED, "s0000_g3"], &["s0004_g3"]), expected);
}

#[test]
fn missing_schema_or_placement_fails_the_restore() {
    let missing = RestoreError::SchemaMissing { group: "a".to_owned(), schema: SOURCE.to_owned() };
    assert_eq!(resolve_with(&[&two_groups(&["a", "b"])], &[], &[]), Err(Unresolved::Failed(missing)));
    assert_eq!(resolve_with(&[&two_groups(&["a"])], &[], &[]), Err(Unresolved::Failed(RestoreError::NotPlaced)));
}
