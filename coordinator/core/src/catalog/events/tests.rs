//! Tests of the events that commands produce.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::catalog::testing::{JOB_PHASES, init_replicated, member, two_groups};
use crate::catalog::{Catalog, CatalogCommand, CommandEnvelope, CommandOutcome};
use crate::failover::ReplicationChange;
use crate::moves::PhaseResult;
use atoll_proto::api::moves::MovePhase;
use atoll_proto::internal::replication::{Incarnation, ReplicaId};
use atoll_proto::{CollectionSettings, CoordinatorId, GroupId, MoveId, ShardId};
use std::collections::BTreeMap;

/// Applies a command as a leader's entry, and returns the details of its events.
fn commit(catalog: &mut Catalog, command: CatalogCommand) -> Vec<String> {
    let known = catalog.events.recent.len();
    let entry = CommandEnvelope { unix_ms: Some(1_500), ..CommandEnvelope::new(command) };
    let outcome = catalog.apply_entry(catalog.version.0 - catalog.version_offset + 1, entry);

    assert!(!matches!(outcome, CommandOutcome::Rejected(_)), "{outcome:?}");
    catalog.events.recent.iter().skip(known).map(|event| event.detail.clone()).collect()
}

fn change_group(catalog: &mut Catalog, change: ReplicationChange) -> Vec<String> {
    let id = GroupId(2);
    let decided_at = catalog.groups[&id].replication.as_ref().unwrap().changed_at;
    commit(catalog, CatalogCommand::ChangeGroup { id, decided_at, change })
}

fn replica(worker: u64) -> ReplicaId {
    ReplicaId { worker: WorkerId(worker), incarnation: Incarnation(1) }
}

fn record_down(workers: &[u64]) -> CatalogCommand {
    let down_workers = workers.iter().copied().map(WorkerId).collect();
    let liveness = Liveness { leader: Some(CoordinatorId(1)), down_workers, ..Liveness::default() };
    CatalogCommand::RecordLiveness { liveness }
}

fn put_collection(name: &str, ttl_seconds: Option<u32>) -> CatalogCommand {
    let settings = CollectionSettings { ttl_seconds, ..CollectionSettings::memory_entries() };
    CatalogCommand::PutCollection { name: name.parse().unwrap(), settings }
}

/// Returns a group whose workers `a` (ID 2, the primary) and `b` (ID 3) are in sync.
fn replicated() -> Catalog {
    let mut catalog = Catalog::default();
    assert_eq!(commit(&mut catalog, init_replicated(2, 1, 2)), ["the cluster was created"]);
    for name in ["a", "b"] {
        let events = commit(&mut catalog, CatalogCommand::RegisterWorker(member(name, "g")));
        assert_eq!(events, [format!("worker {name} joined group g")]);
    }

    let both = BTreeSet::from([replica(2), replica(3)]);
    let events = change_group(&mut catalog, ReplicationChange::SetInSync { in_sync: both.clone(), caught_up: both });
    assert_eq!(events, ["worker b is in sync"]);
    catalog
}

#[test]
fn failover_names_the_lost_primary_until_it_returns() {
    let mut catalog = replicated();
    assert_eq!(commit(&mut catalog, record_down(&[2])), ["coordinator 1 became the leader", "worker a is down"]);

    let started = change_group(&mut catalog, ReplicationChange::Fence { preferred: None });
    assert_eq!(started, ["group g lost its primary a, and a failover started"]);
    assert!(change_group(&mut catalog, ReplicationChange::Promote { candidate: replica(3) }).is_empty());
    assert_eq!(change_group(&mut catalog, ReplicationChange::Activate)[0], "b replaced a as the primary of group g");
    assert_eq!(catalog.events.lost_primaries, [WorkerId(2)].into());

    assert_eq!(commit(&mut catalog, record_down(&[])), ["worker a is up again"]);
    assert!(catalog.events.lost_primaries.is_empty());
    assert_eq!(catalog.events.newest_first().next().unwrap().time, "1970-01-01T00:00:01.5Z");
}

