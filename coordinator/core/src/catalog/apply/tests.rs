//! Unit tests of individual commands, and a property test of the catalog's invariants.
//!
//! The first argument of `apply` is the Raft log index, which also becomes a new object's ID.

#![allow(clippy::unwrap_used)]
use super::*;
use crate::catalog::ScheduledPlan;
use crate::catalog::testing::{self, worker};
use crate::failover::ReplicationChange;
use crate::moves::{CleanupItem, PhaseResult};
use crate::rebalance::{RequestedRunState, ShardMove};
use atoll_proto::api::moves::MovePhase;
use atoll_proto::api::rebalance::RebalancePolicy;
use atoll_proto::internal::agent::PostgresAddress;
use atoll_proto::internal::replication::{Incarnation, ReplicaId};
use atoll_proto::{MoveId, ShardId};
use proptest::prelude::*;

fn init(initial_groups: u32) -> CatalogCommand {
    testing::init(12, initial_groups)
}

fn collection(name: &str) -> CollectionName {
    CollectionName::parse(name).unwrap()
}

fn expect_rejection(outcome: CommandOutcome) -> CommandRejection {
    let CommandOutcome::Rejected(rejection) = outcome else { panic!("expected a rejection: {outcome:?}") };
    rejection
}

#[test]
fn init_succeeds_once_and_creates_default_collection() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(3));
    let before = catalog.clone();
    assert!(matches!(expect_rejection(catalog.apply(3, init(1))), CommandRejection::AlreadyInitialized { .. }));
    assert_eq!(catalog, before);
    let (_, memory) = catalog.collection(&collection("memory_entries")).unwrap();
    assert_eq!(memory.settings.dimensions, Some(384));
    assert!(memory.settings.text_index.is_some());
}

#[test]
fn registration_before_init_is_rejected() {
    let mut catalog = Catalog::default();
    assert_eq!(
        expect_rejection(catalog.apply(1, CatalogCommand::RegisterWorker(worker("w1")))),
        CommandRejection::NotInitialized
    );
}

#[test]
fn shards_are_placed_once_when_last_initial_group_registers() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(3));
    catalog.apply(3, CatalogCommand::RegisterWorker(worker("w1")));
    catalog.apply(4, CatalogCommand::RegisterWorker(worker("w2")));
    assert!(catalog.placements.is_empty());
    catalog.apply(5, CatalogCommand::RegisterWorker(worker("w3")));
    assert_eq!(catalog.placements.len(), 12);
    let placed = catalog.placements.clone();
    catalog.apply(6, CatalogCommand::RegisterWorker(worker("w4")));
    assert_eq!(catalog.placements, placed);
    assert_eq!(catalog.desired_state(GroupId(3)).unwrap().shards.len(), 4);
    assert!(catalog.desired_state(GroupId(6)).unwrap().shards.is_empty());
}

#[test]
fn heartbeat_is_a_no_op_and_impostor_is_rejected() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(1));
    catalog.apply(3, CatalogCommand::RegisterWorker(worker("w1")));
    assert_eq!(catalog.apply(4, CatalogCommand::RegisterWorker(worker("w1"))), CommandOutcome::Unchanged);
    assert_eq!(catalog.version, CatalogVersion(3));
    let other_uid = WorkerRegistration { uid: "x".to_owned(), ..worker("w1") };
    assert!(matches!(
        expect_rejection(catalog.apply(5, CatalogCommand::RegisterWorker(other_uid))),
        CommandRejection::NameTaken { .. }
    ));
    let mut other_data = worker("w1");
    other_data.server_info.system_identifier = "wiped".to_owned();
    assert!(matches!(
        expect_rejection(catalog.apply(6, CatalogCommand::RegisterWorker(other_data))),
        CommandRejection::DataDirectoryChanged { .. }
    ));
    let second = WorkerRegistration { group: Some(GroupName::parse("w1").unwrap()), ..worker("w2") };
    assert!(matches!(
        expect_rejection(catalog.apply(7, CatalogCommand::RegisterWorker(second))),
        CommandRejection::GroupTaken { .. }
    ));
    let moved = WorkerRegistration { agent_url: "http://127.0.0.1:9".to_owned(), ..worker("w1") };
    let outcome = catalog.apply(8, CatalogCommand::RegisterWorker(moved));
    assert_eq!(outcome, CommandOutcome::WorkerRegistered { worker: WorkerId(3), group: GroupId(3) });
}

