#![allow(clippy::unwrap_used)]

use super::*;
use crate::catalog::testing::{init, init_replicated, member, worker};
use crate::catalog::{Catalog, CatalogCommand, CommandEnvelope, CommandOutcome};
use crate::failover::ReplicationChange;
use crate::moves::PhaseResult;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::catalog_copy::{CopyStatus, RecoverRequest};
use atoll_proto::internal::catalog_history::TimelineId;
use atoll_proto::internal::replication::{GroupSize, Incarnation, ReplicaId, ReplicationState};
use atoll_proto::{
    CatalogVersion, CollectionSettings, Durability, Generation, GroupId, MoveId, ShardId, WorkerId, WorkerName,
};
use std::collections::BTreeMap;

/// Returns `catalog` after the leader of `timeline` has committed `commands`.
fn after(catalog: &Catalog, timeline: u64, commands: impl IntoIterator<Item = CatalogCommand>) -> Catalog {
    let mut catalog = catalog.clone();
    for command in commands {
        let entry = CommandEnvelope { timeline: Some(TimelineId(timeline)), ..CommandEnvelope::new(command) };
        let outcome = catalog.apply_entry(catalog.version.0 - catalog.version_offset + 1, entry);
        assert!(!matches!(outcome, CommandOutcome::Unchanged | CommandOutcome::Rejected(_)), "{outcome:?}");
    }
    catalog
}

/// Returns a catalog with the workers `w1` and `w2`, and the ephemeral collection `cache`.
fn backup() -> Catalog {
    let [first, second] = ["w1", "w2"].map(|name| CatalogCommand::RegisterWorker(worker(name)));
    after(&Catalog::default(), 1, [init(2, 2), first, second, put("cache", Durability::Ephemeral)])
}

fn new_cluster() -> Catalog {
    let mut catalog = after(&Catalog::default(), 9, [init(4, 1)]);
    catalog.cluster.as_mut().unwrap().id = "new".to_owned();
    catalog
}

fn put(name: &str, durability: Durability) -> CatalogCommand {
    let settings = CollectionSettings { durability, ..CollectionSettings::memory_entries() };
    CatalogCommand::PutCollection { name: name.parse().unwrap(), settings }
}

fn name(name: &str) -> WorkerName {
    name.parse().unwrap()
}

fn compare(local: &Catalog, copies: &[(&str, &Catalog)]) -> CatalogComparison {
    let mut comparison = CatalogComparison::default();
    for (worker, copy) in copies {
        let cluster_id = copy.cluster_id().map(str::to_owned);
        comparison.record(
            local,
            &CopyStatus { name: name(worker), cluster_id, position: copy.history.latest() },
            "",
            0,
        );
    }
    comparison
}

fn plan(local: &Catalog, copies: &[(&str, &Catalog)], request: RecoverRequest) -> Result<RecoveryPlan, RecoveryError> {
    let response = |copy: &Catalog| WorkerCopy { catalog: Some(copy.clone()), takeovers: Vec::new() };
    let responses = copies.iter().map(|(worker, copy)| (name(worker), response(copy))).collect();
    plan_recovery(local, &responses, &compare(local, copies).workers_ahead(local), &request)
}

fn recover(local: &Catalog, copies: &[(&str, &Catalog)], request: RecoverRequest) -> Catalog {
    let recovered = after(local, 20, plan(local, copies, request).unwrap().command);
    assert_eq!(compare(&recovered, copies).status(&recovered, 0), CatalogStatus::Current);
    recovered
}

fn from(worker: &str) -> RecoverRequest {
    RecoverRequest { from: Some(name(worker)), allow_missing: false }
}

#[test]
fn catalog_is_outdated_if_any_copy_is_newer_even_after_skipping_versions() {
    let backup = backup();
    let newer = after(&backup, 1, [put("cache", Durability::Quorum)]);
    let forced = after(&backup, 2, [CatalogCommand::SkipVersions { past: CatalogVersion(1_000) }]);

    for local in [&backup, &forced] {
        assert_eq!(compare(local, &[]).status(local, 0), CatalogStatus::Unverified);
        assert_eq!(compare(local, &[("w1", &backup)]).status(local, 0), CatalogStatus::Current);

        let status = compare(local, &[("w1", &backup), ("w2", &newer)]).status(local, 0);
        assert_eq!(status, CatalogStatus::Outdated(vec![name("w2")]));
    }
}

#[test]
fn emptied_worker_neither_confirms_a_catalog_nor_erases_its_objection() {
    let backup = backup();
    let newer = after(&backup, 1, [put("notes", Durability::Quorum)]);
    let emptied = CopyStatus { name: name("w1"), cluster_id: None, position: None };

    let mut comparison = CatalogComparison::default();
    comparison.record(&backup, &emptied, "", 0);
    assert_eq!(comparison.status(&backup, 0), CatalogStatus::Unverified);

    comparison.merge(&backup, compare(&backup, &[("w1", &newer)]).positions());
    comparison.record(&backup, &emptied, "", 0);
    assert_eq!(comparison.status(&backup, 0), CatalogStatus::Outdated(vec![name("w1")]));
}

