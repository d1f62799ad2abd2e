//! Verifies that small writes that wait for a connection share a transaction, and still have their own outcomes.

#![allow(clippy::unwrap_used)]

use crate::api::metrics::MetricsSnapshot;
use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient, TestResponse};
use http::Method;
use serde_json::json;
use std::time::Duration;
use tokio::task::JoinHandle;

const POOL_SIZE: usize = 2;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const LONG_TIMEOUT_MS: u32 = 50_000;

/// A trigger function that rejects the key `bad`. A key such as `wait-1` sleeps while it is in `paused_keys`.
/// Unlike a lock wait, this occupies the connection indefinitely.
const CREATE_PAUSE_FUNCTION: &str = "create table public.paused_keys (name text); \
    grant select on public.paused_keys to public; \
    create function public.pause_or_reject() returns trigger language plpgsql as $$ begin \
    if new.key = 'bad' then raise insufficient_privilege; end if; \
    while exists (select from public.paused_keys where name = new.key) loop perform pg_sleep(0.02); end loop; \
    return new; end $$";
const SLEEPERS_SQL: &str =
    "select count(*) from pg_stat_activity where application_name = 'atoll' and wait_event = 'PgSleep'";

/// A cluster with one shard and the collection `c`, whose connections a test can occupy.
struct Fixture {
    cluster: Cluster,
    client: TestClient,
    dsn: String,
    table: String,
    blockers: Vec<JoinHandle<TestResponse>>,
}

impl Fixture {
    async fn start(name: &'static str) -> Self {
        let options =
            ClusterOptions::new(name).workers(1).shards(1).env("ATOLL__POSTGRES__POOL_SIZE", POOL_SIZE.to_string());
        let cluster = Cluster::start(options).await;
        let client = cluster.client();
        client.put("/v1/collections/c", &json!({})).await.expect(201);

        let shards = client.get("/v1/admin/shards").await.expect(200).json();
        let table = format!("{}.c", shards["shards"][0]["schema"].as_str().unwrap());
        let dsn = cluster.layout().workers[0].socket_dsn();
        let trigger = format!(
            "create trigger pause before insert on {table} for each row execute function public.pause_or_reject()"
        );
        sql::rows(&dsn, &format!("{CREATE_PAUSE_FUNCTION}; {trigger}")).await;

        Self { cluster, client, dsn, table, blockers: Vec::new() }
    }

    /// Starts a write. An empty `idempotency_key` sends none.
    fn put(&self, key: &str, value: &str, idempotency_key: &str, timeout_ms: u32) -> JoinHandle<TestResponse> {
        let client = self.client.clone();
        let path = entry_path("c", "n", key);
        let body = json!({"value": value});
        let idempotency_key = idempotency_key.to_owned();

        tokio::spawn(async move {
            let mut request = client.request(Method::PUT, &path).header("x-timeout-ms", timeout_ms.to_string());
            if !idempotency_key.is_empty() {
                request = request.header("idempotency-key", idempotency_key);
            }
            request.json(&body).send().await
        })
    }

    /// Occupies all connections, and starts writes of (key, value, idempotency key) that queue in this order.
    async fn queue(&mut self, writes: &[(&str, &str, &str)]) -> Vec<JoinHandle<TestResponse>> {
        self.occupy_pool().await;

        let mut responses = Vec::new();
        for (key, value, idempotency_key) in writes {
            responses.push(self.put(key, value, idempotency_key, LONG_TIMEOUT_MS));
            self.wait_for_queue_length(responses.len()).await;
        }

        responses
    }

    async fn occupy_pool(&mut self) {
        for number in 1..=POOL_SIZE {
            let key = format!("wait-{number}");
            self.pause_key(&key).await;
            self.blockers.push(self.put(&key, "", "", LONG_TIMEOUT_MS));
            self.wait_for_sleepers(number).await;
        }
    }

    /// Frees one connection, so that the first write in the queue gets it.
    async fn free_one_connection(&mut self) {
        self.resume_key("wait-1").await;
        assert!(self.blockers.remove(0).await.unwrap().status < 300);
    }

    async fn free_other_connections(&mut self) {
        sql::rows(&self.dsn, "delete from public.paused_keys").await;
        for blocker in self.blockers.drain(..) {
            assert!(blocker.await.unwrap().status < 300);
        }
    }

    /// Runs queued writes on one connection, and returns their status codes.
    async fn run_queued(&mut self, writes: &[(&str, &str, &str)]) -> Vec<u16> {
        let responses = self.queue(writes).await;
        self.free_one_connection().await;

        let statuses = statuses(responses).await;
        self.free_other_connections().await;
        statuses
    }

    async fn pause_key(&self, key: &str) {
        sql::rows(&self.dsn, &format!("insert into public.paused_keys values ('{key}')")).await;
    }

    async fn resume_key(&self, key: &str) {
        sql::rows(&self.dsn, &format!("delete from public.paused_keys where name = '{key}'")).await;
    }

    async fn wait_for_sleepers(&self, count: usize) {
        poll::until("statements to pause", WAIT_TIMEOUT, async || {
            let sleepers = sql::rows(&self.dsn, SLEEPERS_SQL).await;
            if sleepers == [count.to_string()] { Ok(()) } else { Err(format!("{sleepers:?} of {count}")) }
        })
        .await;
    }