#[test]
fn renamed_agent_is_detected_by_uid() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(1));
    catalog.apply(3, CatalogCommand::RegisterWorker(worker("w1")));
    let renamed = WorkerRegistration { name: "w1b".parse().unwrap(), ..worker("w1") };
    assert_eq!(catalog.find_renamed_worker(&renamed), Some(&catalog.workers[&WorkerId(3)]));
    let restarted = WorkerRegistration { agent_url: "http://127.0.0.1:9".to_owned(), ..worker("w1") };
    for accepted in [worker("w1"), restarted, worker("w2"), WorkerRegistration { uid: "x".to_owned(), ..worker("w1") }]
    {
        assert_eq!(catalog.find_renamed_worker(&accepted), None, "{accepted:?}");
    }
    // If an older binary already admitted the duplicate, both workers can still register.
    catalog.apply(4, CatalogCommand::RegisterWorker(renamed.clone()));
    assert_eq!([worker("w1"), renamed].map(|agent| catalog.find_renamed_worker(&agent).is_some()), [false, false]);
}

#[test]
fn external_failover_increments_group_generation() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(1));
    let register_at = |port, follows_primary| {
        let postgres = PostgresAddress { port, ..worker("w1").postgres };
        CatalogCommand::RegisterWorker(WorkerRegistration { postgres, follows_primary, ..worker("w1") })
    };
    catalog.apply(3, register_at(1, true));
    for (index, port, follows_primary, generation) in
        [(4, 1, true, 1), (5, 2, true, 2), (6, 2, true, 2), (7, 1, true, 3), (8, 9, false, 3)]
    {
        catalog.apply(index, register_at(port, follows_primary));
        assert_eq!(catalog.groups[&GroupId(3)].generation, Generation(generation), "entry {index}");
        assert_eq!(catalog.workers[&WorkerId(3)].postgres.port, port);
    }
}

#[test]
fn collection_is_created_converged_changed_and_dropped() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(1));
    let settings = CollectionSettings { dimensions: Some(8), ..CollectionSettings::memory_entries() };
    let put = |settings: &CollectionSettings| CatalogCommand::PutCollection {
        name: collection("x"),
        settings: settings.clone(),
    };
    let created = CommandOutcome::CollectionPut { id: CollectionId(3), changed_at: CatalogVersion(3) };
    assert_eq!(catalog.apply(3, put(&settings)), created);
    assert_eq!(catalog.apply(4, put(&settings)), created);
    let converge = |at| CatalogCommand::MarkCollectionConverged { id: CollectionId(3), changed_at: CatalogVersion(at) };
    assert_eq!(catalog.apply(5, converge(2)), CommandOutcome::Unchanged);
    assert_eq!(catalog.apply(6, converge(3)), CommandOutcome::Done);
    assert_eq!(catalog.collection(&collection("x")).unwrap().1.state, CollectionState::Active);

    let other = CollectionSettings { dimensions: Some(9), ..settings.clone() };
    assert!(matches!(expect_rejection(catalog.apply(7, put(&other))), CommandRejection::SettingsConflict { .. }));
    let ttl = CollectionSettings { ttl_seconds: Some(60), ..settings.clone() };
    catalog.apply(8, put(&ttl));
    assert!(!catalog.collection(&collection("x")).unwrap().1.converged);
    assert_eq!(catalog.collection(&collection("x")).unwrap().1.state, CollectionState::Active);
    catalog.apply(9, converge(8));

    catalog.apply(10, CatalogCommand::DropCollection { id: CollectionId(3) });
    assert!(matches!(expect_rejection(catalog.apply(11, put(&settings))), CommandRejection::BeingDropped { .. }));
    catalog.apply(12, converge(8));
    assert!(catalog.collection(&collection("x")).is_some());
    catalog.apply(13, converge(10));
    assert!(catalog.collection(&collection("x")).is_none());
    assert_eq!(
        catalog.apply(14, put(&settings)),
        CommandOutcome::CollectionPut { id: CollectionId(14), changed_at: CatalogVersion(14) }
    );
}

