//! Tests the protection of database objects that Atoll's catalog does not manage.
//!
//! Moving a shard to another group would leave such objects behind and drop them with the old
//! schema. They can be objects that an operator created on a shard, or the tables of collections
//! that are missing from a catalog restored from an older backup.
//!
//! The schema `s0001_g1` holds shard 1 at placement generation 1 (never moved).
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state, move_spec};
use atoll_agent::schema::sql::orphans::unplaced_schemas;
use atoll_agent::stats::row_counts::{RecountPolicy, RowCounter};
use atoll_proto::MoveId;
use atoll_proto::internal::agent::DesiredState;
use atoll_proto::internal::moves::MoveOperation;
use std::time::Duration;

/// For each object: the SQL that creates it, its description in the error, and the SQL that drops
/// it.
const UNMANAGED_OBJECTS: [(&str, &str, &str); 6] = [
    (
        "create materialized view s0001_g1.kept as select 1",
        "view s0001_g1.kept",
        "drop materialized view s0001_g1.kept",
    ),
    ("create view keys as select key from s0001_g1.memories", "view keys", "drop view keys"),
    ("create publication cdc for table s0001_g1.memories", "publication cdc", "drop publication cdc"),
    ("alter table s0001_g1.memories add x int", "column x", "alter table s0001_g1.memories drop x"),
    (
        "create table notes (n text collate \"C\", k text collate \"C\", foreign key (n, k) \
         references s0001_g1.memories)",
        "notes_n_k_fkey",
        "drop table notes",
    ),
    (
        "create trigger t before update on s0001_g1.memories \
         for each row execute function suppress_redundant_updates_trigger()",
        "trigger t",
        "drop trigger t on s0001_g1.memories",
    ),
];

#[tokio::test(flavor = "multi_thread")]
async fn shard_with_unmanaged_objects_does_not_move() {
    let fixture = WorkerFixture::new("unknown-table").await;
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let owner = fixture.owner_options().connect(Duration::from_secs(30)).await.unwrap();
    let spec = move_spec(&fixture, "atoll");
    let table = format!("{}.forgotten", spec.sources[0].schema());
    owner.run("create an unmanaged table", &format!("create table {table} (key text)")).await.unwrap();

    let (code, body) = agent.send_command(&spec, 3, MoveOperation::PrepareSource).await;
    assert!(code == 422 && body.to_string().contains(&format!("table {table}.")), "{code}: {body}");
    // The unmanaged table has no `namespace` column, so counting its rows fails. That must not mark
    // the collections' statistics as failing.
    let (mut counter, schemas) = (RowCounter::default(), [spec.sources[0].schema()]);
    let sizes = counter.count(&owner, &schemas, RecountPolicy::Outdated).await.unwrap();
    assert_eq!(Vec::from_iter(sizes.iter().map(|size| size.name.as_str())), ["_idempotency", "memories"]);
    assert_eq!(counter.failing_since(), None);
    owner.run("move the table out of the shard", &format!("alter table {table} set schema public")).await.unwrap();
    for (create, description, remove) in UNMANAGED_OBJECTS {
        owner.run("create an unmanaged object", create).await.unwrap();
        let (code, body) = agent.send_command(&spec, 3, MoveOperation::PrepareSource).await;
        assert!(code == 422 && body.to_string().contains(description), "{create}: {code}: {body}");
        owner.run("drop the unmanaged object", remove).await.unwrap();
    }
    owner
        .run("create an index, which holds no data of its own", "create index on s0001_g1.memories (value)")
        .await
        .unwrap();
    let (code, body) = agent.send_command(&spec, 3, MoveOperation::PrepareSource).await;
    assert_eq!(code, 200, "{body}");
    agent.stop();
}

/// Simulates a move's target server that was restored from a backup taken during the move. Its copy
/// may hold the shard's only remaining rows, so `unplaced_schemas` must report it as orphaned.
#[tokio::test(flavor = "multi_thread")]
async fn copy_left_by_a_finished_move_is_reported() {
    let fixture = WorkerFixture::new("orphaned-copy").await;
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let owner = fixture.owner_options().connect(Duration::from_secs(30)).await.unwrap();
    let create_copy = "create schema s0009_g1; comment on schema s0009_g1 is 'atoll move 12'; \
        create table s0009_g1.memories as select 1";
    owner.run("create a move's copy", create_copy).await.unwrap();
    // A move's ID is the catalog version that started it, and `moves` lists the unfinished moves.
    // Move 12 is unknown at version 11, unfinished in the second case, and finished in the third.
    for (version, moves, expected_count) in [(11, vec![], 0), (20, vec![MoveId(12)], 0), (20, vec![MoveId(13)], 1)] {
        let state = DesiredState { moves, ..desired_state(version, Vec::new(), Vec::new()) };
        assert_eq!(unplaced_schemas(&owner, &state).await.unwrap().len(), expected_count, "{state:?}");
    }
    agent.stop();
}
