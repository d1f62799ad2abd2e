//! Tests that the agent counts or estimates the rows of its tables.
#![allow(clippy::unwrap_used)]

use crate::support::{WorkerFixture, collection, desired_state};
use atoll_proto::internal::agent::{AgentStatus, KNOWN_INDEXES_QUERY, KNOWN_TABLES_QUERY};
use atoll_proto::internal::index::AgentIndexState;
use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// The planner statistics claim 2 million rows, so the agent uses them instead of counting the
/// table. It checks only the namespaces that they show as large.
#[tokio::test(flavor = "multi_thread")]
async fn huge_table_is_estimated_from_planner_statistics() {
    let fixture = WorkerFixture::new("estimates").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;
    let writer = fixture.connect_as_coordinator().await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    let disable_autovacuum = "alter table s0000_g1.memories set (autovacuum_enabled = false)";
    owner.run("disable autovacuum", disable_autovacuum).await.unwrap();
    for (namespace, rows) in [("large", 3_000), ("small", 300)] {
        insert_rows(&writer, "s0000_g1", namespace, rows).await;
    }
    let fake_huge_stats = "analyze s0000_g1.memories;
                update pg_class set reltuples = 2e6 where oid = 's0000_g1.memories'::regclass";
    owner.run("fake the statistics of a huge table", fake_huge_stats).await.unwrap();
    insert_rows(&writer, "s0000_g1", "one more", 1).await;
    let estimated = |status: &AgentStatus| {
        let table = status.tables.iter().find(|table| table.rows == 2_000_000)?;
        Some(table.large_namespaces.iter().map(|large| large.namespace.clone()).collect::<Vec<_>>())
    };
    assert_eq!(fixture.wait_for_status(&agent, "an estimate", estimated).await, ["large"]);

    // These rows are too few to trigger a new estimate. The next `ANALYZE` reveals them.
    insert_rows(&writer, "s0000_g1", "late", 2_000).await;
    owner.run("analyze the table again", fake_huge_stats).await.unwrap();
    let has_new_namespace = |status: &AgentStatus| estimated(status).filter(|large| large.len() > 1);
    assert_eq!(fixture.wait_for_status(&agent, "a new estimate", has_new_namespace).await, ["large", "late"]);
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_table_does_not_block_the_count_of_others() {
    let fixture = WorkerFixture::new("locked-count").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;
    let locker = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    locker.run("disable the idle timeout", "set idle_in_transaction_session_timeout = 0").await.unwrap();
    // A table is measured only after it has changed.
    let change_and_lock = "begin; alter table s0000_g1.memories set (fillfactor = 90); commit;
                           begin; lock table s0000_g1.memories in access exclusive mode";
    locker.run("lock", change_and_lock).await.unwrap();
    insert_rows(&fixture.connect_as_coordinator().await, "s0001_g1", "n", 300).await;
    let is_counted = |status: &AgentStatus| status.tables.iter().any(|table| table.rows == 300).then_some(());
    fixture.wait_for_status(&agent, "the other table's count", is_counted).await;
    fixture
        .wait_for_status(&agent, "stale statistics", |status| (status.stats_age_seconds >= Some(5)).then_some(()))
        .await;
    locker.run("unlock", "rollback").await.unwrap();
    fixture
        .wait_for_status(&agent, "fresh statistics", |status| (status.stats_age_seconds < Some(5)).then_some(()))
        .await;
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn status_omits_the_tables_until_they_change() {
    let fixture = WorkerFixture::new("known-tables").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    let known_id = fixture.wait_for_status(&agent, "the first count", |status| status.tables_id).await;

    let query = format!("?{KNOWN_TABLES_QUERY}{known_id}");
    let unchanged = agent.status_with_query(&query).await.unwrap();
    assert_eq!((unchanged.tables_id, unchanged.tables), (Some(known_id), Vec::new()));

    insert_rows(&fixture.connect_as_coordinator().await, "s0001_g1", "n", 300).await;
    let is_counted = |status: &AgentStatus| status.tables.iter().any(|table| table.rows == 300).then_some(());
    fixture.wait_for_status(&agent, "the new rows", is_counted).await;

    let changed = agent.status_with_query(&query).await.unwrap();
    assert!(changed.tables_id != Some(known_id) && is_counted(&changed).is_some(), "{changed:?}");
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn status_omits_the_indexes_until_they_change() {
    let fixture = WorkerFixture::new("known-indexes").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();

    let built_id = |status: &AgentStatus| {
        let is_built = status.quantized_indexes.iter().all(|index| index.state == AgentIndexState::Ready);
        status.indexes_id.filter(|_| is_built)
    };
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let query = loop {
        // The lag of a first poll can still change the ID.
        let known_id = fixture.wait_for_status(&agent, "the indexes", built_id).await;
        let query = format!("?{KNOWN_TABLES_QUERY}0&{KNOWN_INDEXES_QUERY}{known_id}");
        if agent.status_with_query(&query).await.unwrap().quantized_indexes.is_empty() {
            break query;
        }
        assert!(Instant::now() < deadline, "the status always has the indexes");
    };

    insert_rows(&fixture.connect_as_coordinator().await, "s0001_g1", "n", 300).await;
    let is_indexed =
        |status: &AgentStatus| status.quantized_indexes.iter().any(|index| index.rows == 300).then_some(());
    fixture.wait_for_status(&agent, "the new rows", is_indexed).await;

    assert!(is_indexed(&agent.status_with_query(&query).await.unwrap()).is_some());
    agent.stop();
}

/// Inserts the keys `k1` to `k{rows}`, except those that exist.
pub(crate) async fn insert_rows(client: &tokio_postgres::Client, schema: &str, namespace: &str, rows: i32) {
    let statement = format!(
        "insert into {schema}.memories (namespace, key, embedding, version, created_at, updated_at)
         select $1, 'k' || n, array[1, n % 97, n % 89]::vector, 1, now(), now() from generate_series(1, $2::int) n
         on conflict do nothing"
    );
    client.execute(&statement, &[&namespace, &rows]).await.unwrap();
}