#[test]
fn repeated_coordinator_join_returns_same_id() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(1));
    let add = || CatalogCommand::AddCoordinator { http: "http://a".to_owned(), internal: "http://b".to_owned() };
    assert_eq!(catalog.apply(3, add()), CommandOutcome::CoordinatorAdded { id: CoordinatorId(3) });
    assert_eq!(catalog.apply(4, add()), CommandOutcome::CoordinatorAdded { id: CoordinatorId(3) });
    assert_eq!(catalog.apply(5, CatalogCommand::RemoveCoordinator { id: CoordinatorId(3) }), CommandOutcome::Done);
    assert_eq!(catalog.apply(6, CatalogCommand::RemoveCoordinator { id: CoordinatorId(3) }), CommandOutcome::Unchanged);
    assert_eq!(catalog.apply(7, add()), CommandOutcome::CoordinatorAdded { id: CoordinatorId(7) });
}

#[test]
fn repeated_drop_does_not_affect_recreated_collection() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(1));
    let put =
        || CatalogCommand::PutCollection { name: collection("x"), settings: CollectionSettings::memory_entries() };
    let drop = || CatalogCommand::DropCollection { id: CollectionId(3) };
    catalog.apply(3, put());
    let dropping = CommandOutcome::CollectionPut { id: CollectionId(3), changed_at: CatalogVersion(4) };
    assert_eq!(catalog.apply(4, drop()), dropping);
    assert_eq!(catalog.apply(5, drop()), dropping);
    catalog.apply(6, CatalogCommand::MarkCollectionConverged { id: CollectionId(3), changed_at: CatalogVersion(4) });
    catalog.apply(7, put());
    assert_eq!(catalog.apply(8, drop()), CommandOutcome::Unchanged);
    assert_eq!(catalog.collection(&collection("x")).unwrap().1.state, CollectionState::Creating);
}

#[test]
fn catch_up_is_a_no_op() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(1));
    let before = catalog.clone();
    assert_eq!(catalog.apply(3, CatalogCommand::CatchUp), CommandOutcome::Unchanged);
    assert_eq!(catalog, before);
}

#[test]
fn versions_and_ids_continue_after_skipped_range() {
    let mut catalog = Catalog::default();
    catalog.apply(2, init(1));
    let skip = CatalogCommand::SkipVersions { past: CatalogVersion(1_000) };
    assert_eq!(catalog.apply(3, skip.clone()), CommandOutcome::Done);
    assert_eq!(catalog.version, CatalogVersion(1_001));
    assert_eq!(catalog.apply(4, skip), CommandOutcome::Unchanged, "retry");
    let put = CatalogCommand::PutCollection { name: collection("x"), settings: CollectionSettings::memory_entries() };
    let created = CommandOutcome::CollectionPut { id: CollectionId(1_003), changed_at: CatalogVersion(1_003) };
    assert_eq!(catalog.apply(5, put), created);
    assert_eq!(catalog.version, CatalogVersion(catalog.version_at(5)));
}

fn any_phase() -> impl Strategy<Value = MovePhase> {
    use MovePhase::*;
    let all = [
        Preparing, Copying, Indexing, CatchingUp, Verifying, Fencing, Switching, Cleaning, Done, Cancelling, Cancelled,
        Failed,
    ];
    prop::sample::select(all.to_vec())
}

fn any_cleanup() -> impl Strategy<Value = CleanupItem> {
    prop::sample::select(vec![
        CleanupItem::Markers,
        CleanupItem::Progress,
        CleanupItem::Copy,
        CleanupItem::RetiredSchema,
    ])
}

fn any_change() -> impl Strategy<Value = ReplicationChange> {
    let replica = (3_u64..12).prop_map(|worker| ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) });
    let replicas = prop::collection::btree_set(replica.clone(), 1..4);
    prop_oneof![
        Just(ReplicationChange::Fence { preferred: None }),
        Just(ReplicationChange::Activate),
        replica.clone().prop_map(|candidate| ReplicationChange::Promote { candidate }),
        replica.prop_map(|survivor| ReplicationChange::AcceptLoss { survivor }),
        replicas.prop_map(|in_sync| ReplicationChange::SetInSync { caught_up: in_sync.clone(), in_sync }),
    ]
}