#[test]
fn switchover_is_not_reported_as_a_lost_primary() {
    let mut catalog = replicated();

    let started = change_group(&mut catalog, ReplicationChange::HandOver { to: replica(3) });
    assert_eq!(started, ["a switchover of group g from a to b started"]);
    assert!(change_group(&mut catalog, ReplicationChange::Fence { preferred: Some(replica(3)) }).is_empty());
    assert!(catalog.events.lost_primaries.is_empty());
}

#[test]
fn liveness_keeps_the_version_and_a_retry_adds_no_event() {
    let mut catalog = replicated();
    let version = catalog.version;

    assert!(!commit(&mut catalog, record_down(&[3])).is_empty());
    assert!(commit(&mut catalog, record_down(&[3])).is_empty());
    assert_eq!(catalog.version, version);
}

#[test]
fn collection_events_name_the_changed_settings() {
    let mut catalog = two_groups(&["a", "b"]);

    assert_eq!(commit(&mut catalog, put_collection("notes", None)), ["collection notes was created"]);
    assert!(commit(&mut catalog, put_collection("notes", None)).is_empty());
    let changed = commit(&mut catalog, put_collection("notes", Some(5)));
    assert_eq!(changed, ["the settings of collection notes were changed: ttl_seconds"]);

    let (id, _) = catalog.collection(&"notes".parse().unwrap()).unwrap();
    assert_eq!(commit(&mut catalog, CatalogCommand::DropCollection { id }), ["collection notes was dropped"]);
}

#[test]
fn move_has_one_event_when_it_ends() {
    let mut catalog = two_groups(&["a", "b"]);
    let token = "token".to_owned();
    let start = CatalogCommand::StartMove { token, shard: ShardId(0), to: GroupId(3), max_write_pause_ms: 500 };
    let mut events = commit(&mut catalog, start);

    let id = MoveId(catalog.version.0);
    for to in JOB_PHASES {
        let job = &catalog.moves[&id];
        let phase_result = PhaseResult { rows: (job.phase == MovePhase::Verifying).then_some(0), ..Default::default() };
        let advance = CatalogCommand::AdvanceMove { id, decided_at: job.changed_at, to, phase_result };
        events.extend(commit(&mut catalog, advance));
    }

    assert_eq!(events, [format!("the move of shard 0 from a to b (move {id}) is done")]);
}

#[test]
fn frequent_kind_displaces_only_its_own_events() {
    let mut catalog = replicated();
    let others = catalog.events.recent.clone();

    for number in 0..=MAX_EVENTS_PER_KIND {
        commit(&mut catalog, put_collection(&format!("c{number}"), None));
    }

    let (kept, collections) = catalog.events.recent.split_at(others.len());
    assert_eq!(kept, others);
    assert_eq!(collections.len(), MAX_EVENTS_PER_KIND);
    assert_eq!(collections[0].detail, "collection c1 was created");
}

#[test]
fn recovered_catalog_keeps_its_events() {
    let copy = replicated();
    let mut catalog = Catalog::default();
    commit(&mut catalog, init_replicated(2, 1, 2));

    let decided_at = catalog.version;
    let recover =
        CatalogCommand::RecoverCatalog { decided_at, catalog: Box::new(copy.clone()), taken_over: Vec::new() };
    commit(&mut catalog, recover);

    let (last, earlier) = catalog.events.recent.split_last().unwrap();
    assert_eq!(earlier, copy.events.recent);
    assert_eq!(last.detail, "the catalog was recovered from the workers' copies");
}

#[test]
fn starting_member_is_not_down_until_its_grace_period_ends() {
    let mut tracker = OutageTracker::default();
    let mut observe = |is_up: [bool; 3], now_ms| {
        let is_up: BTreeMap<u8, bool> = (1..).zip(is_up).collect();
        Vec::from_iter(tracker.observe(&is_up, &BTreeSet::from([3]), now_ms))
    };

    assert_eq!(observe([true, false, false], 0), [3], "a recorded outage continues");
    assert_eq!(observe([false, false, true], 1_000), [1]);
    assert_eq!(observe([true, false, true], 30_000), [2]);
}