#[test]
fn foreign_worker_stops_only_a_new_cluster_and_only_while_it_runs() {
    let (old, new) = (backup(), new_cluster());
    let comparison = compare(&new, &[("w1", &old)]);

    assert_eq!(comparison.status(&new, 0), CatalogStatus::Lost(vec![name("w1")]));
    assert_eq!(comparison.status(&new, 60_000), CatalogStatus::Unverified);
    assert_eq!(compare(&old, &[("w1", &old), ("x", &new)]).status(&old, 0), CatalogStatus::Current);
}

#[test]
fn recovery_installs_the_newest_copy_and_keeps_the_coordinators() {
    let backup = backup();
    let newer = after(&backup, 2, [put("notes", Durability::Quorum)]);
    let address = || "http://new".to_owned();
    let local = after(&new_cluster(), 9, [CatalogCommand::AddCoordinator { http: address(), internal: address() }]);

    let recovered = recover(&local, &[("w1", &backup), ("w2", &newer)], RecoverRequest::default());

    assert_eq!(recovered.cluster, newer.cluster);
    assert_eq!(recovered.collections, newer.collections);
    assert_eq!(recovered.placements, newer.placements);
    assert_eq!(recovered.coordinators, local.coordinators);
    assert!(recovered.version > newer.version && recovered.history.continues(&local.history));

    let repeated = plan(&recovered, &[("w1", &backup), ("w2", &recovered)], RecoverRequest::default());
    assert_eq!(repeated.unwrap().command, None);
}

#[test]
fn recovery_waits_for_every_worker_unless_the_operator_gives_one_up() {
    let (old, new) = (backup(), new_cluster());
    let allow_missing = RecoverRequest { allow_missing: true, from: None };

    assert_eq!(plan(&new, &[], allow_missing.clone()), Err(RecoveryError::NoCopies));
    assert_eq!(plan(&new, &[("w1", &old)], RecoverRequest::default()), Err(RecoveryError::Missing(vec![name("w2")])));

    let recovered = recover(&new, &[("w1", &old)], allow_missing);
    let returning = after(&old, 1, [put("notes", Durability::Quorum)]);
    let status = compare(&recovered, &[("w2", &returning)]).status(&recovered, 0);
    assert_eq!(status, CatalogStatus::Outdated(vec![name("w2")]), "the missing worker had a newer copy");
}

#[test]
fn cluster_with_shards_is_not_replaced_by_another() {
    let (placed, other) = (backup(), new_cluster());

    let result = plan(&placed, &[("w1", &placed), ("w2", &placed), ("x", &other)], RecoverRequest::default());

    assert_eq!(result, Err(RecoveryError::ClusterInUse(vec![name("x")])));
}

#[test]
fn diverged_copies_need_a_choice_that_cannot_lower_durability() {
    let backup = backup();
    let original = after(&backup, 1, [put("cache", Durability::Quorum)]);
    let restored = after(&backup, 2, [put("notes", Durability::Quorum)]);
    let copies = [("w1", &restored), ("w2", &original), ("w3", &backup)];

    let Err(RecoveryError::Diverged(branches)) = plan(&restored, &copies, RecoverRequest::default()) else {
        panic!("the copies have diverged")
    };
    assert_eq!(Vec::from_iter(branches.into_iter().map(|branch| branch.worker)), [name("w1"), name("w2")]);
    assert_eq!(plan(&restored, &copies, from("w3")), Err(RecoveryError::UnusableSource(name("w3"))));

    let recovered = recover(&restored, &copies, from("w1"));
    let durability = |name: &str| recovered.collection(&name.parse().unwrap()).unwrap().1.settings.durability;
    assert_eq!([durability("cache"), durability("notes")], [Durability::Quorum; 2]);
}

#[test]
fn choice_between_diverged_copies_starts_a_failover_at_an_unused_generation() {
    let members = ["w1", "w2"].map(|name| CatalogCommand::RegisterWorker(member(name, "g1")));
    let backup = after(&after(&Catalog::default(), 1, [init_replicated(2, 1, 2)]), 1, members);
    let id = GroupId(2);
    let change =
        ReplicationChange::AcceptLoss { survivor: ReplicaId { worker: WorkerId(3), incarnation: Incarnation(1) } };
    let original = after(&backup, 1, [CatalogCommand::ChangeGroup { id, decided_at: backup.version, change }]);
    let restored = after(&backup, 2, [put("notes", Durability::Quorum)]);

    let recovered = recover(&restored, &[("w1", &restored), ("w2", &original)], from("w1"));

    let state = recovered.groups[&id].replication.as_ref().unwrap();
    assert_eq!(state.generation, Generation(3));
    assert_eq!(Vec::from_iter(state.in_sync.iter().map(|replica| replica.worker)), [WorkerId(2), WorkerId(3)]);
    assert_eq!(state.changed_at, recovered.version);
}

