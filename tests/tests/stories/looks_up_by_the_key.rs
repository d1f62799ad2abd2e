//! Plans that are kept reach an entry by the primary key, also those made while its table is so small that any way would do.

#![allow(clippy::unwrap_used)]

use cluster_tests::entries::entry_path;
use cluster_tests::{Cluster, ClusterOptions, poll, sql};
use serde_json::json;
use std::time::Duration;

const KEYS: [&str; 3] = ["a", "b", "c"];
const ROUNDS: usize = 30;
const SCANS: &str = "select sum(idx_scan) from pg_stat_user_indexes where indexrelname = '_c_pkey'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn looks_up_by_the_key() {
    let cluster = Cluster::start(ClusterOptions::new("looks_up_by_the_key").workers(1)).await;
    let (client, dsn) = (cluster.client(), cluster.layout().workers[0].owner_dsn());
    client.put("/v1/collections/c", &json!({"dimensions": 1})).await.expect(201);
    let (path, entry) = (|key| entry_path("c", "n", key), json!({"vector": [1]}));
    // Just one: with more, the index on times does not seem as cheap as the key.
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
    // One for each id that is read. A write looks for the version, and for a conflict.
    let wanted = ROUNDS * (2 + KEYS.len() + 2);
    poll::until("the server to tell of a scan of the key for each", Duration::from_secs(40), async || {
        let scans: usize = sql::rows(&dsn, SCANS).await[0].parse().unwrap();
        if scans >= wanted { Ok(()) } else { Err(format!("{scans} of {wanted}")) }
    })
    .await;
    cluster.finish(&[]).await;
}
