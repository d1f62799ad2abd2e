//! Verifies the retry of idempotent writes that committed on only one of a namespace's two shards
//! before those were merged. A retry must finish the other shard's key buckets, keep later writes to
//! the finished buckets, and report the total of both attempts.

#![allow(clippy::unwrap_used)]

use super::data::{self, COLLECTION, LARGE, assert_same};
use atoll_proto::types::shard_map::{KEY_BUCKETS, key_bucket};
use cluster_tests::api::client::TestResponse;
use cluster_tests::api::entries::statuses;
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The numbers of the keys that exist before the first attempts.
const NUMBERS: Range<u32> = 5_000..5_060;
/// The number of entries that the delete's limit leaves for the second shard.
const REMAINING_LIMIT: usize = 5;
/// Cancels the coordinator's statements that are waiting for a row lock. A shorter wait may end by
/// `lock_timeout` before the signal arrives, and the coordinator would then wait again.
const CANCEL_SQL: &str = "select pg_cancel_backend(pid) from pg_stat_activity
                           where application_name = 'atoll' and wait_event = 'transactionid'
                             and query_start < clock_timestamp() - interval '1 second'";

/// A write whose idempotency key is `name`.
struct KeyedWrite {
    name: &'static str,
    method: Method,
    path: String,
    /// Null for a request without a body.
    body: Value,
}

