//! Runs openraft's storage test suite against the log and the state machine, and tests restarts.

#![allow(clippy::unwrap_used)]

use super::log_store::LogStore;
use super::log_writer::{FORMAT_KEY, META};
use super::state_machine::CatalogStateMachine;
use crate::rejoin::force_new_cluster;
use crate::types::{Entry, LeaderId, LogId, RaftMember, TypeConfig, Vote};
use atoll_core::catalog::{CatalogCommand, CommandEnvelope, testing};
use atoll_core::failover::ReplicationChange;
use atoll_proto::internal::replication::{Incarnation, RestoreNonce};
use atoll_proto::{CatalogVersion, CollectionSettings, CoordinatorId, GroupId, WorkerId};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, RaftLogReader, RaftSnapshotBuilder, StorageError};
use tempfile::TempDir;

struct DiskStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, CatalogStateMachine, TempDir> for DiskStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, CatalogStateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let (log, _) = LogStore::open(&dir.path().join("raft.redb")).unwrap();
        let (machine, _) = CatalogStateMachine::open(dir.path().join("catalog.json")).unwrap();
        Ok((dir, log, machine))
    }
}

#[tokio::test]
async fn openraft_suite_passes() {
    Suite::test_all(DiskStoreBuilder).await.unwrap();
}

fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId { term: 1, node_id: 1 }, index)
}

fn entry(index: u64, command: CatalogCommand) -> Entry {
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(CommandEnvelope::new(command)) }
}

fn init() -> CatalogCommand {
    CatalogCommand::InitCluster {
        cluster_id: "c".to_owned(),
        shard_count: 12,
        initial_groups: 1,
        replicas: 1,
        coordinator: CoordinatorId(1),
        http: "http://h".to_owned(),
        internal: "http://i".to_owned(),
    }
}

fn add(number: u64) -> CatalogCommand {
    CatalogCommand::AddCoordinator { http: format!("http://h{number}"), internal: format!("http://i{number}") }
}

#[tokio::test]
async fn log_state_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    {
        let (mut log, writer) = LogStore::open(&path).unwrap();
        assert!(log.is_pristine());
        log.save_vote(&Vote::new_committed(3, 1)).await.unwrap();
        let entries: Vec<_> = (1..=9).map(|index| entry(index, add(index))).collect();
        log.blocking_append(entries).await.unwrap();
        log.truncate_after(Some(log_id(7))).await.unwrap();
        log.purge(log_id(2)).await.unwrap();
        log.save_committed(Some(log_id(5))).await.unwrap();
        drop(log);
        writer.join().unwrap();
    }
    let (mut log, _) = LogStore::open(&path).unwrap();
    assert!(!log.is_pristine());
    assert_eq!(log.vote(), Some(Vote::new_committed(3, 1)));
    assert_eq!(log.read_committed().await.unwrap(), Some(log_id(5)));
    assert_eq!(log.purged(), Some(log_id(2)));
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(log_id(2)), Some(log_id(7))));
    let entries = log.get_log_reader().await.try_get_log_entries(0..100).await.unwrap();
    assert_eq!(entries, (3..=7).map(|index| entry(index, add(index))).collect::<Vec<_>>());
}

#[test]
fn partially_created_log_file_is_recreated() {
    let dir = tempfile::tempdir().unwrap();
    let temp_path = dir.path().join("raft.redb.new");
    std::fs::write(&temp_path, "no magic number yet").unwrap();
    let (log, _) = LogStore::open(&dir.path().join("raft.redb")).unwrap();
    assert!(log.is_pristine());
    assert!(!temp_path.exists());
}

#[tokio::test]
async fn log_file_cannot_be_opened_twice() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    let _first = LogStore::open(&path).unwrap();
    let error = LogStore::open(&path).err().unwrap();
    assert!(error.to_string().contains("in use by another process"), "{error}");
}

#[tokio::test]
async fn log_with_newer_command_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    {
        let (mut log, writer) = LogStore::open(&path).unwrap();
        let mut newer = entry(1, add(1));
        let EntryPayload::Normal(envelope) = &mut newer.payload else {
            panic!("the entry was created with a normal payload")
        };
        envelope.format = atoll_core::catalog::FORMAT + 1;
        log.blocking_append([newer]).await.unwrap();
        drop(log);
        writer.join().unwrap();
    }
    let error = LogStore::open(&path).err().unwrap();
    let newer = format!("newer version of Atoll (command format {}", atoll_core::catalog::FORMAT + 1);
    assert!(error.to_string().contains(&newer), "{error}");
}

#[test]
fn log_with_malformed_or_newer_format_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    for (format, expected_error) in
        [(&b"?"[..], "malformed data at format"), (b"2", "newer version of Atoll (log format 2")]
    {
        {
            let database = redb::Database::create(&path).unwrap();
            let transaction = database.begin_write().unwrap();
            transaction.open_table(META).unwrap().insert(FORMAT_KEY, format).unwrap();
            transaction.commit().unwrap();
        }
        let error = LogStore::open(&path).err().unwrap();
        assert!(error.to_string().contains(expected_error), "{error}");
    }
}

