//! Verifies that a lock on one table delays only that table's requests, and that `atoll doctor`
//! names the lock's holder.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::api::findings;
use cluster_tests::cluster::logs::TABLE_LOCK_LOG;
use cluster_tests::cluster::sql::{self, LOCK_WAITERS_SQL, SqlSession};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use futures::future::join_all;
use http::Method;
use serde_json::json;
use std::time::Duration;
use tokio::task::JoinHandle;

const POOL_SIZE: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts more writes, gets and searches than the pool has connections. Each returns its status.
fn spawn_requests(client: &TestClient, writes_only: bool) -> Vec<JoinHandle<u16>> {
    let spawn = |number: usize| {
        let client = TestClient::new(client.base_url());
        tokio::spawn(async move {
            let path = entry_path("locked", "n", "k");
            let request = match if writes_only { 0 } else { number % 3 } {
                0 => client.request(Method::PUT, &path).json(&json!({"vector": [1, number]})),
                1 => client.request(Method::GET, &path),
                _ => client
                    .request(Method::POST, "/v1/collections/locked/search")
                    .json(&json!({"vector": [1, 1], "namespaces": ["n"]})),
            };
            request.header("X-Timeout-Ms", "60000").send().await.status
        })
    };
    (0..3 * POOL_SIZE).map(spawn).collect()
}

async fn assert_served(client: &TestClient, collection: &str, key: &str) {
    let path = entry_path(collection, "n", key);
    client.put(&path, &json!({"vector": [1, 2]})).await.expect(201);
    client.get(&path).await.expect(200);
    let search = json!({"vector": [1, 1], "namespaces": ["n"]});
    client.post(&format!("/v1/collections/{collection}/search"), &search).await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_table_delays_only_its_own_requests() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("table_locks") }.workers(1).without_cache();
    let cluster = Cluster::start(options.env("ATOLL__POSTGRES__POOL_SIZE", POOL_SIZE.to_string())).await;
    let (client, dsn) = (cluster.client(), cluster.layout().workers[0].owner_dsn());
    for collection in ["locked", "other"] {
        client.put(&format!("/v1/collections/{collection}"), &json!({"dimensions": 2})).await.expect(201);
        assert_served(&client, collection, "k").await;
    }
    let namespace = client.get("/v1/collections/locked/namespaces/n").await.expect(200).json();
    let table = format!("{}.locked", namespace["schema"].as_str().unwrap());
    let holder = SqlSession::open(&dsn).await;
    holder.run("set idle_in_transaction_session_timeout = 0; set application_name = 'maintenance'").await;

    // `reindex` blocks reads through its lock on the indexes. The last statement locks only a row.
    for (round, (statement, mode, writes_only)) in [
        (format!("lock table {table}"), "AccessExclusiveLock", false),
        (format!("reindex table {table}"), "AccessExclusiveLock", false),
        (format!("select from {table} where key = 'k' for update"), "RowShareLock", true),
    ]
    .into_iter()
    .enumerate()
    {
        holder.run(&format!("begin; {statement}")).await;
        let blocked = spawn_requests(&client, writes_only);
        let waiters = wait_for_long_waiters(&dsn).await;
        assert!(waiters <= POOL_SIZE.div_ceil(3), "{waiters} connections wait for `{statement}`");

        assert_served(&client, "other", &format!("key-{round}")).await;
        if writes_only {
            assert_served(&client, "locked", "another-row").await;
        }
        let details = [table.as_str(), mode, "user atoll_owner", "maintenance", "idle in transaction"];
        findings::wait_for(&client, "table-locked", &details).await;

        holder.run("commit").await;
        for status in join_all(blocked).await {
            assert_eq!(status.unwrap(), 200, "after `{statement}`");
        }
    }

    queue_opens_while_its_first_request_still_runs(&client, &dsn, &holder, &table).await;

    holder.run(&format!("begin; lock table {table}")).await;
    let get = client.request(Method::GET, &entry_path("locked", "n", "k")).header("X-Timeout-Ms", "2000");
    get.send().await.expect_problem(504, "deadline-exceeded");
    drop(holder);
    findings::wait_for_none(&client).await;
    cluster.finish(&[TABLE_LOCK_LOG, "failed to count rows and bytes", r#""code":"deadline-exceeded""#]).await;
}

/// A row lock keeps the first request in the table's queue running after the table's lock has ended.
async fn queue_opens_while_its_first_request_still_runs(
    client: &TestClient,
    dsn: &str,
    holder: &SqlSession,
    table: &str,
) {
    let row_holder = SqlSession::open(dsn).await;
    row_holder.run("set idle_in_transaction_session_timeout = 0").await;
    row_holder.run(&format!("begin; select from {table} where key = 'k' for update")).await;
    holder.run(&format!("begin; lock table {table} in share mode")).await;
    let blocked = spawn_requests(client, true);
    wait_for_long_waiters(dsn).await;
    holder.run("commit").await;
    assert_served(client, "locked", "after-the-table-lock").await;
    row_holder.run("commit").await;
    for status in join_all(blocked).await {
        assert_eq!(status.unwrap(), 200);
    }
}

/// Returns the number of statements that have waited for a lock for over 1 s, once there are any.
async fn wait_for_long_waiters(dsn: &str) -> usize {
    let long_waiters = format!("{LOCK_WAITERS_SQL} and query_start < clock_timestamp() - interval '1 second'");
    poll::until("requests to wait for the lock", TIMEOUT, async || {
        let count: usize = sql::rows(dsn, &long_waiters).await[0].parse().unwrap();
        if count > 0 { Ok(count) } else { Err("none waits".to_owned()) }
    })
    .await
}
