//! Verifies that searches miss no write in the cases that are hard for the agent's indexes, which
//! track changes by transaction ID. Rows that are not indexed yet (the tail) are read from the
//! table. A keyword search must also reflect every write in its scores.
//!
//! A row with the vector `near()` must be a hit, and one with `far()` must not. `quantized::pause`
//! stops index maintenance, so that later writes stay in the tail.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings::DRIFT_CORRECTED_LOG;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::{moves, sql, standbys};
use cluster_tests::fixtures::quantized::{BACKGROUND_ENTRIES, SEARCH_PATH, far, foreground_keys, insert_sql, near};
use cluster_tests::fixtures::{keyword, quantized};
use cluster_tests::support::poll;
use cluster_tests::support::processes::signal;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CRASHES: usize = 10;
/// The number of transaction IDs that background tasks may consume after a crash.
const REUSED_ID_MARGIN: u64 = 20;
/// Consumes transaction IDs without flushing the WAL.
const BURN_TRANSACTION_IDS: &str =
    "do $$ begin for i in 1..3000 loop perform pg_current_xact_id(); commit; end loop; end $$";

async fn start_single_worker(name: &'static str) -> (Cluster, TestClient) {
    let cluster =
        Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new(name).workers(1).short_intervals() }).await;
    let client = cluster.client();
    quantized::create(&client).await;
    keyword::enable(&client).await;
    (cluster, client)
}

async fn assert_indexed(client: &TestClient, keys: &[&str]) {
    assert_eq!(foreground_keys(&quantized::wait_until_indexed(client, "c", &near()).await), keys);
    keyword::assert_indexed(client).await;
}

/// Waits until keyword searches reflect a change that the triggers did not record.
async fn wait_for_text_index_rebuild(client: &TestClient) {
    let documents = keyword::documents(client).await;
    poll::until("the text index to be rebuilt", TIMEOUT, async || {
        let response = keyword::search(client, "c", &keyword::request()).await;
        if keyword::uses_index(&response) { keyword::compare(&response, &documents) } else { Err(response.to_string()) }
    })
    .await;
}

