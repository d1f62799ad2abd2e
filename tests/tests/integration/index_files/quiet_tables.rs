//! Verifies that agents find every changed table without a search, and leave the other tables alone.

use super::fixture::Fixture;
use super::metrics::AgentMetrics;
use cluster_tests::cluster::sql;
use serde_json::json;

const WRITES: u64 = 20;
/// The polls that follow a table's build and its last write may come late.
const MAX_LATE_POLLS: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_and_standby_poll_only_the_changed_tables() {
    let fixture = Fixture::start("index_files_quiet", 2).await;

    writes_cause_no_polls_of_a_quiet_table(&fixture).await;
    every_kind_of_change_reaches_the_indexes(&fixture).await;
    fixture.finish(&[]).await;
}

async fn writes_cause_no_polls_of_a_quiet_table(fixture: &Fixture) {
    let workers = fixture.cluster.layout().workers;

    // A row that expires much later must not cause polls either.
    fixture.client.put("/v1/collections/quiet", &json!({"dimensions": 3})).await.expect(201);
    fixture.sql(&insert_sql(fixture, "quiet", "k", "now() + interval '1 day'")).await;
    wait_for_rows(fixture, "quiet", 1).await;

    for worker in &workers {
        sql::rows(&worker.socket_dsn(), "alter system set log_statement = 'all'").await;
        sql::rows(&worker.socket_dsn(), "select pg_reload_conf()").await;
    }

    for write in 1..=WRITES {
        fixture.sql(&insert_sql(fixture, "trickle", &write.to_string(), "null")).await;
        wait_for_rows(fixture, "trickle", 1 + write).await;
    }

    for worker in &workers {
        let log = sql::rows(&worker.socket_dsn(), "select pg_read_file(pg_current_logfile())").await.remove(0);
        let polls = |table: &str| log.matches(&format!("from \"{}\".\"{table}\" t where", fixture.schema)).count();

        assert!(polls("trickle") > MAX_LATE_POLLS, "{} did not log its polls", worker.name);
        assert!(polls("quiet") <= MAX_LATE_POLLS, "{} polled {} times", worker.name, polls("quiet"));
    }
}

async fn every_kind_of_change_reaches_the_indexes(fixture: &Fixture) {
    let table = format!("{}.quiet", fixture.schema);
    let insert = |key: &str| insert_sql(fixture, "quiet", key, "null");

    // The rollback also removes the table's record, so the second insert must add it again.
    fixture.sql(&format!("begin; savepoint s; {}; rollback to s; {}; commit", insert("lost"), insert("kept"))).await;
    wait_for_rows(fixture, "quiet", 2).await;

    // A later transaction commits first, so the agents' cursors pass this one.
    let late = sql::SqlSession::open(&fixture.worker.socket_dsn()).await;
    late.run(&format!("set idle_in_transaction_session_timeout = 0; begin; {}", insert("late"))).await;
    fixture.sql(&insert_sql(fixture, "trickle", "earlier", "null")).await;
    wait_for_rows(fixture, "trickle", 2 + WRITES).await;
    late.run("commit").await;
    wait_for_rows(fixture, "quiet", 3).await;

    fixture.sql(&format!("set session_replication_role = replica; {}", insert("replicated"))).await;
    wait_for_rows(fixture, "quiet", 4).await;

    fixture.sql(&format!("delete from {table} where key = 'kept'")).await;
    wait_for_rows(fixture, "quiet", 3).await;

    // The lock keeps TTL expiry from deleting the row, so no transaction announces this change.
    fixture.sql(&format!("update {table} set expires_at = now() + interval '2 seconds' where key = 'late'")).await;
    late.run(&format!("begin; select from {table} for update")).await;
    wait_for_rows(fixture, "quiet", 2).await;
    late.run("commit").await;

    fixture.sql(&format!("set session_replication_role = replica; truncate {table}")).await;
    wait_for_rows(fixture, "quiet", 0).await;
}

fn insert_sql(fixture: &Fixture, collection: &str, key: &str, expires_at: &str) -> String {
    format!(
        "insert into {}.{collection} (namespace, key, embedding, version, created_at, updated_at, expires_at) \
         values ('n0', '{key}', '[1,0,0]', 1, now(), now(), {expires_at})",
        fixture.schema
    )
}

/// Waits until the indexes of the primary and of the standby both have `rows` rows.
async fn wait_for_rows(fixture: &Fixture, collection: &str, rows: u64) {
    for worker in &fixture.cluster.layout().workers {
        AgentMetrics::of(&fixture.cluster, worker).wait_for_rows(collection, rows).await;
    }
}
