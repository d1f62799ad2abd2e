//! Verifies that a collection without vectors serves as an event log: appends, time-range reads and
//! retention. PostgreSQL's cumulative statistics show which indexes were scanned, and how far.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::sql::{self, SqlSession};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const ENTRIES_PATH: &str = "/v1/collections/log/entries";
const LIVE_ROWS: usize = 60_000;
const EXPIRED_ROWS: usize = 20_000;
/// The agent's first expiry round starts after 60 s.
const WAIT_TIMEOUT: Duration = Duration::from_secs(240);

/// Event `i` is created `i / 10` seconds into 2026. Even events belong to the namespace `app`.
const FILL_SQL: &str = "
    alter table s0000_g1.log set (autovacuum_enabled = false);
    insert into s0000_g1.log (namespace, key, value, version, created_at, updated_at)
    select case when i % 2 = 0 then 'app' else 'other' || i % 10 end, lpad(i::text, 6, '0'), repeat('x', 100), 1, t, t
      from generate_series(0, {live} - 1) as i,
           lateral (select timestamptz '2026-01-01 00:00Z' + i / 10 * interval '1 s' as t) as created;
    insert into s0000_g1.log (namespace, key, version, created_at, updated_at, expires_at)
    select 'old', i, 1, t, t, t + interval '1 day'
      from generate_series(1, {expired}) as i,
           lateral (select timestamptz '2025-01-01 00:00Z' + i * interval '1 s' as t) as created;
    insert into s0000_g1.searchable (namespace, key, version, created_at, updated_at, expires_at)
    values ('old', 'indexed', 1, now(), now(), now());
    analyze s0000_g1.log;
    select pg_stat_force_next_flush()";

/// The cumulative statistics of one index.
#[derive(Debug, Clone, Copy)]
struct IndexUsage {
    scans: usize,
    entries: usize,
    blocks: usize,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_read_and_expired_without_rescanning() {
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("event_log").workers(1) }).await;
    let (client, dsn) = (cluster.client(), cluster.layout().workers[0].owner_dsn());
    client.put("/v1/collections/log", &json!({"ttl_seconds": 86_400})).await.expect(201);
    client.put("/v1/collections/searchable", &json!({"text_index": {}})).await.expect(201);
    // An old snapshot, such as a backup's, keeps the index entries of deleted rows alive.
    let snapshot = SqlSession::open(&dsn).await;
    snapshot.run("set idle_in_transaction_session_timeout = 0").await;
    snapshot.run("begin isolation level repeatable read; select 1").await;
    let fill = FILL_SQL.replace("{live}", &LIVE_ROWS.to_string()).replace("{expired}", &EXPIRED_ROWS.to_string());
    sql::rows(&dsn, &fill).await;

    check_one_namespace(&client, &dsn).await;
    check_all_namespaces(&client, &dsn).await;
    check_appends(&client).await;
    check_expiry(&client, &dsn).await;
    drop(snapshot);
    cluster.finish(&[]).await;
}

/// Reads a range in both directions. Each page must start at its cursor, not at the range's bound.
async fn check_one_namespace(client: &TestClient, dsn: &str) {
    let before = index_usage(dsn, "_log_created", 0).await;
    let range = json!({"gte": "2026-01-01T00:00:01Z", "lt": "2026-01-01T01:39:59Z"});
    let mut expected: Vec<usize> = (10..LIVE_ROWS - 10).step_by(2).collect();
    let pages = expected.len().div_ceil(1_000);
    for order in ["created_at:asc", "created_at:desc"] {
        let body = json!({"namespace": "app", "order": order, "limit": 1_000});
        assert!(read_range(client, body, &range).await == expected, "wrong events in order {order}");
        expected.reverse();
    }
    let blocks = index_usage(dsn, "_log_created", before.scans + 2 * pages).await.blocks - before.blocks;
    // This takes about 800 blocks, and 4,500 if the descending pages start at the bound.
    assert!(blocks < 2_000, "{blocks} index blocks were read");
}