fn any_command() -> impl Strategy<Value = CatalogCommand> {
    let name = prop::sample::select(vec!["a", "b", "memory_entries"]).prop_map(collection);
    let settings = (1_u32..3, prop::option::of(1_u32..3)).prop_map(|(dimensions, ttl_seconds)| CollectionSettings {
        dimensions: Some(dimensions),
        ttl_seconds,
        ..CollectionSettings::memory_entries()
    });
    prop_oneof![
        (1_u32..4).prop_map(|replicas| testing::init_replicated(12, 2, replicas)),
        (0_u8..4).prop_map(|i| CatalogCommand::RegisterWorker(worker(&format!("w{i}")))),
        (0_u8..4, 0_u8..4).prop_map(|(i, j)| {
            CatalogCommand::RegisterWorker(WorkerRegistration {
                group: Some(GroupName::parse(&format!("g{j}")).unwrap()),
                ..worker(&format!("w{i}"))
            })
        }),
        (0_u8..6, 0_u8..3)
            .prop_map(|(i, j)| CatalogCommand::RegisterWorker(testing::member(&format!("w{i}"), &format!("g{j}")))),
        (3_u64..9, 2_u64..40, any_change()).prop_map(|(id, at, change)| CatalogCommand::ChangeGroup {
            id: GroupId(id),
            decided_at: CatalogVersion(at),
            change,
        }),
        (0_u8..3).prop_map(|i| CatalogCommand::AddCoordinator { http: format!("h{i}"), internal: format!("i{i}") }),
        (1_u64..40).prop_map(|id| CatalogCommand::RemoveCoordinator { id: CoordinatorId(id) }),
        (name, settings).prop_map(|(name, settings)| CatalogCommand::PutCollection { name, settings }),
        (1_u64..40).prop_map(|id| CatalogCommand::ReindexCollection { id: CollectionId(id) }),
        (1_u64..40).prop_map(|id| CatalogCommand::DropCollection { id: CollectionId(id) }),
        (1_u64..40, 1_u64..40).prop_map(|(id, at)| CatalogCommand::MarkCollectionConverged {
            id: CollectionId(id),
            changed_at: CatalogVersion(at)
        }),
        (0_u32..3, 3_u64..8, 0_u8..3).prop_map(|(shard, to, token)| CatalogCommand::StartMove {
            token: token.to_string(),
            shard: ShardId(shard),
            to: GroupId(to),
            max_write_pause_ms: 500,
        }),
        (0_u8..3, 0_u64..40, 1_u32..3, prop::collection::vec((0_u32..3, 3_u64..8, 3_u64..8), 0..4)).prop_map(
            |(plan, at, parallel, moves)| CatalogCommand::ApplyPlan {
                plan_id: plan.to_string(),
                planned_at: CatalogVersion(at),
                parallel,
                moves: moves
                    .into_iter()
                    .map(|(shard, from, to)| ShardMove { shard: ShardId(shard), from: GroupId(from), to: GroupId(to) })
                    .collect(),
            }
        ),
        (2_u64..40, 0_usize..4).prop_map(|(at, move_index)| CatalogCommand::BeginPlannedMove {
            run_began_at: CatalogVersion(at),
            move_index
        }),
        prop::sample::select(vec![RequestedRunState::Run, RequestedRunState::Pause, RequestedRunState::Cancel])
            .prop_map(|requested| CatalogCommand::RequestRunState { requested }),
        (2_u64..20).prop_map(|id| CatalogCommand::CancelMove { id: MoveId(id) }),
        (2_u64..20, 2_u64..40, any_phase()).prop_map(|(id, at, to)| CatalogCommand::AdvanceMove {
            id: MoveId(id),
            decided_at: CatalogVersion(at),
            to,
            phase_result: PhaseResult::default(),
        }),
        (3_u64..20, prop::sample::select(vec![GroupState::Active, GroupState::Draining, GroupState::Draining]))
            .prop_map(|(id, state)| CatalogCommand::SetGroupState { id: GroupId(id), state }),
        (3_u64..9, any::<bool>()).prop_map(|(id, lost)| CatalogCommand::RemoveGroup { id: GroupId(id), lost }),
        (any::<bool>(), prop::option::of(1_u32..3), 0_i64..40).prop_map(|(enabled, window_minutes, now_s)| {
            let policy = RebalancePolicy { enabled, window_minutes, ..RebalancePolicy::default() };
            CatalogCommand::SetRebalancePolicy { policy, now_s }
        }),
        (0_i64..60, 0_i64..60, prop::option::of(0_u64..40)).prop_map(|(due_s, now_s, at)| {
            CatalogCommand::FireSchedule {
                due_s,
                now_s,
                plan: at.map(|at| ScheduledPlan {
                    plan_id: format!("scheduled {at}"),
                    planned_at: CatalogVersion(at),
                    moves: vec![ShardMove { shard: ShardId(0), from: GroupId(3), to: GroupId(4) }],
                }),
            }
        }),
        (2_u64..40, 0_i64..200)
            .prop_map(|(at, until_s)| CatalogCommand::PauseScheduledRun { run_began_at: CatalogVersion(at), until_s }),
        (2_u64..40, 0_usize..4).prop_map(|(at, move_index)| CatalogCommand::SkipPlannedMove {
            run_began_at: CatalogVersion(at),
            move_index
        }),
        (-400_i64..40).prop_map(|now_s| CatalogCommand::RewindSchedule { now_s }),
        (2_u64..20, 2_u64..40, any_cleanup()).prop_map(|(id, at, cleanup)| CatalogCommand::CompleteCleanup {
            id: MoveId(id),
            decided_at: CatalogVersion(at),
            cleanup,
        }),
    ]
}

