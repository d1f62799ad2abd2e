//! Verifies that a move respects the copy rate limit, reports the progress of its copy and index
//! builds, and warms up the HNSW index before searches use it. A failed warm-up does not block the
//! move.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandLine;
use cluster_tests::api::indexes;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_for_phase, wait_until_finished};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// More than 2 batches of the initial copy, so that partial progress is visible for several seconds.
const ROWS: usize = 4_100;
const DIMENSIONS: usize = 384;
const TIMEOUT: Duration = Duration::from_secs(120);

/// HNSW indexes that were scanned repeatedly.
const SCANNED_HNSW_INDEXES: &str =
    "select indexrelname from pg_stat_user_indexes where indexrelname like '\\_hnsw\\_%' and idx_scan > 1";
/// Makes every HNSW scan fail. Builds do not call this function.
const FAILING_DISTANCE: &str = "
    create or replace function public.cosine_distance(public.vector, public.vector) returns float8
        language plpgsql immutable strict as $$ begin raise 'no distance'; end $$";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn move_is_throttled_reports_progress_and_warms_the_index() {
    let options = ClusterOptions::new("move_throttling").workers(2).without_cache();
    let options = options.env("ATOLL_AGENT__MOVES__COPY_MB_PER_SECOND", "1");
    let cluster = Cluster::start(options).await;
    // Pause the move before the warm-up, when all indexes are built, so that the test can inspect
    // them.
    std::fs::write(cluster.failpoint_dir().join("warm"), "").unwrap();
    let client = cluster.client();
    let settings = json!({"dimensions": DIMENSIONS, "index": {"kind": "hnsw"}});
    client.put("/v1/collections/memory_entries", &settings).await.expect(200);
    let entries = indexes::random_entries("heavy", ROWS, DIMENSIONS);
    assert_eq!(client.import("memory_entries", entries).await["written"], ROWS);
    indexes::wait_until_ready(&client, "memory_entries").await;
    let (shard, from) = shard_of(&client, "memory_entries", "heavy").await;
    let layout = cluster.layout();
    let target = layout.workers.iter().find(|worker| worker.group != from).unwrap();

    // An open write transaction on the source must not delay the copy.
    let source = layout.workers.iter().find(|worker| worker.group == from).unwrap();
    let writer = sql::SqlSession::open(&source.dsn).await;
    writer.run("set idle_in_transaction_session_timeout = 0; begin; select pg_current_xact_id()").await;

    let started_at = Instant::now();
    let id = start(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["copying"]).await;
    let mid_copy = poll::until("the copy to be partly done", TIMEOUT, async || {
        let status = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
        let rows = status["rows_done"].as_u64().unwrap();
        let is_mid_copy = status["phase"] == "copying" && rows > 0 && rows < ROWS as u64;
        if is_mid_copy { Ok(status) } else { Err(status.to_string()) }
    })
    .await;
    assert_eq!((&mid_copy["indexes"], &mid_copy["waits"]), (&Value::Null, &Value::Null), "{mid_copy}");
    writer.run("commit").await;

    wait_for_phase(&client, id, &["indexing", "catching-up", "verifying", "fencing", "switching", "cleaning"]).await;
    let copy_time = started_at.elapsed();
    // The limit is 1 MiB/s, and each row is larger than its vector.
    let min_copy_time = Duration::from_secs_f64((ROWS * DIMENSIONS * 4) as f64 / f64::from(1 << 20));
    assert!(
        copy_time > min_copy_time,
        "the copy took {copy_time:?}, but the rate limit requires at least {min_copy_time:?}"
    );
    let indexes = poll::until("all indexes to be reported as built", TIMEOUT, async || {
        let status = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
        // Compare the counts, because the percentage reaches 100 before the HNSW build finishes.
        let indexes = &status["indexes"];
        if indexes.is_object() && indexes["done"] == indexes["total"] {
            Ok(indexes.clone())
        } else {
            Err(status.to_string())
        }
    })
    .await;
    assert_eq!(
        sql::rows(&target.dsn, SCANNED_HNSW_INDEXES).await,
        Vec::<String>::new(),
        "the warm-up must not have started yet"
    );
    std::fs::remove_file(cluster.failpoint_dir().join("warm")).unwrap();
    assert_eq!(indexes["percent"], 100, "{indexes}");
    let finished = wait_until_finished(&client, id).await;
    assert_eq!((&finished["phase"], &finished["indexes"]), (&json!("done"), &Value::Null), "{finished}");

    poll::until("the warm-up to scan the index", TIMEOUT, async || {
        let scanned = sql::rows(&target.dsn, SCANNED_HNSW_INDEXES).await;
        if scanned.len() == 1 { Ok(()) } else { Err(format!("{scanned:?}")) }
    })
    .await;
    wait_for_cleanup(&cluster, &client).await;
    let output = CommandLine::new(client.base_url()).run(&["move", "show", &id.to_string()]).await;
    assert!(output.stdout.contains("done"), "{}", output.stdout);
    failed_warm_up_does_not_block_a_move(&cluster, shard, source).await;
    cluster.finish(&[]).await;
}

async fn failed_warm_up_does_not_block_a_move(cluster: &Cluster, shard: u64, to: &WorkerLayout) {
    let client = cluster.client();
    sql::rows(&to.owner_dsn(), FAILING_DISTANCE).await;
    let id = start_move_with_failing_build(&client, shard, to).await;
    let finished = wait_until_finished(&client, id).await;
    assert_eq!((&finished["phase"], &finished["waits"]), (&json!("done"), &Value::Null), "{finished}");
    let log = std::fs::read_to_string(cluster.dev_dir().join(format!("logs/{}.log", to.name))).unwrap();
    assert!(log.contains("failed to warm up an HNSW index"), "the warm-up must have been attempted");
}

/// Starts a move whose index build fails, waits until the move reports the error, and then removes
/// the cause.
async fn start_move_with_failing_build(client: &TestClient, shard: u64, to: &WorkerLayout) -> u64 {
    let rename = async |from: &str, name: &str| {
        sql::rows(&to.owner_dsn(), &format!("alter operator class public.{from} using hnsw rename to {name}")).await
    };
    rename("vector_cosine_ops", "away").await;
    let id = start(client, shard, &to.group).await;
    poll::until("the move to report the build error", TIMEOUT, async || {
        let status = client.get(&format!("/v1/admin/moves/{id}")).await.expect(200).json();
        let is_reported = status["waits"].as_str().is_some_and(|wait_reason| wait_reason.contains("vector_cosine_ops"));
        if is_reported && status["phase"] == "indexing" { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    rename("away", "vector_cosine_ops").await;
    id
}
