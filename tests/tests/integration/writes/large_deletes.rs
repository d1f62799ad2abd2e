//! Verifies that a delete without a limit commits in batches, keeps its progress, reads each row once,
//! and follows its rows when they move.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::client::TestResponse;
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{shard_of, start, wait_until_finished};
use cluster_tests::cluster::reshard::ReshardRequest;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, group, wait_until_healthy};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const NAMESPACE_PATH: &str = "/v1/collections/c/namespaces/big";
const INCOMPLETE_LOG: &str = r#""code":"delete-incomplete""#;
const BATCH_ENTRIES: u64 = 1_000;
const ENTRIES: u64 = 3_500;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_delete_keeps_its_batches_and_its_retry_finishes() {
    let cluster = start_filled(ClusterOptions::new("delete_interrupted").shards(1), json!({"dimensions": 2})).await;
    let client = cluster.client();

    let lock = SqlSession::open(&cluster.layout().workers[0].owner_dsn()).await;
    lock.run("set idle_in_transaction_session_timeout = 0").await;
    lock.run("begin; select from s0000_g1.c where key = '01500' for update").await;
    let problem = delete_with_key(&client, "5000").await.expect_problem(504, "delete-incomplete");
    assert_eq!(problem["deleted"], BATCH_ENTRIES);
    assert_eq!(count(&client).await, ENTRIES - BATCH_ENTRIES);

    lock.run("update s0000_g1.c set value = 'changed' where key = '01500'; commit").await;
    let finished = delete_with_key(&client, "60000").await.expect(200).json();
    assert_eq!(finished["deleted"], ENTRIES - BATCH_ENTRIES);
    assert_eq!(count(&client).await, 0);

    // A replay must not delete even one batch of the later entries.
    fill(&client).await;
    assert_eq!(delete_with_key(&client, "60000").await.expect(200).json(), finished);
    assert_eq!(count(&client).await, ENTRIES);

    cluster.finish(&[INCOMPLETE_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_repeats_a_delete_while_other_requests_see_its_batches() {
    const DEADLINE: Duration = Duration::from_secs(5);

    let cluster = start_filled(ClusterOptions::new("delete_with_cli").shards(1), json!({"dimensions": 2})).await;
    let client = cluster.client();
    assert_eq!(nearest_key(&client, "big").await, "00000");

    let failpoint = Failpoint::arm(&cluster, "delete-batch");
    let atoll = CommandLine::new(client.base_url());
    let timeout_ms = DEADLINE.as_millis().to_string();
    let arguments = ["namespace", "delete", "big", "--collection", "c", "--yes", "--timeout-ms", &timeout_ms];
    let between_batches = async {
        failpoint.wait_until_reached(TIMEOUT).await.unwrap();
        client.put(&entry_path("c", "neighbour", "k"), &json!({"vector": [1, 1]})).await.expect(201);
        assert_eq!(nearest_key(&client, "neighbour").await, "k");
        assert_eq!(nearest_key(&client, "big").await, "01000", "the cached result is outdated");

        tokio::time::sleep(DEADLINE).await;
        failpoint.release();
    };
    let (output, ()) = tokio::join!(Box::pin(atoll.run(&arguments)), Box::pin(between_batches));

    output.expect(0).expect_stderr(&["1000 entries deleted so far"]).expect_stdout(&["3500 entries"]);
    assert_eq!(count(&client).await, 0);
    assert_eq!(nearest_key(&client, "neighbour").await, "k");
    cluster.finish(&[INCOMPLETE_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_by_filter_resumes_after_the_entries_that_stay() {
    const PATH: &str = "/v1/collections/c/entries/delete";

    let cluster = start_filled(ClusterOptions::new("delete_resumed").shards(1), json!({"dimensions": 2})).await;
    let client = cluster.client();
    let body = json!({"namespace": "big", "filter": {"must": [{"field": "key", "in": ["02500", "03400"]}]}});
    let delete = async |query: &str, timeout_ms: &str| {
        let request = client.request(Method::POST, &format!("{PATH}{query}")).json(&body);
        request.header("idempotency-key", "k").header("x-timeout-ms", timeout_ms).send().await
    };

    // The lock makes the search of the whole namespace time out, and then the third batch.
    let lock = SqlSession::open(&cluster.layout().workers[0].owner_dsn()).await;
    lock.run("set idle_in_transaction_session_timeout = 0").await;
    lock.run("begin; select from s0000_g1.c where key = '02500' for update").await;
    let problem = delete("", "4000").await.expect_problem(504, "delete-incomplete");
    assert_eq!(problem["deleted"], 0);
    let (primaries, key) = problem["resume_after"].as_str().unwrap().split_once('.').unwrap();
    assert!(["", "01999"].contains(&key), "{problem}");

    // The position from before a failover is ignored.
    let problem = delete("?resume_after=00000000.02500", "3000").await.expect_problem(504, "delete-incomplete");
    assert_eq!(problem["resume_after"], format!("{primaries}.01999"));
    delete(&format!("?resume_after={primaries}.01999"), "1000").await.expect_problem(504, "deadline-exceeded");

    lock.run("commit").await;
    assert_eq!(delete(&format!("?resume_after={primaries}.02500"), "60000").await.expect(200).json()["deleted"], 1);
    client.get(&entry_path("c", "big", "02500")).await.expect(200);

    let limited = json!({"namespace": "big", "filter": body["filter"], "limit": 1});
    client.post(&format!("{PATH}?resume_after=a"), &limited).await.expect_problem(422, "validation-failed");
    client.post(&format!("{PATH}?dry_run=true"), &body).await.expect_problem(422, "validation-failed");
    client.post(&format!("{PATH}?resume_after=%00"), &body).await.expect_problem(422, "validation-failed");
    cluster.finish(&[INCOMPLETE_LOG, r#""code":"deadline-exceeded""#]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_read_each_row_once() {
    const ROWS: u64 = 60_000;

    let cluster = Cluster::start(ClusterOptions::new("delete_reads").shards(1)).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();
    client.put("/v1/collections/c", &json!({})).await.expect(201);

    // The table has no statistics, and an old snapshot keeps the index entries of deleted rows alive.
    let fill = format!(
        "alter table s0000_g1.c set (autovacuum_enabled = false);
         insert into s0000_g1.c (namespace, key, tags, version, created_at, updated_at)
         select 'big', i, array['t' || i % 2], 1, now(), now() from generate_series(1, {ROWS}) as i"
    );
    sql::rows(&dsn, &fill).await;
    let snapshot = SqlSession::open(&dsn).await;
    snapshot.run("set idle_in_transaction_session_timeout = 0").await;
    snapshot.run("begin isolation level repeatable read; select 1").await;

    let by_filter = json!({"namespace": "big", "filter": {"must": [{"field": "tags", "any": ["t0"]}]}});
    let deleted = client.post("/v1/collections/c/entries/delete", &by_filter).await.expect(200).json();
    assert_eq!(deleted["deleted"], ROWS / 2);
    assert_eq!(client.delete(NAMESPACE_PATH).await.expect(200).json()["deleted"], ROWS / 2);

    // A backend reports its reads together with its deletes.
    let statement = format!(
        "select sum(idx_tup_read) from pg_stat_user_indexes where relid =
         (select relid from pg_stat_user_tables where relname = 'c' and n_tup_del = {ROWS})"
    );
    let index_reads: u64 = poll::until("the deletes' statistics", TIMEOUT, async || {
        sql::rows(&dsn, &statement).await.pop().map(|sum| sum.parse().unwrap()).ok_or_else(String::new)
    })
    .await;
    // Each delete passes over the namespace once. Without a cursor, each would read 15 times as much.
    println!("{index_reads} index entries were read");
    assert!((ROWS..6 * ROWS).contains(&index_reads), "{index_reads} index entries were read");

    drop(snapshot);
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_follows_a_move_and_a_spread() {
    let cluster =
        start_filled(ClusterOptions::new("delete_moves").shards(2).workers(2), json!({"dimensions": 2})).await;
    let client = cluster.client();

    let (shard, from) = shard_of(&client, "c", "big").await;
    let to = if from == "g1" { "g2" } else { "g1" };
    let move_shard = async {
        let id = start(&client, shard, to).await;
        assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    };
    assert_eq!(delete_around(&cluster, &client, move_shard).await["deleted"], ENTRIES);
    assert_eq!(count(&client).await, 0);

    fill(&client).await;
    let spread = async { drop(ReshardRequest::spread("big", 2).run(&client).await) };
    assert_eq!(delete_around(&cluster, &client, spread).await["deleted"], ENTRIES);
    assert_eq!(count(&client).await, 0);

    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_continues_on_the_next_primary() {
    let options = ClusterOptions::new("delete_failover").shards(1).workers(3).replicas(3);
    let mut cluster = start_filled(options, json!({"dimensions": 2})).await;
    let client = cluster.client();
    wait_until_healthy(&client).await;
    let name = group(&client, "g1").await["primary"].clone();
    let primary = cluster.layout().workers.into_iter().find(|worker| name == worker.name).unwrap();

    let failpoint = Failpoint::arm(&cluster, "delete-batch");
    let kill = async {
        failpoint.wait_until_reached(TIMEOUT).await.unwrap();
        cluster.kill_worker(&primary).await;
        failpoint.release();
    };
    let atoll = CommandLine::new(client.base_url());
    let arguments = ["namespace", "delete", "big", "--collection", "c", "--yes"];
    let (output, ()) = tokio::join!(Box::pin(atoll.run(&arguments)), Box::pin(kill));

    output.expect(0).expect_stdout(&["3500 entries"]);
    assert_eq!(count(&client).await, 0);
    cluster.finish(&[&[INCOMPLETE_LOG][..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_batch_reaches_every_copy_of_a_reference_collection() {
    let settings = json!({"dimensions": 2, "distribution": "reference"});
    let cluster = start_filled(ClusterOptions::new("delete_reference").shards(2).workers(2), settings).await;
    let client = cluster.client();
    let assert_copies_have = async |rows: u64| {
        for worker in cluster.layout().workers {
            let stored = sql::rows(&worker.owner_dsn(), "select count(*) from atoll_reference.c").await;
            assert_eq!(stored, [rows.to_string()], "{}", worker.name);
        }
    };

    let write_between_batches = async {
        client.put(&entry_path("c", "neighbour", "k"), &json!({"vector": [1, 1]})).await.expect(201);
        assert_copies_have(ENTRIES - BATCH_ENTRIES + 1).await;
    };
    assert_eq!(delete_around(&cluster, &client, write_between_batches).await["deleted"], ENTRIES);
    assert_copies_have(1).await;

    cluster.finish(&[]).await;
}

/// Starts a cluster, and fills the namespace `big` of the collection `c`.
async fn start_filled(options: ClusterOptions, mut settings: Value) -> Cluster {
    let cluster = Cluster::start(options).await;
    let client = cluster.client();

    settings["metric"] = json!("l2");
    client.put("/v1/collections/c", &settings).await.expect(201);
    fill(&client).await;
    cluster
}

async fn fill(client: &TestClient) {
    let entry = |number: u64| json!({"namespace": "big", "key": format!("{number:05}"), "vector": [number, 0]});
    let lines: String = (0..ENTRIES).map(|number| format!("{}\n", entry(number))).collect();
    assert_eq!(client.import("c", lines).await["written"], ENTRIES);
}

async fn delete_with_key(client: &TestClient, timeout_ms: &str) -> TestResponse {
    let request = client.request(Method::DELETE, NAMESPACE_PATH);
    request.header("idempotency-key", "k").header("x-timeout-ms", timeout_ms).send().await
}

/// Deletes the namespace, and runs `action` after the first batch. Returns the response.
async fn delete_around(cluster: &Cluster, client: &TestClient, action: impl Future<Output = ()>) -> Value {
    let failpoint = Failpoint::arm(cluster, "delete-batch");
    let action = Box::pin(action);
    let between_batches = async {
        failpoint.wait_until_reached(TIMEOUT).await.unwrap();
        action.await;
        failpoint.release();
    };

    let (response, ()) = tokio::join!(Box::pin(client.delete(NAMESPACE_PATH)), between_batches);
    response.expect(200).json()
}

async fn count(client: &TestClient) -> u64 {
    let response = client.post("/v1/collections/c/entries/count", &json!({"namespace": "big"})).await;
    response.expect(200).json()["count"].as_u64().unwrap()
}

async fn nearest_key(client: &TestClient, namespace: &str) -> Value {
    let search = json!({"vector": [0, 0], "namespaces": [namespace], "k": 1, "exact": true});
    client.post("/v1/collections/c/search", &search).await.expect(200).json()["hits"][0]["key"].clone()
}