/// The expected value of each key, and whether the update has patched its metadata.
type Expected = BTreeMap<String, (&'static str, bool)>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_after_a_merge_finishes_only_the_remaining_buckets() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("reshard_partial_writes") };
    let cluster = Cluster::start(options.workers(1).without_cache()).await;
    let (client, dsn) = (cluster.client(), cluster.layout().workers[0].owner_dsn());
    client.put(&data::path(""), &json!({"dimensions": 2})).await.expect(201);
    client.wait_until_active(COLLECTION).await;
    // The keys of each write, on the shard that commits and on the one that fails.
    let [(batch_done, batch_left), (update_done, update_left), (delete_done, delete_left)] =
        ["batch", "update", "delete"].map(|prefix| keys_by_shard(prefix, NUMBERS));
    let finished = [batch_done.as_slice(), &update_done, &delete_done].concat();
    let unfinished = [batch_left.as_slice(), &update_left, &delete_left].concat();
    let mut expected = Expected::new();
    import(&client, &mut expected, &[finished.as_slice(), &unfinished].concat(), "old").await;
    ReshardRequest::spread(LARGE, 2).run(&client).await;

    let batch_keys = [batch_done.as_slice(), &batch_left].concat();
    let [batch, update, delete, delete_all] = keyed_writes(&batch_keys, delete_done.len() + REMAINING_LIMIT);
    // The last shard has the upper buckets, so a delete by filter reaches it after the other one.
    let (_, failing) = reshard::placements(&client).await.pop_last().unwrap();
    let lock = SqlSession::open(&dsn).await;
    lock.run(&format!("begin; select key from {}.{COLLECTION} for update", failing.schema)).await;
    let first = batch.send_and_cancel(&client, &dsn).await.expect(207).json();
    assert_eq!(statuses(&first), [vec!["updated"; batch_done.len()], vec!["failed"; batch_left.len()]].concat());
    let deleted_first = batch_done.len() + update_done.len();
    for (write, changed) in [(&update, update_done.len()), (&delete, delete_done.len()), (&delete_all, deleted_first)] {
        let problem = write.send_and_cancel(&client, &dsn).await.expect_problem(503, "shard-unavailable");
        let detail = problem["detail"].as_str().unwrap();
        assert!(detail.contains(&format!("failed on 1 of 2 shards; it changed {changed} entries")), "{problem}");
    }
    lock.run("rollback").await;
    expected.retain(|key, _| unfinished.contains(key));
    assert_stored(&client, &expected, "the first attempts").await;

    // The new keys sort first and exceed a page of 500, so the delete must read on to find its own.
    let (new_keys, _) = keys_by_shard("delete", 0..1_300);
    assert!(new_keys.len() > 500);
    import(&client, &mut expected, &[finished, new_keys].concat(), "later").await;
    ReshardRequest::spread(LARGE, 1).run(&client).await;

    let retried = batch.retry(&client).await;
    assert_eq!(statuses(&retried), vec!["updated"; batch_keys.len()]);
    (0..batch_done.len()).for_each(|index| assert_eq!(retried["results"][index], first["results"][index]));
    expected.extend(batch_left.iter().map(|key| (key.clone(), ("batch", false))));
    assert_stored(&client, &expected, batch.name).await;

    assert_eq!(update.retry(&client).await["updated"], NUMBERS.len());
    expected.extend(update_left.iter().map(|key| (key.clone(), ("old", true))));
    assert_stored(&client, &expected, update.name).await;

    assert_eq!(delete.retry(&client).await["deleted"], delete_done.len() + REMAINING_LIMIT);
    expected.retain(|key, _| !delete_left[..REMAINING_LIMIT].contains(key));
    assert_stored(&client, &expected, delete.name).await;

    assert_eq!(delete_all.retry(&client).await["deleted"], deleted_first + unfinished.len() - REMAINING_LIMIT);
    expected.retain(|key, _| !unfinished.contains(key));
    assert_stored(&client, &expected, delete_all.name).await;
    cluster.finish(&["failed to write a batch to a shard", r#""code":"shard-unavailable""#]).await;
}

impl KeyedWrite {
    async fn send(&self, client: &TestClient) -> TestResponse {
        let request = client.request(self.method.clone(), &self.path);
        let request = request.header("idempotency-key", self.name).header("x-timeout-ms", "30000");
        let request = if self.body.is_null() { request } else { request.json(&self.body) };
        request.send().await
    }

    /// Sends the write, and cancels its statement on the locked shard, which therefore rolls back.
    async fn send_and_cancel(&self, client: &TestClient, dsn: &str) -> TestResponse {
        let cancel = poll::until("the write to wait for the locked rows", TIMEOUT, async || {
            if sql::rows(dsn, CANCEL_SQL).await.is_empty() { Err(self.name.to_owned()) } else { Ok(()) }
        });
        tokio::join!(Box::pin(self.send(client)), Box::pin(cancel)).0
    }

    /// Sends the write twice. The first request finishes it, and the second one must replay both parts.
    async fn retry(&self, client: &TestClient) -> Value {
        let finished = self.send(client).await.expect(200).json();
        let replayed = self.send(client).await.expect(200).json();
        assert_eq!(data::outcome(&replayed), data::outcome(&finished), "{}", self.name);
        finished
    }
}

/// Returns a batch, an update by filter, a delete by filter, and a delete of the namespace.
fn keyed_writes(batch_keys: &[String], delete_limit: usize) -> [KeyedWrite; 4] {
    let entries: Vec<Value> = batch_keys.iter().map(|key| entry(key, "batch")).collect();
    let filter = |prefix: &str| json!({"must": [{"field": "key", "prefix": prefix}]});
    let update = json!({"namespace": LARGE, "filter": filter("update"), "patch": {"metadata": {"patched": true}}});
    let delete = json!({"namespace": LARGE, "filter": filter("delete"), "limit": delete_limit});
    [
        ("batch", Method::POST, data::path("/entries"), json!({"entries": entries})),
        ("update", Method::POST, data::path("/entries/update"), update),
        ("delete", Method::POST, data::path("/entries/delete"), delete),
        ("delete-namespace", Method::DELETE, data::path(&format!("/namespaces/{LARGE}")), Value::Null),
    ]
    .map(|(name, method, path, body)| KeyedWrite { name, method, path, body })
}

/// Returns the keys in the lower and in the upper half of the buckets, each in ascending order.
fn keys_by_shard(prefix: &str, numbers: Range<u32>) -> (Vec<String>, Vec<String>) {
    numbers.map(|number| format!("{prefix}-{number:04}")).partition(|key| key_bucket(key) < KEY_BUCKETS / 2)
}

fn entry(key: &str, value: &str) -> Value {
    json!({"namespace": LARGE, "key": key, "value": value, "vector": [1, 1]})
}

async fn import(client: &TestClient, expected: &mut Expected, keys: &[String], value: &'static str) {
    let lines: Vec<String> = keys.iter().map(|key| entry(key, value).to_string() + "\n").collect();
    assert_eq!(client.import(COLLECTION, lines.concat()).await["written"], keys.len());
    expected.extend(keys.iter().map(|key| (key.clone(), (value, false))));
}

async fn assert_stored(client: &TestClient, expected: &Expected, context: &str) {
    let summarize = |entry: &Value| json!([entry["key"], entry["value"], entry["metadata"]["patched"] == true]);
    let actual: Vec<Value> = data::stored_entries(client).await.iter().map(summarize).collect();
    let expected: Vec<Value> = expected.iter().map(|(key, (value, patched))| json!([key, value, patched])).collect();
    assert_same(&actual, &expected, context);
}
