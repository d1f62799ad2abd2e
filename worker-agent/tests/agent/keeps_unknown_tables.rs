//! A catalog that was put back knows nothing of the collections made since. A move would leave their tables behind, and drop them with the old schema.
//! So it would with what somebody has built on a shard by hand.
#![allow(clippy::unwrap_used)]

use crate::support::{Place, collection, desired, moving};
use atoll_agent::pg::moving::lost::unplaced;
use atoll_agent::pg::stats::Counter;
use atoll_proto::MoveId;
use atoll_proto::agent::DesiredState;
use atoll_proto::moves::MoveWork;
use std::collections::HashSet;
use std::time::Duration;

/// How each is made, what it is called, and how it goes.
const HAND_MADE: [(&str, &str, &str); 6] = [
    (
        "create materialized view s0001_g1.kept as select 1",
        "view s0001_g1.kept",
        "drop materialized view s0001_g1.kept",
    ),
    ("create view keys as select key from s0001_g1.memories", "view keys", "drop view keys"),
    ("create publication cdc for table s0001_g1.memories", "publication cdc", "drop publication cdc"),
    ("alter table s0001_g1.memories add x int", "column x", "alter table s0001_g1.memories drop x"),
    (
        "create table notes (n text collate \"C\", k text collate \"C\", foreign key (n, k) references s0001_g1.memories)",
        "notes_n_k_fkey",
        "drop table notes",
    ),
    (
        "create trigger t before update on s0001_g1.memories for each row execute function suppress_redundant_updates_trigger()",
        "trigger t",
        "drop trigger t on s0001_g1.memories",
    ),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_with_a_table_that_would_be_lost_does_not_move() {
    let place = Place::new("unknown-table").await;
    place.coordinator.set_desired(desired(2, vec![collection(5, "memories")], Vec::new()));
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    let owner = place.owner().connect(Duration::from_secs(30)).await.unwrap();
    let subject = moving(&place, "atoll");
    let table = format!("{}.forgotten", subject.source_schema());
    owner.run("make a table", &format!("create table {table} (key text)")).await.unwrap();

    let (code, body) = agent.order(&subject, 3, MoveWork::Feed).await;
    assert!(code == 503 && body.to_string().contains(&format!("table {table}.")), "{code}: {body}");
    // Nor can it be counted, which says nothing of the figures of collections.
    let (mut counter, schemas) = (Counter::default(), [subject.source_schema()]);
    assert_eq!(counter.count(&owner, &schemas, &HashSet::new()).await.unwrap().len(), 1);
    assert_eq!(counter.failing_since(), None);
    owner.run("do as told", &format!("alter table {table} set schema public")).await.unwrap();
    for (make, named, unmake) in HAND_MADE {
        owner.run("build on a shard", make).await.unwrap();
        let (code, body) = agent.order(&subject, 3, MoveWork::Feed).await;
        assert!(code == 503 && body.to_string().contains(named), "{make}: {code}: {body}");
        owner.run("do as told", unmake).await.unwrap();
    }
    owner.run("make what holds no data", "create index on s0001_g1.memories (value)").await.unwrap();
    let (code, body) = agent.order(&subject, 3, MoveWork::Feed).await;
    assert_eq!(code, 200, "{body}");
    agent.stop();
}

/// As on a target whose backup was taken in the middle of a move: its copy may be all that there is of the shard.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_outlives_its_move_is_told_of() {
    let place = Place::new("outlives").await;
    place.coordinator.set_desired(desired(2, vec![collection(5, "memories")], Vec::new()));
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    let owner = place.owner().connect(Duration::from_secs(30)).await.unwrap();
    let copy = "create schema s0009_g1; comment on schema s0009_g1 is 'atoll move 12'; create table s0009_g1.memories as select 1";
    owner.run("make a copy", copy).await.unwrap();
    for (version, moves, told) in [(11, vec![], 0), (20, vec![MoveId(12)], 0), (20, vec![MoveId(13)], 1)] {
        let state = DesiredState { moves, ..desired(version, Vec::new(), Vec::new()) };
        assert_eq!(unplaced(&owner, &state).await.unwrap().len(), told, "{state:?}");
    }
    agent.stop();
}
