//! Verifies the atomicity and the size of idempotency records.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use futures::{StreamExt, stream};
use http::Method;
use serde_json::json;
use std::time::Duration;

/// A trigger function that fails like a statement timeout.
const CREATE_CANCEL: &str = "create function public.cancel() returns trigger language plpgsql as \
    $$ begin raise query_canceled; end $$";

const RECORDS_TABLE: &str = "s0000_g1._idempotency";
/// The size of a record with its index entries, as `atoll plan` assumes it.
const MAX_RECORD_BYTES: u64 = 250;
/// These writes allocate the pages that a table of any size has, such as the indexes' roots.
const WARM_UP_WRITES: u64 = 500;
const KEYED_WRITES: u64 = 3_000;
const WRITERS: usize = 4;

/// The commit is sent before the server has stored the record.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_rolled_back_if_its_outcome_cannot_be_recorded() {
    let cluster = Cluster::start(ClusterOptions::new("idempotency_record").workers(1).shards(1)).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].socket_dsn();
    sql::rows(&dsn, CREATE_CANCEL).await;

    for durability in ["quorum", "local"] {
        client.put(&format!("/v1/collections/{durability}"), &json!({"durability": durability})).await.expect(201);
        let shards = client.get("/v1/admin/shards").await.expect(200).json();
        let records = format!("{}._idempotency", shards["shards"][0]["schema"].as_str().unwrap());

        let path = entry_path(durability, "n", "k");
        let put = || client.request(Method::PUT, &path).header("idempotency-key", "1").json(&json!({"value": "v"}));

        let create =
            format!("create trigger cancel before update on {records} for each row execute function public.cancel()");
        sql::rows(&dsn, &create).await;
        put().send().await.expect(504);
        client.get(&path).await.expect(404);

        sql::rows(&dsn, &format!("drop trigger cancel on {records}")).await;
        put().send().await.expect(201);
        // A second execution would find the entry, and return 200.
        put().send().await.expect(201);
    }

    cluster.finish(&[r#""code":"deadline-exceeded""#]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn record_is_small_for_any_key_and_for_a_batch() {
    let cluster = Cluster::start(ClusterOptions::new("idempotency_size").shards(1)).await;
    let client = &cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();
    client.put("/v1/collections/notes", &json!({"durability": "ephemeral"})).await.expect(201);

    let write = |number: u64| async move {
        let request = if number.is_multiple_of(100) {
            let entries = Vec::from_iter((0..100).map(|i| json!({"namespace": "n", "key": format!("{number}-{i}")})));
            client.request(Method::POST, "/v1/collections/notes/entries").json(&json!({"entries": entries}))
        } else {
            client.request(Method::PUT, &entry_path("notes", "n", &number.to_string())).json(&json!({"value": "v"}))
        };

        let response = request.header("idempotency-key", format!("{number:0>255}")).send().await;
        assert!(matches!(response.status, 200 | 201), "{}", response.text());
    };

    stream::iter(0..WARM_UP_WRITES).for_each_concurrent(WRITERS, write).await;
    let initial_bytes = records_bytes(&dsn).await;

    stream::iter(WARM_UP_WRITES..KEYED_WRITES).for_each_concurrent(WRITERS, write).await;

    let count = sql::rows(&dsn, &format!("select count(*) from {RECORDS_TABLE}")).await;
    assert_eq!(count, [KEYED_WRITES.to_string()]);

    let record_bytes = (records_bytes(&dsn).await - initial_bytes) / (KEYED_WRITES - WARM_UP_WRITES);
    println!("a record takes {record_bytes} bytes");
    assert!(record_bytes <= MAX_RECORD_BYTES, "a record takes {record_bytes} bytes");

    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_count_in_the_bytes_of_their_shard() {
    let cluster = Cluster::start(ClusterOptions::new("idempotency_bytes").shards(1)).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();
    client.put("/v1/collections/notes", &json!({})).await.expect(201);

    let insert = format!("insert into {RECORDS_TABLE} select gen_random_uuid(), '' from generate_series(1, 10000)");
    sql::rows(&dsn, &insert).await;
    let expected_bytes = records_bytes(&dsn).await;

    poll::until("the shard's size to include the records", Duration::from_secs(60), async || {
        let shards = client.get("/v1/admin/shards").await.expect(200).json();
        let shard = &shards["shards"][0];

        let is_measured = shard["bytes"].as_u64() > Some(expected_bytes) && shard["rows"] == 0;
        if is_measured { Ok(()) } else { Err(shard.to_string()) }
    })
    .await;

    let collection = client.get("/v1/collections/notes").await.expect(200).json();
    assert!(collection["bytes"].as_u64().unwrap() < expected_bytes, "{collection}");

    cluster.finish(&[]).await;
}

/// Returns the size of the records' table and its indexes.
async fn records_bytes(dsn: &str) -> u64 {
    let rows = sql::rows(dsn, &format!("select pg_total_relation_size('{RECORDS_TABLE}')")).await;
    rows[0].parse().unwrap()
}
