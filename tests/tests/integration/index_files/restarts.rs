//! Verifies that an agent reuses its saved indexes after a restart, unless they no longer fit the
//! server's history or the table.

use super::fixture::{
    BEFORE_CATCH_UP, BEFORE_CHANGES, BEFORE_CHECKPOINT, BEFORE_POLL, BEFORE_TERM_COUNTS, Fixture, TIMEOUT,
};
use super::metrics::AgentMetrics;
use super::results;
use cluster_tests::CommandLine;
use cluster_tests::api::findings::DRIFT_CORRECTED_LOG;
use cluster_tests::cluster::sql::SqlSession;
use cluster_tests::cluster::{moves, standbys};
use cluster_tests::fixtures::quantized::near;
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::support::poll;
use cluster_tests::support::processes::{self, copy_tree, signal};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};

/// Gives each marker another `xmin`, as a logical dump and restore does.
const COPY_MARKERS: &str =
    "with copied as (delete from atoll.index_markers returning *) insert into atoll.index_markers select * from copied";
const SYNCHRONOUS_INDEX_COMMITS: &str =
    "select count(*) from pg_stat_activity where application_name = 'atoll-index' and wait_event = 'SyncRep'";
const BEGIN_LONG_TRANSACTION: &str = "begin; set local idle_in_transaction_session_timeout = 0";
const IS_INDEX_READ_BLOCKED: &str =
    "select count(*) > 0 from pg_stat_activity where application_name = 'atoll-index' and wait_event_type = 'Lock'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saved_indexes_survive_restarts_but_not_another_history() {
    let mut fixture = Fixture::start("index_files_restarts", 1).await;
    let metrics = fixture.metrics();
    fixture.wait_until_saved().await;

    fixture.kill_agent().await;
    fixture.replace_hit("while-away").await;
    fixture.start_agent();
    fixture.assert_indexed(&["while-away"]).await;
    assert_eq!(metrics.builds().await, 0, "after the agent was killed");

    // A graceful stop also stops PostgreSQL, so the data directory can be copied.
    fixture.stop_agent().await;
    let older_copy = fixture.cluster.scratch_dir().join("older-copy");
    copy_tree(&fixture.worker.data_dir, &older_copy);
    fixture.start_agent();
    assert_reused(&fixture, "agent-restart").await;

    fixture.terminate_index_connections().await;
    assert_reused(&fixture, "terminated-connections").await;

    let postmaster = fixture.cluster.postmaster(&fixture.worker).unwrap();
    signal(postmaster, Signal::INT);
    processes::wait_for_exit(&[postmaster]).await;
    assert_reused(&fixture, "postgres-restart").await;

    fixture.kill_postgres().await;
    assert_reused(&fixture, "postgres-crash").await;
    fixture.wait_until_saved().await;
    assert_eq!(metrics.builds().await, 0, "an index was rebuilt in the background");

    fixture.kill_agent().await;
    fixture.sql(COPY_MARKERS).await;
    fixture.start_agent();
    fixture.assert_indexed(&["postgres-crash"]).await;
    assert!(metrics.builds().await > 0, "a copied marker was accepted");
    fixture.wait_until_saved().await;

    fixture.kill_agent().await;
    fixture.kill_postgres().await;
    std::fs::remove_dir_all(&fixture.worker.data_dir).unwrap();
    std::fs::rename(&older_copy, &fixture.worker.data_dir).unwrap();
    fixture.start_agent();
    fixture.assert_indexed(&["while-away"]).await;
    assert!(metrics.builds().await > 0, "the indexes are newer than the restored data directory");

    // The discarded indexes would consider this transaction's ID covered.
    fixture.replace_hit("restored").await;
    fixture.assert_indexed(&["restored"]).await;
    fixture.finish(&[]).await;
}