    async fn wait_for_queue_length(&self, length: usize) {
        poll::until("writes to wait for a connection", WAIT_TIMEOUT, async || {
            let waiting = MetricsSnapshot::scrape(&self.client).await.sum("db_connections_waiting", &[]) as usize;
            if waiting == length { Ok(()) } else { Err(format!("{waiting} of {length}")) }
        })
        .await;
    }

    /// Returns the entries of each transaction as `key=value` pairs, in commit order.
    async fn transactions(&self) -> Vec<String> {
        let query = format!(
            "select string_agg(key || '=' || value, ' ' order by key) from {} where key not like 'wait-%' \
             group by written order by written",
            self.table
        );
        sql::rows(&self.dsn, &query).await
    }
}

async fn statuses(responses: Vec<JoinHandle<TestResponse>>) -> Vec<u16> {
    let mut statuses = Vec::new();
    for response in responses {
        statuses.push(response.await.unwrap().status);
    }
    statuses
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_writes_share_a_transaction_and_keep_their_own_outcomes() {
    let mut fixture = Fixture::start("combined_outcomes").await;

    assert_eq!(fixture.run_queued(&[("a", "1", ""), ("b", "1", ""), ("c", "1", "")]).await, [201; 3]);
    assert_eq!(fixture.transactions().await, ["a=1 b=1 c=1"]);

    // The second write of `d` cannot share a statement with the first.
    let writes = [("d", "1", "k1"), ("a", "2", "k2"), ("d", "2", "k3"), ("e", "1", "")];
    assert_eq!(fixture.run_queued(&writes).await, [201, 200, 200, 201]);
    assert_eq!(fixture.transactions().await, ["b=1 c=1", "a=2 e=1", "d=2"]);

    // These are a retry, a reused key, and a new request with its duplicate.
    let writes = [("d", "1", "k1"), ("x", "1", "k2"), ("f", "1", "k4"), ("f", "1", "k4"), ("g", "1", "k5")];
    assert_eq!(fixture.run_queued(&writes).await, [201, 422, 201, 201, 201]);
    assert_eq!(fixture.transactions().await, ["b=1 c=1", "a=2 e=1", "d=2", "f=1 g=1"]);

    fixture.cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_or_locked_entry_fails_no_other_write() {
    let mut fixture = Fixture::start("combined_isolation").await;

    assert_eq!(fixture.run_queued(&[("a", "1", "k1"), ("bad", "1", "k2"), ("b", "1", "")]).await, [201, 503, 201]);

    let locker = SqlSession::open(&fixture.dsn).await;
    locker.run(&format!("begin; select from {} where key = 'a' for update", fixture.table)).await;
    let mut responses = fixture.queue(&[("c", "1", "k3"), ("d", "1", ""), ("a", "2", "")]).await;
    let locked = responses.pop().unwrap();
    fixture.free_one_connection().await;
    fixture.free_other_connections().await;
    assert_eq!(statuses(responses).await, [201, 201]);

    locker.run("rollback").await;
    locked.await.unwrap().expect(200);
    fixture.cluster.finish(&[r#""code":"shard-unavailable""#]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeout_of_the_first_write_fails_no_other_write() {
    const SHORT_TIMEOUT_MS: u32 = 8_000;
    let mut fixture = Fixture::start("combined_timeout").await;
    fixture.pause_key("b").await;

    fixture.occupy_pool().await;
    let first = fixture.put("a", "1", "k1", SHORT_TIMEOUT_MS);
    fixture.wait_for_queue_length(1).await;
    let second = fixture.put("b", "1", "k2", LONG_TIMEOUT_MS);
    fixture.wait_for_queue_length(2).await;
    fixture.free_one_connection().await;
    first.await.unwrap().expect_problem(504, "write-outcome-unknown");

    fixture.free_other_connections().await;
    second.await.unwrap().expect(201);
    fixture.put("a", "1", "k1", LONG_TIMEOUT_MS).await.unwrap().expect(201);
    assert_eq!(fixture.transactions().await, ["a=1 b=1"]);

    fixture.cluster.finish(&[r#""code":"write-outcome-unknown""#]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_connection_leaves_each_outcome_unknown() {
    let mut fixture = Fixture::start("combined_disconnect").await;
    fixture.pause_key("b").await;

    let responses = fixture.queue(&[("a", "1", ""), ("b", "1", "")]).await;
    fixture.free_one_connection().await;
    fixture.wait_for_queue_length(0).await;
    fixture.wait_for_sleepers(POOL_SIZE).await;

    let terminate = "select pg_terminate_backend((select pid from pg_stat_activity \
        where application_name = 'atoll' and state = 'active' order by xact_start desc limit 1))";
    sql::rows(&fixture.dsn, terminate).await;
    assert_eq!(statuses(responses).await, [504, 504]);

    fixture.free_other_connections().await;
    assert!(fixture.transactions().await.is_empty());
    fixture.cluster.finish(&[r#""code":"write-outcome-unknown""#]).await;
}