proptest! {
    #[test]
    fn apply_is_deterministic_and_keeps_its_invariants(commands in prop::collection::vec(any_command(), 0..40)) {
        let mut catalog = Catalog::default();
        let mut second_catalog = Catalog::default();
        for (i, command) in commands.into_iter().enumerate() {
            let index = i as u64 + 2;
            let before = catalog.clone();
            let outcome = catalog.apply(index, command.clone());
            prop_assert_eq!(&outcome, &second_catalog.apply(index, command));
            if !outcome.is_change(index) {
                prop_assert_eq!(&before, &catalog);
            }
            let content = |catalog: &Catalog| Catalog { version: CatalogVersion(0), ..catalog.clone() };
            if content(&before) != content(&catalog) {
                prop_assert_eq!(catalog.version, CatalogVersion(index), "every change must advance the version");
            } else {
                prop_assert!([before.version, CatalogVersion(index)].contains(&catalog.version));
            }
            for (shard, placement) in &before.placements {
                let current = &catalog.placements[shard];
                prop_assert!(current.generation >= placement.generation);
                prop_assert!(current == placement || current.generation > placement.generation);
            }
        }
        prop_assert_eq!(serde_json::to_vec(&catalog).unwrap(), serde_json::to_vec(&second_catalog).unwrap());
        let parsed: Catalog = serde_json::from_slice(&serde_json::to_vec(&catalog).unwrap()).unwrap();
        prop_assert_eq!(&parsed, &catalog);

        let names: std::collections::BTreeSet<_> = catalog.collections.values().map(|c| c.name.clone()).collect();
        prop_assert_eq!(names.len(), catalog.collections.len());
        for (id, group) in &catalog.groups {
            let in_group = |member: &WorkerId| catalog.workers[member].group == *id;
            prop_assert!(group.members.contains(&group.primary) && group.members.iter().all(in_group));
            prop_assert!(group.members.len() <= catalog.replicas() as usize);
            let replication_members = group.replication.iter().flat_map(|replication| &replication.workers);
            prop_assert!(group.replication.is_none() || group.members.iter().eq(replication_members));
            prop_assert_eq!(group.replication.is_some(), catalog.replicas() > 1);
        }
        for worker in catalog.workers.values() {
            prop_assert!(catalog.groups.contains_key(&worker.group));
            let tombstones = catalog.removed_groups.values().flat_map(|group| &group.workers);
            prop_assert!(
                tombstones.into_iter().all(|tombstone| tombstone.uid != worker.uid),
                "{worker:?} rejoined after its removal"
            );
        }
        prop_assert!(
            catalog.groups.is_empty() || catalog.active_groups().next().is_some(), "at least one group must stay active"
        );
        for job in catalog.moves.values().filter(|job| job.is_open()) {
            let groups = [job.source_group(), job.target_group()];
            prop_assert!(groups.iter().all(|id| catalog.groups.contains_key(id)), "{job:?}");
        }
        for (shard, placement) in &catalog.placements {
            prop_assert!(*shard < ShardId(12) && catalog.groups.contains_key(&placement.group));
        }
        for (id, shard) in catalog.rebalance.iter().flat_map(|run| run.moves_in_progress()) {
            let job = &catalog.moves[&id];
            prop_assert!(job.shard() == shard && !job.phase.is_terminal());
        }
        prop_assert!(catalog.placements.is_empty() || catalog.placements.len() == 12);
        let _ = crate::routing::RoutingTable::new(std::sync::Arc::new(catalog), None);
    }
}