/// Asserts that the indexes follow a write, and that the agent has built none since it started.
async fn assert_reused(fixture: &Fixture, step: &str) {
    fixture.replace_hit(step).await;
    fixture.assert_indexed(&[step]).await;

    assert_eq!(fixture.metrics().builds().await, 0, "after the step {step}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyword_scores_are_exact_if_the_index_returns_to_a_checkpoint_during_the_search() {
    let fixture = Fixture::start("index_files_rewound", 1).await;
    fixture.wait_until_saved().await;

    fixture.pause_at(BEFORE_CHECKPOINT).await;
    fixture.sql(&format!("delete from {} where key = 't1'", fixture.table)).await;
    fixture.replace_hit("unsaved").await;
    fixture.assert_indexed(&["unsaved"]).await;

    let reopen_checkpoint = async {
        moves::wait_for_failpoint(&fixture.cluster, BEFORE_TERM_COUNTS, TIMEOUT).await;
        fixture.pause_at(BEFORE_POLL).await;
        fixture.terminate_index_connections().await;

        fixture.enable_failpoint(BEFORE_CHANGES);
        fixture.resume(BEFORE_POLL);
        moves::wait_for_failpoint(&fixture.cluster, BEFORE_CHANGES, TIMEOUT).await;
        fixture.resume(BEFORE_TERM_COUNTS);
    };

    fixture.enable_failpoint(BEFORE_TERM_COUNTS);
    tokio::join!(keyword::assert_current_with_index(&fixture.client), reopen_checkpoint);

    fixture.resume(BEFORE_CHANGES);
    fixture.resume(BEFORE_CHECKPOINT);
    fixture.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyword_scores_never_count_the_rows_of_a_table_that_was_recreated() {
    let fixture = Fixture::start("index_files_recreated", 1).await;
    let Fixture { cluster, client, table, .. } = &fixture;

    quantized::pause(cluster).await;
    fixture.sql(&format!("drop table {table}")).await;
    // Any catalog change makes the agent recreate the table.
    client.put("/v1/collections/other", &json!({"dimensions": 3})).await.expect(201);
    quantized::put(client, "recreated", &near()).await;
    results::assert_correct(client, "c", &["recreated"]).await;

    quantized::resume(cluster);
    fixture.finish(&["recreated empty", "does not exist"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_that_an_absent_agent_cannot_replay_cause_a_rebuild() {
    let mut fixture = Fixture::start("index_files_absent", 1).await;
    let metrics = fixture.metrics();
    let table = fixture.table.clone();
    fixture.sql(&format!("update {table} set value = 'far running' where key = 't1'")).await;
    fixture.wait_until_saved().await;

    // Purged tombstones need only a comparison of the keys.
    fixture.kill_agent().await;
    fixture.replace_hit("purged").await;
    fixture.purge_tombstones().await;
    fixture.start_agent();
    fixture.assert_indexed(&["purged"]).await;
    fixture.wait_until_saved().await;
    assert_eq!(metrics.builds().await, 0, "after tombstones were purged");

    // The trigger is enabled again before the agent returns.
    fixture.kill_agent().await;
    let bypass = format!(
        "alter table {table} disable trigger atoll_written; \
         update {table} set value = 'near', embedding = '{:?}' where key = 't0'; \
         alter table {table} enable always trigger atoll_written",
        near()
    );
    fixture.sql(&bypass).await;
    fixture.start_agent();
    fixture.assert_indexed(&["purged", "t0"]).await;
    fixture.wait_until_saved().await;

    fixture.kill_agent().await;
    fixture.change_language("english").await;
    fixture.start_agent();
    fixture.assert_indexed(&["purged", "t0"]).await;
    let stemmed =
        keyword::search(&fixture.client, "c", &keyword::with(&keyword::request(), json!({"text": "run"}))).await;
    assert!(keyword::uses_index(&stemmed) && stemmed["hits"][0]["key"] == "t1", "{stemmed}");
    fixture.wait_until_saved().await;

    fixture.kill_agent().await;
    fixture.sql(&format!("set session_replication_role = replica; truncate {table}")).await;
    fixture.replace_hit("truncated").await;
    fixture.start_agent();
    fixture.assert_indexed(&["truncated"]).await;
    metrics.wait_for_build_after(0).await;
    fixture.finish(&[DRIFT_CORRECTED_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyword_scores_never_count_rows_that_were_deleted_without_a_tombstone() {
    let fixture = Fixture::start("index_files_unrecorded", 1).await;
    let Fixture { cluster, client, table, .. } = &fixture;
    let builds = fixture.metrics().builds().await;

    quantized::pause(cluster).await;
    fixture.replace_hit("purged").await;
    fixture.sql(&format!("delete from {table} where key = 't1'")).await;
    fixture.purge_tombstones().await;
    results::assert_correct(client, "c", &["purged"]).await;
    quantized::resume(cluster);
    fixture.assert_indexed(&["purged"]).await;

    // A long transaction does not make an index stale at each later purge.
    let long_writer = SqlSession::open(&fixture.worker.socket_dsn()).await;
    long_writer.run("begin; select pg_current_xact_id()").await;
    fixture.replace_hit("applied").await;
    fixture.assert_indexed(&["applied"]).await;
    quantized::pause(cluster).await;
    fixture.purge_tombstones().await;
    keyword::assert_current_with_index(client).await;

    long_writer.run(&format!("delete from {table} where key = 't2'; commit")).await;
    fixture.purge_tombstones().await;
    results::assert_correct(client, "c", &["applied"]).await;
    quantized::resume(cluster);
    fixture.assert_indexed(&["applied"]).await;
    assert_eq!(fixture.metrics().builds().await, builds);

    quantized::pause(cluster).await;
    let truncate = format!(
        "set session_replication_role = replica; create temporary table rest as select * from {table} \
         where key <> 't3'; truncate {table}; insert into {table} select * from rest"
    );
    fixture.sql(&truncate).await;
    results::assert_correct(client, "c", &["applied"]).await;
    quantized::resume(cluster);
    fixture.assert_indexed(&["applied"]).await;

    // The truncate also causes a background rebuild, which the next step must not mistake for its own.
    fixture.metrics().wait_for_build_after(builds).await;

    let builds = fixture.metrics().builds().await;
    let bypass = format!(
        "alter table {table} disable trigger atoll_deleted; delete from {table} where key = 't4'; \
         alter table {table} enable trigger atoll_deleted"
    );
    fixture.sql(&bypass).await;
    fixture.metrics().wait_for_build_after(builds).await;
    fixture.assert_indexed(&["applied"]).await;

    fixture.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyword_search_of_a_large_table_succeeds_before_the_keys_are_compared() {
    const TIMEOUT_MS: f64 = 12_000.0;

    let fixture = Fixture::start("index_files_large_stale", 1).await;
    let Fixture { cluster, client, table, .. } = &fixture;
    let request = keyword::request();

    let insert_rows = format!(
        "insert into {table} (namespace, key, value, version, created_at, updated_at) \
         select 'n0', 'b-' || number, 'filler', 1, now(), now() from generate_series(1, 120000) as number"
    );
    fixture.sql(&insert_rows).await;
    let insert_best_matches =
        insert_rows.replace("'b-'", "'b-best-'").replace("filler", "best").replace("120000", "30000");
    fixture.sql(&insert_best_matches).await;
    keyword::wait_until_indexed(client, "c", "far").await;
    poll::until("a scan to cost half of the deadline", TIMEOUT, async || {
        let response = keyword::search(client, "c", &request).await;
        let cost_ms = quantized::shards(&response)[0]["exact_cost_us"].as_f64().unwrap_or_default() / 1e3;
        if cost_ms > TIMEOUT_MS / 2.0 { Ok(()) } else { Err(response["explain"].to_string()) }
    })
    .await;

    quantized::pause(cluster).await;
    fixture.replace_hit("purged").await;
    fixture.sql(&format!("delete from {table} where key = 't1' or value = 'best'")).await;
    fixture.purge_tombstones().await;

    let search_stale_index = async |request: Value| {
        let search =
            client.request(Method::POST, quantized::SEARCH_PATH).header("X-Timeout-Ms", TIMEOUT_MS.to_string());
        let response = search.json(&request).send().await.expect(200).json();
        assert_eq!(response["complete"], false, "{response}");
        response
    };

    let only_t2 = json!({"must": [{"field": "key", "eq": "t2"}]});
    let (stale, hidden_by_deleted_rows, hybrid) = tokio::join!(
        search_stale_index(request.clone()),
        search_stale_index(keyword::with(&request, json!({"text": "best filler"}))),
        search_stale_index(keyword::with(&request, json!({"mode": "hybrid", "vector": near(), "filter": only_t2}))),
    );
    assert_eq!(quantized::shards(&stale)[0]["run"]["stale_statistics"], true, "{stale}");
    assert_eq!(hidden_by_deleted_rows["short_reason"], "deadline", "{hidden_by_deleted_rows}");
    assert_eq!(hybrid["short_reason"], "fewer_matches", "{hybrid}");

    quantized::resume(cluster);
    let current = keyword::search(client, "c", &request).await;
    assert_eq!(quantized::shards(&current)[0]["run"]["stale_statistics"], false, "{current}");
    assert_eq!(quantized::foreground_keys(&stale), quantized::foreground_keys(&current));
    assert_eq!(stale["short_reason"], current["short_reason"]);

    fixture.finish(&[]).await;
}

/// On a large table, a scan in place of the index would miss the deadline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyword_search_waits_for_a_restarted_agent_to_compare_keys() {
    let mut fixture = Fixture::start("index_files_wait", 1).await;
    fixture.wait_until_saved().await;

    fixture.kill_agent().await;
    fixture.sql(&format!("delete from {} where key = 't1'", fixture.table)).await;
    fixture.purge_tombstones().await;

    let blocker = SqlSession::open(&fixture.worker.socket_dsn()).await;
    blocker.run(&format!("{BEGIN_LONG_TRANSACTION}; lock table atoll.purged_tombstones")).await;
    fixture.start_agent();

    assert_search_waits_for_blocked_poll(&fixture, &blocker).await;
    assert_eq!(fixture.metrics().builds().await, 0);
    fixture.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyword_search_waits_for_a_poll_that_a_truncate_has_blocked() {
    let fixture = Fixture::start("index_files_blocked", 1).await;
    let table = &fixture.table;

    let writer = SqlSession::open(&fixture.worker.socket_dsn()).await;
    let truncate = format!(
        "{BEGIN_LONG_TRANSACTION}; set local session_replication_role = replica; \
         create temporary table rest as select * from {table} where key <> 't3'; \
         truncate {table}; insert into {table} select * from rest"
    );
    writer.run(&truncate).await;

    // The agent polls only changed tables. This stands for a write that committed just before the lock.
    fixture.sql(&format!("insert into atoll.changed_tables (table_oid) values ('{table}'::regclass)")).await;

    assert_search_waits_for_blocked_poll(&fixture, &writer).await;
    fixture.finish(&[]).await;
}

/// Pauses the polls after one has failed on a lock of `blocker`, and commits its transaction. Asserts that a
/// keyword search then uses the index, although the polls resume only after it has begun to wait.
async fn assert_search_waits_for_blocked_poll(fixture: &Fixture, blocker: &SqlSession) {
    let wait_until_blocked_is = async |expected: &str| {
        poll::until("a poll to begin or end its wait for a lock", TIMEOUT, async || {
            let is_blocked = fixture.sql(IS_INDEX_READ_BLOCKED).await;
            if is_blocked == [expected] { Ok(()) } else { Err(format!("{is_blocked:?}")) }
        })
        .await;
    };

    wait_until_blocked_is("t").await;
    fixture.pause_at(BEFORE_POLL).await;
    wait_until_blocked_is("f").await;
    blocker.run("commit").await;

    let resume_polls = async {
        fixture.pause_at(BEFORE_CATCH_UP).await;
        fixture.resume(BEFORE_CATCH_UP);
        fixture.resume(BEFORE_POLL);
    };

    fixture.enable_failpoint(BEFORE_CATCH_UP);
    tokio::join!(keyword::assert_current_with_index(&fixture.client), resume_polls);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_reuses_its_indexes_after_a_crash_and_a_promotion() {
    let mut fixture = Fixture::start("index_files_standby", 2).await;
    let client = fixture.client.clone();
    let standby =
        fixture.cluster.layout().workers.into_iter().find(|worker| worker.name != fixture.worker.name).unwrap();
    let standby_metrics = AgentMetrics::of(&fixture.cluster, &standby);
    results::wait_on_standby(&client, "c", &["first"]).await;
    standby_metrics.wait_until_saved(async || fixture.write_trickle().await).await;

    // The primary's markers must not wait for its only synchronous standby.
    fixture.cluster.kill_worker(&standby).await;
    fixture.replace_hit("while-away").await;
    let write_and_check = async || {
        fixture.write_trickle().await;
        assert_eq!(fixture.sql(SYNCHRONOUS_INDEX_COMMITS).await, ["0"]);
    };
    fixture.metrics().wait_until_saved(write_and_check).await;

    // From here on, the standby has only the checkpoints that it saved before its crash.
    fixture.enable_failpoint(BEFORE_CHECKPOINT);
    fixture.cluster.start_member(&standby.name);
    standbys::wait_until_healthy_with(&client, 2).await;
    results::wait_on_standby(&client, "c", &["while-away"]).await;
    assert_eq!(standby_metrics.builds().await, 0, "after the standby's crash");

    // The group is healthy once the primary reports the stream. A switchover also needs the standby's report.
    let atoll = CommandLine::new(client.base_url());
    poll::until("the standby to report its stream", TIMEOUT, async || {
        let output = atoll.run(&["group", "failover", "g1", "--to", standby.name.as_str()]).await;
        if output.stderr.contains("is not streaming from") { Err(output.stderr) } else { Ok(output.expect(0)) }
    })
    .await;
    standbys::wait_for_primary(&client, "g1", &standby.name).await;
    fixture.worker = standby;
    assert_reused(&fixture, "promotion").await;

    fixture.terminate_index_connections().await;
    assert_reused(&fixture, "reopened").await;

    fixture.resume(BEFORE_CHECKPOINT);
    standbys::wait_until_healthy_with(&client, 2).await;
    fixture.finish(&[r#""code":"not-enough-replicas""#]).await;
}