/// Reads a range across namespaces. Each page must scan the time index, and not the whole range.
async fn check_all_namespaces(client: &TestClient, dsn: &str) {
    let before = index_usage(dsn, "_log_time", 0).await;
    let range = json!({"gte": "2026-01-01T00:01:40Z", "lt": "2026-01-01T00:05:00Z"});
    // Events of the same second are ordered by namespace.
    let mut expected: Vec<usize> = (1_000..3_000).collect();
    expected.sort_by_key(|i| (i / 10, if i % 2 == 1 { i % 10 } else { 0 }));
    let pages = expected.len().div_ceil(101);
    for order in ["created_at:asc", "created_at:desc"] {
        let body = json!({"all": true, "order": order, "limit": 101});
        assert!(read_range(client, body, &range).await == expected, "wrong events in order {order}");
        expected.reverse();
    }
    let entries = index_usage(dsn, "_log_time", before.scans + 2 * pages).await.entries - before.entries;
    assert!(entries < 5 * expected.len(), "{entries} index entries were read");
}

async fn check_appends(client: &TestClient) {
    let append = |events: &[(&str, &str)]| {
        let entries: Vec<Value> =
            events.iter().map(|(key, value)| json!({"namespace": "new", "key": key, "value": value})).collect();
        json!({"mode": "insert_only", "entries": entries})
    };
    client.post(ENTRIES_PATH, &append(&[("1", "first")])).await.expect(200);
    client.post(ENTRIES_PATH, &append(&[("1", "forged"), ("2", "second")])).await.expect(207);
    let first = client.get("/v1/collections/log/namespaces/new/entries/1").await.expect(200).json();
    assert_eq!(first["value"], "first");
    assert!(first["expires_at"].is_string(), "{first}");
}

async fn check_expiry(client: &TestClient, dsn: &str) {
    let expired = "select (select count(*) from s0000_g1.log where namespace = 'old') \
                   + (select count(*) from s0000_g1.searchable)";
    poll::until("the expired rows to be deleted", WAIT_TIMEOUT, async || {
        let remaining = sql::rows(dsn, expired).await;
        if remaining == ["0"] { Ok(()) } else { Err(format!("{remaining:?} remain")) }
    })
    .await;
    let entries = index_usage(dsn, "_log_expires", EXPIRED_ROWS / 1_000 + 1).await.entries;
    assert!(entries < 2 * EXPIRED_ROWS, "{entries} index entries were read");
    let count = client.post(&format!("{ENTRIES_PATH}/count"), &json!({})).await.expect(200).json();
    assert_eq!(count["count"], LIVE_ROWS + 2);
    // Only the collection with an index in the agent needs tombstones.
    assert_eq!(sql::rows(dsn, "select key from atoll.deleted_rows limit 5").await, ["indexed"]);
}

/// Follows the cursor through a range of `created_at`, and returns the event numbers.
async fn read_range(client: &TestClient, mut body: Value, range: &Value) -> Vec<usize> {
    body["filter"] = json!({"must": [{"field": "created_at", "range": range}]});
    body["include"] = json!([]);
    let mut events = Vec::new();
    loop {
        let page = client.post(&format!("{ENTRIES_PATH}/list"), &body).await.expect(200).json();
        for entry in page["entries"].as_array().unwrap() {
            events.push(entry["key"].as_str().unwrap().parse().unwrap());
        }
        if page["next_cursor"].is_null() {
            return events;
        }
        assert!(events.len() <= LIVE_ROWS, "the cursor does not advance");
        body["cursor"] = page["next_cursor"].clone();
    }
}

/// Returns an index's statistics once they include `min_scans`. An idle backend reports late.
async fn index_usage(dsn: &str, index: &str, min_scans: usize) -> IndexUsage {
    let statement = format!(
        "select unnest(array[idx_scan, idx_tup_read, idx_blks_hit + idx_blks_read]) from pg_stat_user_indexes as s \
         join pg_statio_user_indexes using (indexrelid) where s.indexrelname = '{index}'"
    );
    poll::until(&format!("{min_scans} scans of {index}"), WAIT_TIMEOUT, async || {
        let values: Vec<usize> = sql::rows(dsn, &statement).await.iter().map(|value| value.parse().unwrap()).collect();
        let usage = IndexUsage { scans: values[0], entries: values[1], blocks: values[2] };
        if usage.scans >= min_scans { Ok(usage) } else { Err(format!("{usage:?}")) }
    })
    .await
}
