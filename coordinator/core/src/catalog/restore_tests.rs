//! Tests of a restored catalog, from the restore command to the placement of its shards.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::catalog::testing::{self, apply_next, member, restore_command, two_groups, worker};
use crate::catalog::{CatalogCommand, CommandEnvelope, ReshardRequest};
use crate::rebalance::ScheduleState;
use atoll_proto::CollectionSettings;
use atoll_proto::api::admin::GroupState;
use atoll_proto::api::collection::CollectionState;
use atoll_proto::api::rebalance::RebalancePolicy;

/// Returns a catalog with groups `a` and `b`, a split shard, an alias and a reference collection.
fn archived() -> Catalog {
    let mut catalog = two_groups(&["a", "b"]);
    testing::reshard(&mut catalog, ReshardRequest::Split { shard: ShardId(0), to: None });
    let settings = CollectionSettings { distribution: Distribution::Reference, ..CollectionSettings::memory_entries() };
    apply_next(&mut catalog, CatalogCommand::PutCollection { name: "units".parse().unwrap(), settings });
    let (name, collection) = ("live".parse().unwrap(), "units".parse().unwrap());
    apply_next(&mut catalog, CatalogCommand::PutAlias { name, collection });
    catalog.schedule = Some(ScheduleState { policy: RebalancePolicy::default(), handled_until_s: 5 });
    catalog
}

/// Applies a command at the next log index, which differs from the version after a restore.
fn apply(catalog: &mut Catalog, command: CatalogCommand) -> CommandOutcome {
    catalog.apply(catalog.version.0 - catalog.version_offset + 1, command)
}

fn restored(archived: &Catalog, replicas: u32) -> Catalog {
    let mut catalog = Catalog::default();
    assert_eq!(apply(&mut catalog, restore_command(archived, replicas)), CommandOutcome::Done);
    catalog
}

fn register(catalog: &mut Catalog, registration: WorkerRegistration) -> CommandOutcome {
    apply(catalog, CatalogCommand::RegisterWorker(registration))
}

fn instruction(catalog: &Catalog, worker: &str, group: &str) -> Option<RestoreInstruction> {
    let (worker, group) = (worker.parse().unwrap(), group.parse().unwrap());
    catalog.restore_instruction(&RestoreReport { worker, group, listing: None, recovery: None })
}

#[test]
fn restore_command_survives_the_raft_log() {
    let envelope = CommandEnvelope::new(restore_command(&archived(), 1));
    let text = serde_json::to_string(&envelope).unwrap();
    assert_eq!(serde_json::from_str::<CommandEnvelope>(&text).unwrap(), envelope);
}

#[test]
fn restored_catalog_has_a_new_identity_and_no_members_or_moves() {
    let archived = archived();
    let mut catalog = restored(&archived, 3);
    let cluster = catalog.cluster.clone().unwrap();
    assert_eq!((cluster.id.as_str(), cluster.replicas, cluster.shard_count), ("restored", 3, 4));
    assert!(catalog.version.0 > archived.version.0 + RECOVERY_VERSION_GAP);
    assert!(catalog.workers.is_empty() && catalog.groups.is_empty() && catalog.moves.is_empty());
    assert_eq!((catalog.placements.len(), &catalog.layout), (0, &ShardLayout::default()));
    assert_eq!(catalog.aliases, archived.aliases);
    assert!(catalog.collections.keys().eq(archived.collections.keys()));
    assert_eq!(catalog.unconverged_collections().count(), 2);
    assert_eq!(catalog.schedule.as_ref().unwrap().handled_until_s, 1_000);
    let again = apply(&mut catalog, restore_command(&archived, 3));
    assert!(matches!(again, CommandOutcome::Rejected(CommandRejection::AlreadyInitialized { .. })));
}

#[test]
fn groups_keep_their_order_whichever_registers_first() {
    let archived = archived();
    let mut catalog = restored(&archived, 1);
    for name in ["new", "b", "a"] {
        assert!(catalog.is_restoring() && catalog.placements.is_empty());
        register(&mut catalog, worker(name));
    }
    assert!(!catalog.is_restoring());
    assert_eq!((&catalog.placements, &catalog.layout), (&archived.placements, &archived.layout));
    assert_eq!(catalog.groups.values().map(|group| group.name.as_str()).collect::<Vec<_>>(), ["a", "b", "new"]);
    let (units, _) = catalog.collection(&"units".parse().unwrap()).unwrap();
    let stale: Vec<bool> = catalog.groups.keys().map(|group| catalog.is_copy_stale(units, *group)).collect();
    assert_eq!(stale, [false, true, true]);
}

