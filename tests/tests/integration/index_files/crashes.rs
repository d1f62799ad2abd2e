//! Verifies that no index keeps a row that a crash of PostgreSQL has lost, or misses a row whose
//! transaction ID the server has assigned again.

use super::fixture::{BEFORE_CHECKPOINT, BEFORE_MARKER, Fixture, TIMEOUT};
use super::results;
use cluster_tests::cluster::{moves, sql};
use cluster_tests::fixtures::quantized::{insert_sql, near};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use rustix::process::Signal;
use serde_json::json;

pub(super) const MAX_CRASHES: usize = 10;
/// Consumes transaction IDs without flushing the WAL.
const BURN_TRANSACTION_IDS: &str =
    "do $$ begin for i in 1..3000 loop perform pg_current_xact_id(); commit; end loop; end $$";

/// The state of the agent's checkpoints at the time of a crash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CheckpointState {
    /// The lost row is newer than the last marker, and no checkpoint has started since.
    Idle,
    /// A checkpoint that contains the lost row waits for its marker.
    Pending,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_that_a_crash_loses_leave_the_indexes() {
    let mut fixture = Fixture::start("index_files_crashes", 1).await;
    fixture.wait_until_saved().await;
    let builds = fixture.metrics().builds().await;

    for state in [CheckpointState::Idle, CheckpointState::Pending] {
        lose_indexed_row(&fixture, state).await;

        fixture.sql(&insert_sql(&fixture.table, "new", &near())).await;
        fixture.assert_indexed(&["first", "new"]).await;
        fixture.sql(&format!("delete from {} where key = 'new'", fixture.table)).await;
    }

    // A marker for the pending checkpoint in the server's new run would bring the lost row back here.
    fixture.terminate_index_connections().await;
    fixture.assert_indexed(&["first"]).await;
    assert_eq!(fixture.metrics().builds().await, builds, "the checkpoint before each crash is valid");

    // A crash empties an unlogged table, but keeps the marker.
    let settings = json!({"dimensions": near().len(), "durability": "ephemeral", "text_index": {"language": "simple"}});
    fixture.client.put("/v1/collections/scratch", &settings).await.expect(201);
    let unlogged_table = format!("{}.scratch", fixture.schema);
    fixture.sql(&insert_sql(&unlogged_table, "old", &near())).await;
    results::assert_indexed(&fixture.client, "scratch", &["old"]).await;
    fixture.wait_until_saved().await;

    fixture.kill_postgres().await;
    fixture.sql(&insert_sql(&unlogged_table, "new", &near())).await;
    results::assert_indexed(&fixture.client, "scratch", &["new"]).await;
    fixture.assert_indexed(&["first"]).await;
    fixture.finish(&[]).await;
}

/// Crashes the server until it loses a row that the indexes have read. A crash loses nothing if another
/// commit, such as autovacuum's, has flushed the WAL.
async fn lose_indexed_row(fixture: &Fixture, state: CheckpointState) {
    for _ in 0..MAX_CRASHES {
        let insert = insert_sql(&fixture.table, "lost", &near());
        crash_after_unflushed_write(fixture, state, &insert, async || fixture.assert_indexed(&["first", "lost"]).await)
            .await;

        let survivors = fixture.sql(&format!("delete from {} where key = 'lost' returning key", fixture.table)).await;
        if survivors.is_empty() {
            return;
        }
    }

    panic!("the row survived every crash");
}

/// Commits `statement` without flushing the WAL, and crashes the server after `wait_until_indexed`.
pub(super) async fn crash_after_unflushed_write(
    fixture: &Fixture,
    state: CheckpointState,
    statement: &str,
    wait_until_indexed: impl AsyncFnOnce(),
) {
    fixture.pause_at(BEFORE_CHECKPOINT).await;
    fixture.sql("checkpoint").await;
    let wal_writer = wait_for_wal_writer(fixture, None).await;
    signal(wal_writer, Signal::STOP);

    let unflushed = sql::SqlSession::open(&fixture.worker.socket_dsn()).await;
    unflushed.run("set synchronous_commit = off").await;
    unflushed.run(BURN_TRANSACTION_IDS).await;
    unflushed.run(statement).await;
    wait_until_indexed().await;

    let mut failpoint = BEFORE_CHECKPOINT;
    if state == CheckpointState::Pending {
        failpoint = BEFORE_MARKER;
        fixture.enable_failpoint(BEFORE_MARKER);
        fixture.resume(BEFORE_CHECKPOINT);
        moves::wait_for_failpoint(&fixture.cluster, BEFORE_MARKER, TIMEOUT).await;
    }

    signal(wal_writer, Signal::KILL);
    wait_for_wal_writer(fixture, Some(wal_writer)).await;
    fixture.resume(failpoint);
}

/// Returns the WAL writer's PID, once the server has one other than `killed`.
async fn wait_for_wal_writer(fixture: &Fixture, killed: Option<u32>) -> u32 {
    poll::until("the WAL writer to run", TIMEOUT, async || {
        let pids = fixture.sql("select pid from pg_stat_activity where backend_type = 'walwriter'").await;
        let pid = pids.first().map(|pid| pid.parse::<u32>().unwrap());

        pid.filter(|_| pid != killed).ok_or_else(|| "the server has not recovered".to_owned())
    })
    .await
}