/// Returns `catalog` after the leader of `timeline` has taken a job through `phases`.
fn advanced(catalog: &Catalog, timeline: u64, id: MoveId, phases: &[MovePhase]) -> Catalog {
    phases.iter().fold(catalog.clone(), |catalog, to| {
        let job = &catalog.moves[&id];
        let decided_at = job.changed_at;
        let rows = (job.phase == MovePhase::Verifying).then_some(0);
        let phase_result = PhaseResult { rows, ..PhaseResult::default() };
        after(&catalog, timeline, [CatalogCommand::AdvanceMove { id, decided_at, to: *to, phase_result }])
    })
}

#[test]
fn choice_between_diverged_copies_keeps_the_cutover_of_a_move() {
    use MovePhase::{Cancelling, CatchingUp, Copying, Fencing, Indexing, Preparing, Switching, Verifying};

    let (shard, to) = (ShardId(0), GroupId(3));
    let idle = after(&backup(), 1, [put("cache", Durability::Quorum)]);
    let converged = idle
        .collections
        .iter()
        .map(|(id, collection)| CatalogCommand::MarkCollectionConverged { id: *id, changed_at: collection.changed_at });
    let start = CatalogCommand::StartMove { token: "t".to_owned(), shard, to, max_write_pause_ms: 500 };
    let planned = after(&idle, 1, converged.chain([start]));

    let id = MoveId(planned.version.0);
    let backup = advanced(&planned, 1, id, &[Preparing, Copying, Indexing, CatchingUp, Verifying, CatchingUp]);
    let chosen = after(&backup, 2, [CatalogCommand::CancelMove { id }]);
    let recover_with = |other: &Catalog| recover(&chosen, &[("w1", &chosen), ("w2", other)], from("w1"));

    let rolled_back = recover_with(&advanced(&backup, 1, id, &[Fencing]));
    assert_eq!(rolled_back.moves[&id].phase, Cancelling);
    assert!(rolled_back.moves[&id].may_be_retired());

    let switched = recover_with(&advanced(&backup, 1, id, &[Fencing, Switching]));
    assert_eq!(switched.moves[&id].phase, Switching);
    assert_eq!(switched.placements[&shard].group, to);

    // In the chosen catalog, a later job has given the shard a newer generation.
    let mut moved_again = chosen.clone();
    moved_again.placements.get_mut(&shard).unwrap().generation = Generation(9);
    let other = advanced(&backup, 1, id, &[Fencing, Switching]);
    let recovered = recover(&moved_again, &[("w1", &moved_again), ("w2", &other)], from("w1"));
    assert_eq!(recovered.placements, moved_again.placements);
}

#[test]
fn worker_that_was_seen_with_a_newer_copy_counts_as_missing() {
    let backup = backup();
    let newer = after(&backup, 1, [CatalogCommand::RegisterWorker(worker("w3"))]);
    let ahead = compare(&backup, &[("w3", &newer)]).workers_ahead(&backup);
    let response = WorkerCopy { catalog: Some(backup.clone()), takeovers: Vec::new() };
    let responses = BTreeMap::from([(name("w1"), response.clone()), (name("w2"), response)]);

    let refused = plan_recovery(&backup, &responses, &ahead, &RecoverRequest::default());
    assert_eq!(refused, Err(RecoveryError::Missing(vec![name("w3")])));

    let accepted = plan_recovery(&backup, &responses, &ahead, &RecoverRequest { allow_missing: true, from: None });
    let recovered = after(&backup, 2, accepted.unwrap().command);
    assert!(recovered.history.continues(&newer.history));
}

#[test]
fn choice_between_diverged_copies_keeps_the_standbys_that_a_group_has_got() {
    let common = backup();
    let id = *common.groups.keys().next().unwrap();
    let primary = ReplicaId { worker: common.groups[&id].primary, incarnation: Incarnation(1) };

    let requested = after(&common, 2, [CatalogCommand::ResizeGroup { id, primary, size: GroupSize::of(3) }]);
    let decided_at = requested.groups[&id].replication.as_ref().unwrap().changed_at;
    let begin = CatalogCommand::ChangeGroup { id, decided_at, change: ReplicationChange::BeginResize };
    let grown = after(&requested, 2, [begin, CatalogCommand::RegisterWorker(member("w3", "w1"))]);
    let other = after(&common, 3, [put("notes", Durability::Quorum)]);

    let recovered = recover(&common, &[("w1", &grown), ("w2", &other), ("w3", &grown)], from("w2"));
    assert_eq!(recovered.groups[&id].replicas(), 3);
    assert_eq!(recovered.worker(&name("w3")).unwrap().1.group, id);
}

#[test]
fn resizing_group_is_verified_by_its_primary_and_a_synchronous_quorum() {
    let replica = |worker| ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) };
    let initial = ReplicationState::initial(replica(1), [1, 2, 3].map(WorkerId).into(), 3, CatalogVersion(1));
    let raising = ReplicationState { write_quorum: 1, in_sync: [1, 2, 3].map(replica).into(), ..initial };
    let is_verified = |compared: &[u64]| has_compared_quorum(&raising, |worker| compared.contains(&worker.0));

    assert!(is_verified(&[1, 3]));
    assert!(!is_verified(&[1]) && !is_verified(&[2, 3]));
}
