//! Verifies that cached plans look entries up by primary key, even if they were planned while the
//! table was so small that every access path cost about the same.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions};
use serde_json::json;
use std::time::Duration;

const KEYS: [&str; 3] = ["a", "b", "c"];
const ROUNDS: usize = 30;
const PRIMARY_KEY_SCANS: &str = "select sum(idx_scan) from pg_stat_user_indexes where indexrelname = '_c_pkey'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_plans_use_the_primary_key_on_a_tiny_table() {
    let cluster = Cluster::start(ClusterOptions::new("primary_key_lookup").workers(1)).await;
    let (client, dsn) = (cluster.client(), cluster.layout().workers[0].owner_dsn());
    client.put("/v1/collections/c", &json!({"dimensions": 1})).await.expect(201);
    let (path, entry) = (|key| entry_path("c", "n", key), json!({"vector": [1]}));
    // Use a single row. With more rows, the timestamp index no longer looks as cheap as the primary
    // key.
    client.put(&path("b"), &entry).await.expect(201);
    sql::rows(&dsn, "analyze").await;

    let ids = KEYS.map(|key| json!({"namespace": "n", "key": key}));
    for _ in 0..ROUNDS {
        client.get(&path("b")).await.expect(200);
        client.get(&path("bb")).await.expect(404);
        let found = client.post("/v1/collections/c/entries/get", &json!({"ids": ids})).await.expect(200).json();
        assert_eq!(found["entries"].as_array().unwrap().len(), 1);
        client.put(&path("b"), &entry).await.expect(200);
    }
    // A read scans the index once per ID. A write scans it twice: for the version and for a
    // conflict.
    let expected = ROUNDS * (2 + KEYS.len() + 2);
    poll::until("PostgreSQL to report a primary key scan for each lookup", Duration::from_secs(40), async || {
        let scans: usize = sql::rows(&dsn, PRIMARY_KEY_SCANS).await[0].parse().unwrap();
        if scans >= expected { Ok(()) } else { Err(format!("{scans} of {expected}")) }
    })
    .await;
    cluster.finish(&[]).await;
}
