//! Verifies that a client's disconnect cancels its search on the worker and frees the pooled
//! connection.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::TABLE_LOCK_LOG;
use cluster_tests::cluster::sql::LOCK_WAITERS_SQL;
use cluster_tests::data::wordnet;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::time::{Duration, Instant};
use tokio_postgres::NoTls;

const SEARCH_PATH: &str = "/v1/collections/memory_entries/search";
/// The coordinator's pool size, fixed so that it does not depend on the machine.
const POOL_SIZE: usize = 8;
/// The number of concurrent searches to abandon, which exceeds the pool size.
const ABANDONED_SEARCHES: usize = 12;
/// The search timeout, long enough that it cannot be what ends the statements.
const SEARCH_TIMEOUT_MS: &str = "60000";
/// Much shorter than the search timeout. Cancellation usually takes a few milliseconds.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A direct connection to a worker's PostgreSQL, used to hold and observe locks.
struct DirectConnection(tokio_postgres::Client);

impl DirectConnection {
    async fn connect(dsn: &str) -> Self {
        let (client, connection) = tokio_postgres::connect(dsn, NoTls).await.unwrap();
        tokio::spawn(connection);
        client.batch_execute("set idle_in_transaction_session_timeout = 0").await.unwrap();
        Self(client)
    }

    /// Waits until the number of backends blocked on a lock is in `expected`. Returns the elapsed
    /// time.
    async fn wait_for_lock_waiters(&self, expected: std::ops::RangeInclusive<i64>) -> Duration {
        let started = Instant::now();
        // A shorter wait may end by `lock_timeout`, without a cancel request.
        let long_waiters = format!("{LOCK_WAITERS_SQL} and query_start < clock_timestamp() - interval '1 second'");
        loop {
            let waiting: i64 = self.0.query_one(long_waiters.as_str(), &[]).await.unwrap().get(0);
            if expected.contains(&waiting) {
                return started.elapsed();
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "{waiting} backends are waiting, expected {expected:?}");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_disconnect_cancels_search_and_frees_connection() {
    let entries: Vec<_> = wordnet::sample().into_iter().take(400).collect();
    let options = ClusterOptions::new("client_disconnect").workers(1);
    let cluster = Cluster::start(options.env("ATOLL__POSTGRES__POOL_SIZE", POOL_SIZE.to_string())).await;
    let client = cluster.client();
    assert_eq!(client.import("memory_entries", wordnet::ndjson(&entries)).await["written"], 400);
    let search = |namespace: &str| json!({"vector": entries[0].vector, "namespaces": [namespace], "cache": "bypass"});
    let locked = entries[0].namespace.as_str();
    let schema = schema_of(&client, locked).await;
    let mut unlocked = None;
    for entry in &entries {
        if schema_of(&client, &entry.namespace).await != schema {
            unlocked = Some(entry.namespace.as_str());
            break;
        }
    }
    let dsn = cluster.layout().workers[0].dsn.clone();
    let (holder, observer) = (DirectConnection::connect(&dsn).await, DirectConnection::connect(&dsn).await);
    let lock = format!("begin; lock table \"{schema}\".memory_entries in access exclusive mode");
    holder.0.batch_execute(&lock).await.unwrap();

    let searches: Vec<_> = (0..ABANDONED_SEARCHES)
        .map(|_| {
            let (client, body) = (TestClient::new(client.base_url()), search(locked));
            tokio::spawn(async move {
                client
                    .request(Method::POST, SEARCH_PATH)
                    .header("X-Timeout-Ms", SEARCH_TIMEOUT_MS)
                    .json(&body)
                    .send()
                    .await
            })
        })
        .collect();
    // The other searches queue in the coordinator.
    observer.wait_for_lock_waiters(1..=1).await;
    for search in &searches {
        search.abort();
    }
    let cancel_time = observer.wait_for_lock_waiters(0..=0).await;
    println!("the last backend was freed {} ms after its client disconnected", cancel_time.as_millis());

    // Another shard is searchable while the lock is still held, so the connections were freed.
    // Afterwards, the abandoned searches must not affect new searches of the locked shard.
    let response = client.post(SEARCH_PATH, &search(unlocked.unwrap())).await.expect(200).json();
    assert_eq!(response["complete"], true);
    holder.0.batch_execute("commit").await.unwrap();
    for _ in 0..ABANDONED_SEARCHES {
        assert_eq!(client.post(SEARCH_PATH, &search(locked)).await.expect(200).json()["complete"], true);
    }
    drop((holder, observer));
    cluster.finish(&[TABLE_LOCK_LOG]).await;
}

async fn schema_of(client: &TestClient, namespace: &str) -> String {
    let path = format!("/v1/collections/memory_entries/namespaces/{namespace}");
    client.get(&path).await.expect(200).json()["schema"].as_str().unwrap().to_owned()
}
