//! Tests the agent's behavior when tables are locked or standbys are missing. A lock must delay
//! only the work that needs the locked table, and dropped collections must eventually be removed.
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state};
use atoll_agent::postgres::applied_version::wait_for_standbys;
use atoll_agent::schema::sql::definitions::read_tables;
use atoll_proto::internal::agent::{AgentStatus, TableStats};
use atoll_proto::{CatalogVersion, ShardId};

const WAIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn drift_check_tolerates_a_table_that_is_dropped_after_its_snapshot() {
    let fixture = WorkerFixture::new("dropped-in-check").await;
    let notes = collection(5, "notes");
    fixture.coordinator.set_desired(desired_state(2, vec![notes.clone()], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;

    let checker = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    checker.run("disable the idle timeout", "set idle_in_transaction_session_timeout = 0").await.unwrap();
    checker.run("take a snapshot", "begin isolation level repeatable read; select 1").await.unwrap();
    fixture.coordinator.set_desired(desired_state(3, Vec::new(), vec![notes]));
    fixture.wait_until_applied(&agent, 3).await;

    let tables = read_tables(&checker, &["s0000_g1".to_owned()]).await.unwrap();
    let dropped = tables.iter().find(|table| table.name == "notes").unwrap();
    assert!(dropped.accessible, "a dropped table must not get a repair");
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_terminates_readers_and_blocked_drop_delays_nothing_else() {
    let fixture = WorkerFixture::new("blocked-drop").await;
    let (memories, notes, late) = (collection(5, "memories"), collection(6, "notes"), collection(7, "late"));
    fixture.coordinator.set_desired(desired_state(2, vec![memories.clone(), notes.clone()], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;

    // A coordinator's idle reader, such as an export whose client stalled, is terminated.
    let reader = fixture.connect_as_coordinator().await;
    reader.batch_execute("begin; select from s0001_g1.memories").await.unwrap();
    let dropped = desired_state(3, vec![notes.clone()], vec![memories.clone()]);
    fixture.coordinator.set_desired(dropped.clone());
    assert_eq!(agent.put_desired(&dropped).await.0, 200, "{}", fixture.log());
    assert!(reader.batch_execute("select 1").await.is_err());

    // Another role's idle transaction is not terminated. The drop waits for it, but changes to
    // other tables are still applied.
    let locker = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    locker.run("disable the idle timeout", "set idle_in_transaction_session_timeout = 0").await.unwrap();
    locker.run("lock", "begin; lock table s0000_g1.notes in access exclusive mode").await.unwrap();
    let stuck = desired_state(4, vec![late.clone()], vec![notes.clone()]);
    fixture.coordinator.set_desired(stuck.clone());
    let (code, ack) = agent.put_desired(&stuck).await;
    assert!(code == 200 && ack["blocked"][0]["name"] == "notes" && ack["blocked"][1].is_null(), "{ack}");
    assert!(ack["blocked"][0]["reason"].as_str().unwrap().contains("locked by process"), "{ack}");
    assert_eq!(agent.status().await.unwrap().applied_version, Some(CatalogVersion(3)));
    let exists = "select to_regclass($1) is not null";
    for (table, should_exist) in
        [("s0000_g1.late", true), ("s0002_g1.late", true), ("s0001_g1.notes", false), ("s0000_g1.notes", true)]
    {
        let row = locker.query_one("look up a table", exists, &[&table]).await.unwrap();
        assert_eq!(row.get::<_, bool>(0), should_exist, "{table}");
    }
    locker.run("unlock", "commit").await.unwrap();
    fixture.wait_until_applied(&agent, 4).await;

    // A new collection that immediately reuses a dropped name gets a new table.
    let recreated = desired_state(5, vec![collection(8, "late")], vec![late]);
    fixture.coordinator.set_desired(recreated.clone());
    assert_eq!(agent.put_desired(&recreated).await.0, 200, "{}", fixture.log());
    let comment = "select obj_description('s0000_g1.late'::regclass, 'pg_class')";
    let comment: String = locker.query_one("read the table's comment", comment, &[]).await.unwrap().get(0);
    assert_eq!(comment, "atoll collection 8");

    // A table without the comment that identifies its collection is not dropped. The other changes
    // are still applied.
    locker.run("remove the table's comment", "comment on table s0001_g1.late is null").await.unwrap();
    let with_uncommented = desired_state(6, vec![collection(9, "other")], vec![collection(8, "late")]);
    fixture.coordinator.set_desired(with_uncommented.clone());
    let (code, ack) = agent.put_desired(&with_uncommented).await;
    assert_eq!(code, 200);
    assert!(ack["blocked"][0]["reason"].as_str().unwrap().contains("'atoll collection 8'"), "{ack}");
    locker.run("read both tables", "select from s0001_g1.late, s0001_g1.other").await.unwrap();
    agent.stop();
    assert_eq!(fixture.log().matches("'atoll collection 8'").count(), 1, "{}", fixture.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_table_keeps_its_stats_while_others_are_counted() {
    let fixture = WorkerFixture::new("locked").await;
    fixture.coordinator.set_desired(desired_state(2, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let client = fixture.connect_as_coordinator().await;
    let insert = |schema: &str, key: &str| {
        format!(
            "insert into {schema}.memories (namespace, key, embedding, version, created_at, updated_at)
             values ('n', '{key}', '[1,2,3]', 1, now(), now());
             select pg_stat_force_next_flush()"
        )
    };
    client.batch_execute(&insert("s0001_g1", "a")).await.unwrap();
    fixture.wait_for_status(&agent, "one row of shard 1", |status| stats_with_rows(status, 1, 1)).await;

    client.batch_execute(&insert("s0001_g1", "b")).await.unwrap();
    let locker = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    locker.run("disable the idle timeout", "set idle_in_transaction_session_timeout = 0").await.unwrap();
    locker.run("lock", "begin; lock table s0001_g1.memories in access exclusive mode").await.unwrap();
    client.batch_execute(&insert("s0002_g1", "a")).await.unwrap();
    let counted = fixture
        .wait_for_status(&agent, "one row of shard 2", |status| stats_with_rows(status, 2, 1).map(|_| status.clone()))
        .await;
    let locked = table_stats(&counted, 1).unwrap();
    assert!((1..=2).contains(&locked.rows) && locked.bytes > 0);
    locker.run("unlock", "rollback").await.unwrap();
    fixture.wait_for_status(&agent, "two rows of shard 1", |status| stats_with_rows(status, 1, 2)).await;
    agent.stop();
}

fn table_stats(status: &AgentStatus, shard: u32) -> Option<&TableStats> {
    status.tables.iter().find(|table| table.shard == Some(ShardId(shard)))
}

/// Returns the statistics of the shard's table if they show exactly the given row count.
fn stats_with_rows(status: &AgentStatus, shard: u32, row_count: u64) -> Option<TableStats> {
    table_stats(status, shard).filter(|table| table.rows == row_count).cloned()
}

#[tokio::test(flavor = "multi_thread")]
async fn drop_is_not_acknowledged_until_standbys_have_it() {
    let fixture = WorkerFixture::new("drop-standbys").await;
    let (memories, notes) = (collection(5, "memories"), collection(6, "notes"));
    fixture.coordinator.set_desired(desired_state(2, vec![memories.clone()], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 2).await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    assert!(wait_for_standbys(&fixture.owner_options(), &owner).await.unwrap(), "there are no standbys to wait for");

    fixture.set_synchronous_standbys("ANY 1 (missing)").await;

    // A desired state that only creates tables does not wait for standbys.
    let created = desired_state(3, vec![memories.clone(), notes.clone()], Vec::new());
    fixture.coordinator.set_desired(created.clone());
    assert_eq!(agent.put_desired(&created).await.0, 200, "{}", fixture.log());
    let dropped = desired_state(4, vec![notes], vec![memories]);
    fixture.coordinator.set_desired(dropped.clone());
    for _ in 0..2 {
        let (code, problem) = agent.put_desired(&dropped).await;
        assert_eq!(code, 503, "{problem}");
    }
    assert_eq!(agent.status().await.unwrap().applied_version, Some(CatalogVersion(3)));
    let statement = "select to_regclass('s0001_g1.memories') is null,
                       (select count(*) from pg_stat_activity where wait_event = 'SyncRep')";
    let row = owner.query_one("check the table and the waiting backends", statement, &[]).await.unwrap();
    assert!(row.get::<_, bool>(0), "the table must already be dropped on the primary");
    assert!(row.get::<_, i64>(1) <= 1, "backends that wait for standbys must not accumulate");

    fixture.set_synchronous_standbys("").await;
    fixture.wait_until_applied(&agent, 4).await;
    agent.stop();
}