#[tokio::test]
async fn snapshot_bytes_are_identical_after_a_restart_from_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let commands =
        || std::iter::once(init()).chain((2..20).map(add)).zip(1..).map(|(command, index)| entry(index, command));

    let (mut uninterrupted, _) = CatalogStateMachine::open(dir.path().join("at-once.json")).unwrap();
    uninterrupted.apply_entries(commands());
    let expected = uninterrupted.get_snapshot_builder().await.build_snapshot().await.unwrap();

    let restarted = dir.path().join("restarted.json");
    {
        let (mut machine, _) = CatalogStateMachine::open(restarted.clone()).unwrap();
        machine.apply_entries(commands().take(7));
        machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        machine.apply_entries(commands().skip(7).take(3));
    }
    let (mut machine, applied) = CatalogStateMachine::open(restarted.clone()).unwrap();
    assert_eq!(*applied.index.borrow(), 7);
    assert_eq!(applied.routing.borrow().version.0, 7);
    machine.apply_entries(commands().skip(7));
    assert_eq!(applied.routing.borrow().version.0, 19);
    let snapshot = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    assert_eq!(String::from_utf8(snapshot.snapshot), String::from_utf8(expected.snapshot));
    assert_eq!(std::fs::read(restarted).unwrap(), std::fs::read(dir.path().join("at-once.json")).unwrap());
}

#[tokio::test]
async fn change_without_version_bump_is_published() {
    let dir = tempfile::tempdir().unwrap();
    let (mut machine, applied) = CatalogStateMachine::open(dir.path().join("catalog.json")).unwrap();
    let (id, version) = (GroupId(2), CatalogVersion(2));
    let first_member = CatalogCommand::RegisterWorker(testing::member("w2", "g"));
    machine.apply_entries([entry(1, testing::init_replicated(4, 1, 2)), entry(2, first_member)]);
    // A restore nonce detects a restored data directory. Recording one does not bump the version.
    let nonce = RestoreNonce { incarnation: Incarnation(1), count: 3, random: 9 };
    let change = ReplicationChange::RecordNonces { nonces: vec![(WorkerId(2), nonce)] };
    machine.apply_entries([entry(3, CatalogCommand::ChangeGroup { id, decided_at: version, change })]);
    let routing = applied.routing.borrow().clone();
    let nonces = &routing.catalog.groups[&id].replication.as_ref().unwrap().restore_nonces;
    assert_eq!((routing.version, nonces.get(&WorkerId(2))), (version, Some(&nonce)));
}

#[tokio::test]
async fn unchanged_collection_publishes_no_routing_table() {
    let dir = tempfile::tempdir().unwrap();
    let (mut machine, mut applied) = CatalogStateMachine::open(dir.path().join("catalog.json")).unwrap();
    machine.apply_entries([entry(1, init())]);
    assert!(applied.routing.has_changed().unwrap());
    applied.routing.mark_unchanged();
    let (name, settings) = ("memory_entries".parse().unwrap(), CollectionSettings::initial_collection());
    machine.apply_entries([entry(2, CatalogCommand::PutCollection { name, settings })]);
    assert!(!applied.routing.has_changed().unwrap());
    assert_eq!(*applied.index.borrow(), 2, "the applied index still advances");
}

#[tokio::test]
async fn older_snapshot_does_not_replace_a_newer_one() {
    let dir = tempfile::tempdir().unwrap();
    let (mut machine, _) = CatalogStateMachine::open(dir.path().join("catalog.json")).unwrap();
    machine.apply_entries([entry(1, init())]);
    let mut slow = machine.get_snapshot_builder().await;
    machine.apply_entries([entry(2, add(2))]);
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    slow.build_snapshot().await.unwrap();
    let current = machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(current.meta.last_log_id, Some(log_id(2)));
}

#[tokio::test]
async fn force_new_cluster_skips_versions_and_terms() {
    let dir = tempfile::tempdir().unwrap();
    let (mut log, _) = LogStore::open(&dir.path().join("raft.redb")).unwrap();
    let (mut machine, applied) = CatalogStateMachine::open(dir.path().join("catalog.json")).unwrap();
    log.save_vote(&Vote::new_committed(7, 3)).await.unwrap();
    let (survivor, removed) = (CoordinatorId(1), CoordinatorId(2));
    let commands = [init(), add(2), add(3), CatalogCommand::RemoveCoordinator { id: removed }];
    let entries: Vec<_> = commands.into_iter().zip(1..).map(|(command, index)| entry(index, command)).collect();
    log.blocking_append(entries).await.unwrap();

    let new_address = "http://elsewhere";
    let local_member = RaftMember { http: "http://h".to_owned(), internal: new_address.to_owned(), leaving: false };
    assert!(!force_new_cluster(&mut log, &mut machine, &applied, removed, local_member.clone()).await.unwrap());
    assert!(
        machine.get_current_snapshot().await.unwrap().is_none(),
        "no snapshot is written for a removed coordinator"
    );

    assert!(force_new_cluster(&mut log, &mut machine, &applied, survivor, local_member).await.unwrap());
    let routing = applied.routing.borrow().clone();
    let known = routing.catalog.coordinators.iter().map(|(id, known)| (*id, known.internal.as_str()));
    assert_eq!(known.collect::<Vec<_>>(), [(survivor, new_address)]);
    // Version 4, plus the gap of 1,000,000, plus the skip command and the removal of coordinator 3.
    assert_eq!(routing.version, CatalogVersion(1_000_006));
    // The term is 7 plus the same gap.
    let vote = log.vote().unwrap();
    let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!((vote, snapshot.meta.last_log_id.unwrap().leader_id), (Vote::new(1_000_007, 1), vote.leader_id));
}