async fn wait_for_scanned_rows(client: &TestClient, rows: usize) {
    poll::until("the indexes to have the expected size", TIMEOUT, async || {
        let response = quantized::search(client).await;
        let scanned: u64 =
            quantized::shards(&response).iter().filter_map(|shard| shard["run"]["scanned"].as_u64()).sum();
        if scanned == rows as u64 && quantized::is_fully_indexed(&response) {
            Ok(())
        } else {
            Err(response["explain"].to_string())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_and_sql_writes_are_found_before_and_after_indexing() {
    let (cluster, client) = start_single_worker("index_manual_sql").await;
    let (worker, table) = quantized::table_of_n0(&cluster, &client).await;
    let dsn = worker.owner_dsn();
    for (key, vector) in [("comes", far()), ("leaves", near()), ("deleted", near())] {
        quantized::put(&client, key, &vector).await;
    }
    assert_indexed(&client, &["deleted", "leaves"]).await;

    quantized::pause(&cluster).await;
    quantized::put(&client, "new", &near()).await;
    quantized::put(&client, "leaves", &far()).await;
    sql::rows(&dsn, &format!("update {table} set embedding = '{:?}' where key = 'comes'", near())).await;
    sql::rows(&dsn, &format!("delete from {table} where key = 'deleted'")).await;
    sql::rows(&dsn, "vacuum full").await;
    let explain = json!({"vector": near(), "all": true, "pg_plan": true});
    let plan =
        client.post(&format!("{SEARCH_PATH}/explain"), &explain).await.expect(200).json()["shards"][0]["pg_plan"]
            .to_string();
    assert!(plan.contains("_c_pkey") && plan.contains("_c_written") && !plan.contains("Seq Scan"), "{plan}");
    let stale = quantized::search(&client).await;
    assert_eq!((foreground_keys(&stale), stale["hits"].as_array().unwrap().len()), (vec!["comes", "new"], 10));
    assert_eq!(
        quantized::shards(&stale).iter().filter_map(|shard| shard["run"]["tail_rows"].as_u64()).sum::<u64>(),
        3,
        "{stale}"
    );
    keyword::assert_current_with_index(&client).await;
    // These updates add a term, remove a term, change only the length, and remove the value.
    for value in ["'far near near'", "'filler'", "'filler filler filler'", "null", "'far'"] {
        sql::rows(&dsn, &format!("update {table} set value = {value} where key = 't0'")).await;
        keyword::assert_current_with_index(&client).await;
    }
    client.delete("/v1/collections/c/namespaces/n1/entries/t1").await.expect(200);
    let lagging = keyword::assert_current_with_index(&client).await;
    quantized::resume(&cluster);
    assert_eq!(keyword::assert_indexed(&client).await["hits"], lagging["hits"]);
    assert_indexed(&client, &["comes", "new"]).await;
    wait_for_scanned_rows(&client, BACKGROUND_ENTRIES + 3).await;

    // The tail query has one form for a recent open transaction, and another for an old one.
    let late = sql::SqlSession::open(&dsn).await;
    for (key, concurrent_sql) in [("late", "select 1"), ("later", BURN_TRANSACTION_IDS)] {
        late.run(&format!("begin; {}", insert_sql(&table, key, &near()))).await;
        sql::rows(&dsn, concurrent_sql).await;
        sql::rows(&dsn, &format!("update {table} set embedding = '{:?}' where key = 'new'", far())).await;
        quantized::wait_until_indexed(&client, "c", &near()).await;
        keyword::assert_indexed(&client).await;
        quantized::pause(&cluster).await;
        late.run("commit").await;
        keyword::assert_current_with_index(&client).await;
        assert!(foreground_keys(&quantized::search(&client).await).contains(&key));
        quantized::resume(&cluster);
    }
    assert_indexed(&client, &["comes", "late", "later"]).await;

    // A write that bypasses the trigger is found once the agent has repaired the trigger and
    // rebuilt the index.
    let bypass = format!(
        "alter table {table} disable trigger all; \
         update {table} set value = 'near', embedding = '{:?}' where key = 'leaves'",
        near()
    );
    sql::rows(&dsn, &bypass).await;
    poll::until("the index to be rebuilt", TIMEOUT, async || {
        let response = quantized::wait_until_indexed(&client, "c", &near()).await;
        if foreground_keys(&response) == ["comes", "late", "later", "leaves"] {
            Ok(())
        } else {
            Err(response.to_string())
        }
    })
    .await;
    wait_for_text_index_rebuild(&client).await;
    cluster.finish(&[DRIFT_CORRECTED_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_expired_and_truncated_rows_leave_the_index() {
    let (cluster, client) = start_single_worker("index_deletes").await;
    let (worker, table) = quantized::table_of_n0(&cluster, &client).await;
    let dsn = worker.owner_dsn();
    let keys: Vec<String> = (0..30).map(|key| format!("k{key:02}")).collect();
    for key in &keys {
        quantized::put(&client, key, &near()).await;
    }
    wait_for_scanned_rows(&client, BACKGROUND_ENTRIES + 30).await;
    keyword::assert_indexed(&client).await;

    // All candidates of the first fetch round have been deleted, so the search needs another round.
    quantized::pause(&cluster).await;
    sql::rows(&dsn, &format!("delete from {table} where key like 'k%'")).await;
    sql::rows(&dsn, &insert_sql(&table, "k07", &near())).await;
    let response = quantized::search(&client).await;
    let exact =
        client.post(SEARCH_PATH, &json!({"vector": near(), "all": true, "exact": true})).await.expect(200).json();
    assert_eq!((&response["hits"], foreground_keys(&response)), (&exact["hits"], vec!["k07"]));
    let fetches = response["explain"]["phases"].as_array().unwrap().iter().filter(|phase| phase["phase"] == "fetch");
    assert!(fetches.count() > 1, "{response}");
    keyword::assert_current_with_index(&client).await;
    quantized::resume(&cluster);
    wait_for_scanned_rows(&client, BACKGROUND_ENTRIES + 1).await;
    assert_indexed(&client, &["k07"]).await;

    sql::rows(&dsn, &format!("update {table} set expires_at = now() + interval '2 seconds' where key = 'k07'")).await;
    // The row expires without another write, while the paused text index still contains it.
    keyword::wait_until_indexed(&client, "c", "far").await;
    quantized::pause(&cluster).await;
    poll::until("the entry to expire", TIMEOUT, async || {
        let response = client.get("/v1/collections/c/namespaces/n0/entries/k07").await;
        if response.status == 404 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    keyword::assert_current_with_index(&client).await;
    quantized::resume(&cluster);
    wait_for_scanned_rows(&client, BACKGROUND_ENTRIES).await;

    let rows: usize =
        sql::rows(&dsn, &format!("select count(*) from {table} where key like 'b%'")).await[0].parse().unwrap();
    sql::rows(&dsn, &format!("set session_replication_role = replica; truncate {table}")).await;
    wait_for_scanned_rows(&client, BACKGROUND_ENTRIES - rows).await;
    wait_for_text_index_rebuild(&client).await;
    cluster.finish(&[]).await;
}

/// Returns the WAL writer's PID, once the server has one other than `killed`.
async fn wait_for_wal_writer(dsn: &str, killed: Option<u32>) -> u32 {
    poll::until("the WAL writer to run", TIMEOUT, async || {
        let pids = sql::try_rows(dsn, "select pid from pg_stat_activity where backend_type = 'walwriter'").await?;
        let pid = pids.first().map(|pid| pid.parse().unwrap());
        pid.filter(|_| pid != killed).ok_or("the server has not recovered".to_owned())
    })
    .await
}

/// A backend crash loses unflushed commits, and the server then assigns their transaction IDs again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_is_not_used_after_a_crash_reuses_transaction_ids() {
    let (cluster, client) = start_single_worker("index_crash").await;
    let (worker, table) = quantized::table_of_n0(&cluster, &client).await;
    let dsn = worker.owner_dsn();
    let writer_xid = async |key: &str| -> u64 {
        sql::rows(&dsn, &format!("select written from {table} where key = '{key}'")).await[0].parse().unwrap()
    };

    // A checkpoint's marker would flush the WAL soon after each change of the index.
    let checkpoint_failpoint = cluster.failpoint_dir().join("index-checkpoint");
    std::fs::write(&checkpoint_failpoint, "").unwrap();
    moves::wait_for_failpoint(&cluster, "index-checkpoint", TIMEOUT).await;

    // Any other commit flushes the WAL, such as the agent's or autovacuum's. The crash is repeated
    // until none has intervened.
    let mut crashes = 0..MAX_CRASHES;
    let lost_xid = loop {
        assert!(crashes.next().is_some(), "the commits survived every crash");
        sql::rows(&dsn, "checkpoint").await;
        let wal_writer = wait_for_wal_writer(&dsn, None).await;
        signal(wal_writer, Signal::STOP);
        let unflushed = sql::SqlSession::open(&dsn).await;
        for statement in ["set synchronous_commit = off", BURN_TRANSACTION_IDS, &insert_sql(&table, "lost", &near())] {
            unflushed.run(statement).await;
        }
        assert_indexed(&client, &["lost"]).await;
        let lost_xid = writer_xid("lost").await;

        quantized::pause(&cluster).await;
        signal(wal_writer, Signal::KILL);
        wait_for_wal_writer(&dsn, Some(wal_writer)).await;
        let next_xid: u64 = sql::rows(&dsn, "select pg_current_xact_id()").await[0].parse().unwrap();
        if next_xid + REUSED_ID_MARGIN < lost_xid {
            break lost_xid;
        }
        sql::rows(&dsn, &format!("delete from {table} where key = 'lost'")).await;
        quantized::resume(&cluster);
        assert_indexed(&client, &[]).await;
    };
    sql::rows(&dsn, &insert_sql(&table, "new", &near())).await;
    assert!(writer_xid("new").await < lost_xid, "the old index would consider the new row covered");
    let response = poll::until("a search to succeed", TIMEOUT, async || {
        let response = client.post(SEARCH_PATH, &quantized::request(&near())).await;
        if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
    })
    .await;
    assert_eq!(foreground_keys(&response), ["new"], "{response}");
    assert!(
        quantized::shards(&response).iter().all(|shard| shard["run"]["fallback"] == "index_unavailable"),
        "{response}"
    );
    let response = keyword::assert_current(&client).await;
    assert_eq!(response["plan"]["strategies"]["text_index"], 0, "{response}");
    std::fs::remove_file(&checkpoint_failpoint).unwrap();
    quantized::resume(&cluster);
    assert_indexed(&client, &["new"]).await;
    // PgBouncer rejects clients for a while after it has failed to connect during the crash recovery.
    let unavailable = [r#""code":"shard-unavailable""#];
    cluster.finish(&[&WORKER_LOSS_LOGS[..], &standbys::PRIMARY_LOSS_LOGS, &unavailable].concat()).await;
}

/// A standby's snapshot does not list the transactions that are running on the primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_finds_a_transaction_that_commits_late() {
    let cluster =
        Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("index_standby").workers(2).replicas(2) })
            .await;
    let client = cluster.client();
    standbys::wait_until_healthy_with(&client, 2).await;
    quantized::create(&client).await;
    keyword::enable(&client).await;
    let (primary, table) = quantized::table_of_n0(&cluster, &client).await;
    let mut request = quantized::request(&near());
    request["consistency"] = json!("eventual");
    let wait_on_standby = async |keys: &[&str]| {
        poll::until("the standby's index to have the expected rows", TIMEOUT, async || {
            let response: Value = client.post(SEARCH_PATH, &request).await.expect(200).json();
            let is_standby = quantized::shards(&response)[0]["role"] == "standby";
            if is_standby && quantized::is_fully_indexed(&response) && foreground_keys(&response) == keys {
                Ok(())
            } else {
                Err(response.to_string())
            }
        })
        .await;
    };
    let keyword_request = keyword::with(&keyword::request(), json!({"consistency": "eventual"}));
    let wait_for_keyword_scores = async || {
        let documents = keyword::documents(&client).await;
        poll::until("the standby to return the current keyword scores", TIMEOUT, async || {
            let response = keyword::search(&client, "c", &keyword_request).await;
            if keyword::uses_index(&response) && quantized::shards(&response)[0]["role"] == "standby" {
                keyword::compare(&response, &documents)
            } else {
                Err(response.to_string())
            }
        })
        .await;
    };
    let late = sql::SqlSession::open(&primary.owner_dsn()).await;
    late.run(&format!("begin; {}", insert_sql(&table, "late", &near()))).await;
    quantized::put(&client, "early", &near()).await;
    wait_on_standby(&["early"]).await;
    wait_for_keyword_scores().await;
    late.run("commit").await;
    wait_on_standby(&["early", "late"]).await;
    wait_for_keyword_scores().await;

    quantized::pause(&cluster).await;
    quantized::put(&client, "early", &far()).await;
    client.delete("/v1/collections/c/namespaces/n1/entries/t1").await.expect(200);
    wait_for_keyword_scores().await;
    quantized::resume(&cluster);
    cluster.finish(&[]).await;
}

/// The source's transaction IDs mean nothing on the target, so the copied rows must get new ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_shard_has_a_warm_index_with_catch_up_writes() {
    let cluster = Cluster::start(ClusterOptions { shards: 2, ..ClusterOptions::new("index_move").workers(2) }).await;
    let client = cluster.client();
    quantized::create(&client).await;
    keyword::enable(&client).await;
    quantized::put(&client, "deleted", &near()).await;
    let (source, _) = quantized::table_of_n0(&cluster, &client).await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.name != source.name).unwrap();
    // Advance the target's transaction IDs beyond every ID that the source will assign.
    sql::SqlSession::open(&format!("{}?options=-csynchronous_commit%3Doff", target.owner_dsn()))
        .await
        .run(BURN_TRANSACTION_IDS)
        .await;
    let config = std::fs::read_to_string(cluster.dev_dir().join(format!("config/{}.toml", target.name))).unwrap();
    let listen = config.lines().find_map(|line| line.strip_prefix("listen = ")).unwrap().trim_matches('"');
    let builds = async || TestClient::new(&format!("http://{listen}")).metric("atoll_agent_index_builds_total").await;
    let builds_before = builds().await;

    let failpoint = cluster.failpoint_dir().join("after-build_indexes");
    std::fs::write(&failpoint, "").unwrap();
    let id = moves::start(&client, moves::shard_of(&client, "c", "n0").await.0, &target.group).await;
    moves::wait_for_failpoint(&cluster, "after-build_indexes", TIMEOUT).await;
    // The collection and the default collection have one index each.
    assert_eq!(builds().await, builds_before + 2, "the copy must be indexed before the move continues");
    quantized::put(&client, "replicated", &near()).await;
    client.delete("/v1/collections/c/namespaces/n0/entries/deleted").await.expect(200);
    std::fs::remove_file(&failpoint).unwrap();
    assert_eq!(moves::wait_until_finished(&client, id).await["phase"], "done");

    assert_eq!(foreground_keys(&quantized::search(&client).await), ["replicated"]);
    keyword::assert_current(&client).await;
    assert_indexed(&client, &["replicated"]).await;
    wait_for_scanned_rows(&client, BACKGROUND_ENTRIES + 1).await;
    assert_eq!(builds().await, builds_before + 2, "the cutover keeps the index");
    cluster.finish(&[]).await;
}