#[test]
fn only_the_restored_worker_creates_its_group() {
    let mut catalog = restored(&archived(), 2);
    assert_eq!(instruction(&Catalog::default(), "a", "a"), None);
    assert!(matches!(instruction(&catalog, "a", "a"), Some(RestoreInstruction::Activate { .. })));
    assert_eq!(instruction(&catalog, "a2", "a"), Some(RestoreInstruction::Wait));
    assert_eq!(instruction(&catalog, "c", "c"), Some(RestoreInstruction::Initialize));

    let mut without_data = member("a", "a");
    without_data.server_info.system_identifier = "initdb".to_owned();
    for registration in [member("a2", "a"), without_data] {
        let rejection = CommandRejection::RestoredWorkerExpected { group: "a".to_owned(), worker: "a".to_owned() };
        assert_eq!(register(&mut catalog, registration), CommandOutcome::Rejected(rejection));
    }
    register(&mut catalog, member("a", "a"));
    assert_eq!(instruction(&catalog, "a2", "a"), Some(RestoreInstruction::Initialize));
    assert_eq!(catalog.restore_waits_for(), ["group a (1 of 2 workers)", "group b (worker b has its data)"]);
    for (name, group) in [("a2", "a"), ("b", "b"), ("b2", "b")] {
        assert!(catalog.placements.is_empty());
        register(&mut catalog, member(name, group));
    }
    assert_eq!(catalog.placements.len(), 5);
}

#[test]
fn pending_restore_rejects_collection_and_group_changes() {
    let mut catalog = restored(&archived(), 1);
    register(&mut catalog, worker("a"));
    let (id, _) = catalog.collection(&"memory_entries".parse().unwrap()).unwrap();
    for command in [
        CatalogCommand::PutCollection { name: "new".parse().unwrap(), settings: CollectionSettings::memory_entries() },
        CatalogCommand::DropCollection { id },
        CatalogCommand::SetGroupState { id: GroupId(2), state: GroupState::Draining },
    ] {
        assert_eq!(apply(&mut catalog, command), CommandOutcome::Rejected(CommandRejection::RestoreInProgress));
    }
}

#[test]
fn collection_that_was_being_dropped_is_dropped_and_not_recreated() {
    let mut archived = two_groups(&["a", "b"]);
    let id = *archived.collections.keys().next().unwrap();
    apply_next(&mut archived, CatalogCommand::DropCollection { id });
    let mut catalog = restored(&archived, 1);
    assert_eq!(catalog.collections[&id].state, CollectionState::Dropping);
    let changed_at = catalog.collections[&id].changed_at;
    apply(&mut catalog, CatalogCommand::MarkCollectionConverged { id, changed_at });
    assert!(catalog.collections.is_empty());
}

#[test]
fn archive_that_ended_early_is_a_loss_only_beyond_the_archive_timeout() {
    for (spread_s, expected) in [(65, vec![]), (66, vec![(GroupId(2), vec![ShardId(0), ShardId(2)])])] {
        let mut command = restore_command(&two_groups(&["a", "b"]), 1);
        let CatalogCommand::RestoreCluster { plan, .. } = &mut command else { panic!("{command:?}") };
        plan.groups[1].last_commit_unix_micros = Some(spread_s * 1_000_000);

        let mut catalog = Catalog::default();
        catalog.apply(1, command);

        let losses: Vec<_> = catalog.losses.into_iter().map(|loss| (loss.group, loss.shards)).collect();
        assert_eq!(losses, expected);
        assert_eq!(catalog.restore.unwrap().summary.groups[1].last_commit_unix_ms, Some(spread_s * 1_000));
    }
}

#[test]
fn job_may_not_leave_the_archive() {
    for (archiving, is_rejected) in [("", false), ("a", true), ("b", false), ("ab", false)] {
        let mut catalog = two_groups(&["a", "b"]);
        for worker in catalog.workers.values_mut() {
            worker.archives = archiving.contains(worker.name.as_str());
        }

        testing::request_reshard(&mut catalog, ReshardRequest::Split { shard: ShardId(0), to: Some(GroupId(3)) });

        let job = catalog.moves.values().next().unwrap();
        assert_eq!(catalog.check_targets_archive(job).is_some(), is_rejected, "{archiving:?}");
    }
}
