//! Tests that the agent builds, replaces and drops HNSW indexes, and reports their progress.
#![allow(clippy::unwrap_used)]

use crate::stats::row_counts::insert_rows;
use crate::support::{RunningAgent, WorkerFixture, collection, desired_state, request};
use atoll_agent::schema::sql::build_session;
use atoll_proto::api::index_build::HnswBuildState;
use atoll_proto::internal::agent::{AgentStatus, DesiredCollection};
use atoll_proto::{IndexKind, IndexProfile};
use cluster_tests::support::poll;
use std::time::Duration;
use tokio_postgres::Client;

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread")]
async fn builds_run_one_at_a_time_and_report_their_blocker() {
    let fixture = WorkerFixture::new("hnsw-builds").await;
    let agent = start_agent(&fixture).await;
    let reader = hold_snapshot(&fixture).await;
    let writer = fixture.connect_as_coordinator().await;
    for (schema, rows) in [("s0000_g1", 1_500), ("s0001_g1", 1_000), ("s0002_g1", 999)] {
        insert_rows(&writer, schema, "n", rows).await;
    }
    let status = fixture
        .wait_for_status(&agent, "a blocked and a queued build", |status| {
            (is_blocked(status) && status.builds.len() == 2).then(|| status.clone())
        })
        .await;
    assert_eq!(status.builds.iter().filter(|build| build.state == HnswBuildState::Waiting).count(), 1);
    assert!(ready_shards(&status).is_empty());

    reader.batch_execute("commit").await.unwrap();
    wait_until_ready(&fixture, &agent, &[0, 1]).await;
    let url = format!("{}/metrics", agent.url);
    let metrics = String::from_utf8(request::send("GET", &url, None, None).await.unwrap().1.to_vec()).unwrap();
    assert!(metrics.contains("hnsw_index_build_duration_seconds_count 2\n"), "{metrics}");
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn old_index_serves_during_a_rebuild_and_a_kind_change_cancels_it() {
    let fixture = WorkerFixture::new("hnsw-replace").await;
    let agent = start_agent(&fixture).await;
    let client = fixture.connect_as_coordinator().await;
    insert_rows(&client, "s0000_g1", "n", 1_000).await;
    wait_until_ready(&fixture, &agent, &[0]).await;

    let mut memories = hnsw_collection();
    let reader = hold_snapshot(&fixture).await;
    memories.settings.index.profile = IndexProfile::Accuracy;
    fixture.coordinator.set_desired(desired_state(6, vec![memories.clone()], Vec::new()));
    let status =
        fixture.wait_for_status(&agent, "a blocked rebuild", |status| is_blocked(status).then(|| status.clone())).await;
    assert_eq!(ready_shards(&status), [0]);
    wait_for_indexes(&client, &["m=16 valid", "m=24 invalid"]).await;
    reader.batch_execute("commit").await.unwrap();
    wait_for_indexes(&client, &["m=24 valid"]).await;

    let _reader = hold_snapshot(&fixture).await;
    memories.reindex_epoch = 1;
    fixture.coordinator.set_desired(desired_state(7, vec![memories.clone()], Vec::new()));
    fixture.wait_for_status(&agent, "a blocked rebuild", |status| is_blocked(status).then_some(())).await;
    memories.settings.index.kind = IndexKind::None;
    fixture.coordinator.set_desired(desired_state(8, vec![memories], Vec::new()));
    wait_for_indexes(&client, &[]).await;
    wait_until_ready(&fixture, &agent, &[]).await;
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn build_is_retried_serially_if_shared_memory_is_too_small() {
    let fixture = WorkerFixture::new("small-shm").await;
    let agent = start_agent(&fixture).await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    owner.run("make every build parallel", "alter database atoll set min_parallel_table_scan_size = 0").await.unwrap();
    // Shared memory is backed by a file. The file size limit is below what a parallel build needs
    // and above the size of a WAL segment. `COPY TO PROGRAM` runs `prlimit` as
    // the server's user.
    let postmaster_pid = fixture.wait_for_status(&agent, "the postmaster PID", |status| status.postgres_pid).await;
    let set_file_size_limit =
        format!("copy (select where false) to program 'prlimit --pid {postmaster_pid} --fsize={}'", 32 << 20);
    owner.run("limit the postmaster's file size", &set_file_size_limit).await.unwrap();

    insert_rows(&fixture.connect_as_coordinator().await, "s0000_g1", "a", 3_000).await;
    wait_until_ready(&fixture, &agent, &[0]).await;
    agent.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn build_memory_follows_the_row_count() {
    let fixture = WorkerFixture::new("build-memory").await;
    fixture.coordinator.set_desired(desired_state(5, vec![collection(5, "memories")], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;
    let owner = fixture.owner_options().connect(WAIT_TIMEOUT).await.unwrap();
    let memory_kb = async |column: &str| -> i64 {
        let statement = format!("select {column}::bigint from pg_settings where name = 'maintenance_work_mem'");
        owner.query_one("read maintenance_work_mem", &statement, &[]).await.unwrap().get(0)
    };
    let configured_kb = memory_kb("reset_val").await;
    // The vectors have 3 dimensions of 4 bytes each.
    for (rows, expected_kb) in
        [(1_000, 64 * 1_024), (100_000, 2 * 100_000 * (3 * 4 + 1_536) / 1_024), (u64::MAX, configured_kb)]
    {
        build_session::set_build_memory(
            &owner,
            "s0000_g1",
            "memories",
            rows,
            build_session::MIN_PARALLEL_BUILD_MEMORY_KB,
        )
        .await
        .unwrap();
        assert_eq!(memory_kb("setting").await, expected_kb.min(configured_kb), "{rows} rows");
    }
    agent.stop();
}

fn hnsw_collection() -> DesiredCollection {
    let mut memories = collection(5, "memories");
    memories.settings.index.kind = IndexKind::Hnsw;
    memories
}

async fn start_agent(fixture: &WorkerFixture) -> RunningAgent {
    fixture.coordinator.set_desired(desired_state(5, vec![hnsw_collection()], Vec::new()));
    let agent = fixture.start_agent();
    fixture.wait_until_applied(&agent, 5).await;
    agent
}

/// Opens a transaction that blocks the last phase of every later concurrent build.
async fn hold_snapshot(fixture: &WorkerFixture) -> Client {
    let reader = fixture.connect_as_coordinator().await;
    reader.batch_execute("set application_name = 'pg_dump'; begin isolation level repeatable read").await.unwrap();
    reader.batch_execute("set local idle_in_transaction_session_timeout = 0; select 1").await.unwrap();
    reader
}

fn is_blocked(status: &AgentStatus) -> bool {
    status.builds.iter().flat_map(|build| &build.waits_for).any(|blocker| blocker.application == "pg_dump")
}

fn ready_shards(status: &AgentStatus) -> Vec<u32> {
    status.tables.iter().filter(|table| table.hnsw_ready).filter_map(|table| Some(table.shard?.0)).collect()
}

async fn wait_until_ready(fixture: &WorkerFixture, agent: &RunningAgent, shards: &[u32]) {
    let is_done = |status: &AgentStatus| (status.builds.is_empty() && ready_shards(status) == shards).then_some(());
    fixture.wait_for_status(agent, "all builds to finish", is_done).await;
}

async fn wait_for_indexes(client: &Client, expected: &[&str]) {
    let statement = "select reloptions[1] || case when indisvalid then ' valid' else ' invalid' end
                       from pg_index join pg_class c on c.oid = indexrelid join pg_am on pg_am.oid = relam
                      where amname = 'hnsw' order by 1";
    poll::until("the expected HNSW indexes", WAIT_TIMEOUT, async || {
        let found: Vec<String> = client.query(statement, &[]).await.unwrap().iter().map(|row| row.get(0)).collect();
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}
