//! Verifies row counts and the HNSW index after a switchover and a switch back.
//!
//! Rows that a worker replays as a standby do not appear in its PostgreSQL statistics. They must
//! still be counted once it is the primary again, and the index must stay ready.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::indexes;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{PRIMARY_LOSS_LOGS, primary, wait_until_healthy_with};
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::time::Duration;

const ROWS: usize = 2_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchback_counts_rows_replayed_as_standby() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("switchback_statistics") };
    let options = options.short_intervals();
    let cluster = Cluster::start(options.workers(2).replicas(2)).await;
    let (client, atoll) = (cluster.client(), CommandLine::new(cluster.client().base_url()));
    client.put("/v1/collections/c", &json!({"dimensions": 8, "index": {"kind": "hnsw"}})).await.expect(201);
    wait_until_healthy_with(&client, 2).await;
    let first_primary = primary(&client, "g1").await;
    import_and_index(&client, "early").await;
    // Wait for the statistics to settle. Otherwise their late update would trigger a recount and
    // hide a failure.
    let server = cluster.layout().workers.into_iter().find(|worker| worker.name == first_primary).unwrap();
    poll::until("the statistics to include all rows", WAIT_TIMEOUT, async || {
        let inserted =
            sql::rows(&server.dsn, "select n_tup_ins::text from pg_stat_user_tables where relname = 'c'").await;
        if inserted == [ROWS.to_string()] { Ok(()) } else { Err(format!("{inserted:?}")) }
    })
    .await;
    wait_for_row_count(&client, "a", ROWS + 1).await;

    atoll.run(&["group", "failover", "g1"]).await.expect(0);
    wait_until_healthy_with(&client, 2).await;
    import_and_index(&client, "meanwhile").await;
    atoll.run(&["group", "failover", "g1", "--to", &first_primary]).await.expect(0);
    wait_until_healthy_with(&client, 2).await;
    wait_for_row_count(&client, "b", 2 * ROWS + 2).await;
    assert_eq!(indexes::wait_until_ready(&client, "c").await["index_status"]["indexed_entries"], 2 * ROWS);
    cluster.finish(&[&PRIMARY_LOSS_LOGS[..], &WORKER_LOSS_LOGS].concat()).await;
}

async fn import_and_index(client: &TestClient, namespace: &str) {
    assert_eq!(client.import("c", indexes::random_entries(namespace, ROWS, 8)).await["written"], ROWS);
    indexes::wait_until_ready(client, "c").await;
}

/// Writes one row to a new collection, and waits until the shard reports `rows` rows in total. The
/// extra row proves that the count is fresh.
async fn wait_for_row_count(client: &TestClient, other_collection: &str, rows: usize) {
    client.put(&format!("/v1/collections/{other_collection}"), &json!({})).await.expect(201);
    client
        .put(&format!("/v1/collections/{other_collection}/namespaces/n/entries/k"), &json!({"value": "v"}))
        .await
        .expect(201);
    poll::until("a new row count", WAIT_TIMEOUT, async || {
        let response = client.get("/v1/admin/shards").await.expect(200).json();
        if response["shards"][0]["rows"] == rows { Ok(()) } else { Err(response.to_string()) }
    })
    .await;
}
