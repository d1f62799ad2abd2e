//! Verifies that the doctor names a shard whose large tenant was deleted, and that a compaction returns
//! its space while clients write and read.

#![allow(clippy::unwrap_used)]

use super::clients::{Model, Writer, parse_model, read_until};
use super::data::{self, COLLECTION, TENANT};
use atoll_proto::api::admin::{ShardInfo, ShardList};
use cluster_tests::api::findings;
use cluster_tests::cluster::reshard::{self, ReshardRequest};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::cell::Cell;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bloated_shard_is_reported_and_compacted_under_load() {
    const ROWS: u64 = 8_000;
    const REMAINING_ROWS: u64 = ROWS / 20;

    let cluster = Cluster::start(ClusterOptions::new("compaction").shards(1).without_cache().short_intervals()).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();
    let loaded = data::load(&client).await;

    // The remaining rows are spread over the file, so that VACUUM cannot truncate it.
    client.put("/v1/collections/large", &json!({"dimensions": 768})).await.expect(201);
    sql::rows(&dsn, &fill_sql("s0000_g1", "large", 768, ROWS, "case when i % 20 = 0 then 'stays' else 'big' end"))
        .await;
    let full = wait_for_rows(&client, loaded.len() as u64 + ROWS).await;
    assert!(full.reclaimable_bytes.unwrap() < full.bytes.unwrap() / 4, "{full:?}");

    client.delete("/v1/collections/large/namespaces/big").await.expect(200);
    let finding = findings::wait_for(&client, "shard-bloated", &["shard 0"]).await;
    assert!(finding["action"].as_str().unwrap().contains("`atoll shard compact 0`"), "{finding}");

    let stop = Cell::new(false);
    let coordinators = [cluster.client()];
    let operator = async {
        let arguments = ["shard", "compact", "0", "--max-write-pause-ms", "3000"];
        let output = CommandLine::new(client.base_url()).run(&arguments).await;
        stop.set(true);
        output.expect(0).expect_stdout(&["compaction of shard 0 (g1)"]);
    };
    let (written, (), ()) = tokio::join!(
        Box::pin(Writer::new(&coordinators, 1).run(&stop)),
        Box::pin(read_until(&stop, &coordinators, &loaded)),
        Box::pin(operator),
    );

    let mut expected: Model =
        loaded.into_iter().map(|entry| ((entry.namespace, entry.key), (entry.value, 1))).collect();
    expected.extend(written);
    assert_eq!(parse_model(&data::stored_entries(&client).await), expected);

    // A page holds 2 rows of 768 dimensions.
    let compacted = wait_for_rows(&client, expected.len() as u64 + REMAINING_ROWS).await;
    assert!(compacted.bytes.unwrap() < 2 * REMAINING_ROWS * 4_096 + MIB, "{compacted:?}");

    reshard::wait_for_cleanup(&cluster, &client).await;
    assert!(!findings::list(&client).await.iter().any(|finding| finding["code"] == "shard-bloated"));
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn estimate_is_close_to_the_compacted_size_for_every_row_layout() {
    let cluster = Cluster::start(ClusterOptions::new("compaction_estimate").shards(1).short_intervals()).await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();

    // Small rows, rows that waste half of a page, and vectors in the TOAST table.
    for (dimensions, rows) in [(3, 60_000), (1_024, 4_000), (3_072, 2_000)] {
        client.put("/v1/collections/e", &json!({"dimensions": dimensions})).await.expect(201);
        sql::rows(&dsn, &fill_sql(&current_schema(&client).await, "e", dimensions, rows, "'n' || i % 5 / 4")).await;
        client.delete("/v1/collections/e/namespaces/n0").await.expect(200);

        // The estimate follows PostgreSQL's cumulative statistics, so it can lag behind the row count.
        let before = poll::until("an estimate that includes the deletes", TIMEOUT, async || {
            let shard = wait_for_rows(&client, rows / 5).await;
            let is_mostly_free = shard.reclaimable_bytes.unwrap() > shard.bytes.unwrap() / 3 * 2;
            if is_mostly_free { Ok(shard) } else { Err(format!("{shard:?}")) }
        })
        .await;
        let estimate = before.bytes.unwrap() - before.reclaimable_bytes.unwrap();
        ReshardRequest::compact(0).run(&client).await;
        reshard::wait_for_cleanup(&cluster, &client).await;
        let actual = wait_for_rows(&client, rows / 5).await.bytes.unwrap();

        println!("{dimensions} dimensions: {before:?}, estimate {estimate}, actual {actual}");
        assert!((actual / 2..actual * 2).contains(&estimate), "{dimensions}: {estimate} for {actual}");
        client.delete("/v1/collections/e").await.expect(200);
    }

    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_keeps_an_isolated_namespace_out_of_its_shared_shard() {
    let cluster = Cluster::start(ClusterOptions::new("compaction_isolated").shards(1)).await;
    let client = cluster.client();
    data::load(&client).await;
    ReshardRequest::isolate(TENANT).run(&client).await;
    reshard::wait_for_cleanup(&cluster, &client).await;
    let before = data::stored_entries(&client).await;

    for shard in [0, 1] {
        ReshardRequest::compact(shard).run(&client).await;
    }

    data::assert_same(&data::stored_entries(&client).await, &before, "after the compactions");
    assert_eq!(reshard::namespace_shards(&client, COLLECTION, TENANT).await, [1]);
    client.post("/v1/admin/shards/9/compact", &json!({})).await.expect_problem(422, "validation-failed");

    reshard::wait_for_cleanup(&cluster, &client).await;
    cluster.finish(&[]).await;
}

/// Builds a statement that inserts `rows` rows. `namespace_sql` may use the row's number `i`.
fn fill_sql(schema: &str, collection: &str, dimensions: u32, rows: u64, namespace_sql: &str) -> String {
    format!(
        "insert into {schema}.{collection} (namespace, key, embedding, version, created_at, updated_at)
         select {namespace_sql}, md5(i::text), (array[i::real] || array_fill(1::real, array[{dimensions} - 1]))::vector,
                1, now(), now()
           from generate_series(1, {rows}) as i"
    )
}

async fn current_schema(client: &TestClient) -> String {
    reshard::placements(client).await[&0].schema.clone()
}

/// Returns the only shard once it has been counted with this many rows.
async fn wait_for_rows(client: &TestClient, rows: u64) -> ShardInfo {
    poll::until(&format!("a count of {rows} rows"), TIMEOUT, async || {
        let mut list: ShardList =
            serde_json::from_value(client.get("/v1/admin/shards").await.expect(200).json()).unwrap();
        let shard = list.shards.remove(0);
        if shard.rows == Some(rows) { Ok(shard) } else { Err(format!("{shard:?}")) }
    })
    .await
}
