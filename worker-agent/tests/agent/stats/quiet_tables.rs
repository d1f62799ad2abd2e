//! Tests that the periodic tasks skip unchanged tables, and miss no change.
#![allow(clippy::unwrap_used)]

use super::row_counts::insert_rows;
use crate::support::{WorkerFixture, collection, desired_state};
use atoll_agent::postgres::session::PgSession;
use atoll_agent::schema::sql::expired_rows::{ExpiryCursors, delete_expired};
use atoll_agent::stats::row_counts::{RecountPolicy, RowCounter};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const ROUNDS: i64 = 10;
const SCHEMA: &str = "s0000_g1";

#[tokio::test(flavor = "multi_thread")]
async fn sizes_and_expiry_visit_only_the_changed_tables() {
    let fixture = WorkerFixture::new("quiet-tables").await;
    let collections = vec![collection(4, "quiet"), collection(5, "memories")];
    fixture.coordinator.set_desired(desired_state(5, collections, Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;

    let owner = fixture.owner_options().connect(TIMEOUT).await.unwrap();
    let writer = fixture.connect_as_coordinator().await;
    expiry_skips_a_table_until_it_changes_or_a_row_expires(&owner, &writer).await;
    compaction_leaves_one_new_record_for_each_table(&owner, &writer).await;
    count_does_not_touch_an_unchanged_table(&owner, &writer).await;
    agent.stop();
}

async fn expiry_skips_a_table_until_it_changes_or_a_row_expires(owner: &PgSession, writer: &tokio_postgres::Client) {
    let schemas = [SCHEMA.to_owned()];
    let mut cursors = ExpiryCursors::default();
    let mut expire = async || delete_expired(owner, &schemas, &[], &mut cursors).await.unwrap();
    insert_rows(writer, SCHEMA, "n", 3).await;
    expire().await;

    let scans = "select pg_stat_get_numscans('s0000_g1._quiet_expires'::regclass)";
    let before = flushed_number(owner, scans).await;
    for _ in 0..ROUNDS {
        expire().await;
    }
    let after = flushed_number(owner, scans).await;
    assert!(before > 0 && after - before < ROUNDS, "the scans went from {before} to {after}");

    let expire_soon = "update s0000_g1.memories set expires_at = now() + interval '1 second' where key = 'k1'";
    writer.batch_execute(expire_soon).await.unwrap();

    let deadline = Instant::now() + TIMEOUT / 2;
    while number(owner, "select count(*) from s0000_g1.memories").await > 2 {
        assert!(Instant::now() < deadline, "the expired row was not deleted");
        expire().await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn compaction_leaves_one_new_record_for_each_table(owner: &PgSession, writer: &tokio_postgres::Client) {
    for namespace in ["a", "b"] {
        insert_rows(writer, SCHEMA, namespace, 100).await;
    }
    let last_writer = number(owner, "select max(written::text::int8) from s0000_g1.memories").await;

    delete_expired(owner, &[], &[], &mut ExpiryCursors::default()).await.unwrap();

    assert_eq!(number(owner, "select count(*) from atoll.changed_tables").await, 1);
    assert!(number(owner, "select written::text::int8 from atoll.changed_tables").await > last_writer);
}

async fn count_does_not_touch_an_unchanged_table(owner: &PgSession, writer: &tokio_postgres::Client) {
    let schemas = [SCHEMA.to_owned()];
    let mut counter = RowCounter::default();
    let mut measure = async || {
        let sizes = counter.count(owner, &schemas, RecountPolicy::Outdated).await.unwrap();
        assert_eq!(counter.failing_since(), None);
        sizes.iter().map(|size| size.bytes).sum::<u64>()
    };
    let before = measure().await;

    // Measuring a locked table would fail.
    insert_rows(writer, SCHEMA, "c", 1_000).await;
    writer.batch_execute("begin; lock table s0000_g1.quiet in access exclusive mode").await.unwrap();

    assert!(measure().await > before);
    writer.batch_execute("rollback").await.unwrap();
}

/// Like [`number`], after the session has published its cumulative statistics.
async fn flushed_number(session: &PgSession, statement: &str) -> i64 {
    session.run("flush the statistics", "select pg_stat_force_next_flush()").await.unwrap();

    number(session, statement).await
}

async fn number(session: &PgSession, statement: &str) -> i64 {
    session.query_one("read a number", statement, &[]).await.unwrap().get(0)
}
