//! Verifies that a client which stops reading holds no snapshot, so that vacuum can remove the dead rows
//! of other tenants.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::entries::entry_path;
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::workload::slow_export::SlowExport;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use serde_json::{Value, json};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
/// With 20 kB each, these entries exceed the connection buffers.
const ENTRIES: usize = 1_200;
const SNAPSHOT_HOLDERS_SQL: &str =
    "select query from pg_stat_activity where application_name = 'atoll' and backend_xmin is not null";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_export_holds_no_snapshot_and_sends_each_entry_once() {
    let cluster = start_filled("stalled_export").await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();

    let export = SlowExport::open(&client, "/v1/collections/docs/export?namespace=a").await;
    SlowExport::wait_until_stalled(&dsn).await;
    assert_vacuum_is_not_delayed(&client, &dsn).await;
    change_first_and_last_entry(&client).await;

    let entries = export.finish().await.unwrap();
    let keys: Vec<&str> = entries.iter().map(|entry| entry["key"].as_str().unwrap()).collect();
    assert!(keys == (0..ENTRIES).map(key).collect::<Vec<_>>(), "got {} entries", keys.len());
    assert!(entries[0]["value"] != "changed");
    assert!(entries[ENTRIES - 1]["value"] == "changed", "the export read ahead of its client");
    cluster.finish(&[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_backup_releases_its_snapshot_and_stays_consistent() {
    let cluster = start_filled("stalled_backup").await;
    let client = cluster.client();
    let dsn = cluster.layout().workers[0].owner_dsn();

    let backup = SlowExport::start_backup(&client).await;
    change_first_and_last_entry(&client).await;
    assert_vacuum_is_not_delayed(&client, &dsn).await;

    let lines = backup.finish().await.unwrap();
    assert_eq!(lines.last().unwrap(), &json!({"end": {"entries": ENTRIES}}));
    let unchanged = lines.iter().filter(|line| line["written"]["version"] == 1);
    let keys: Vec<&str> = unchanged.map(|line| line["entry"]["key"].as_str().unwrap()).collect();
    assert!(keys == (0..ENTRIES).map(key).collect::<Vec<_>>(), "got {} unchanged entries", keys.len());
    cluster.finish(&[]).await;
}

async fn start_filled(name: &'static str) -> Cluster {
    // The idle timeout must not be what releases the snapshot.
    let options = ClusterOptions::new(name).shards(1).env("ATOLL__LIMITS__IDLE_MS", "600000");
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    for collection in ["docs", "hot"] {
        client.put(&format!("/v1/collections/{collection}"), &json!({})).await.expect(201);
    }

    let value = "tea ".repeat(5_000);
    let entry = |number| json!({"namespace": "a", "key": key(number), "value": value});
    let lines: String = (0..ENTRIES).map(|number| format!("{}\n", entry(number))).collect();
    assert_eq!(client.import("docs", lines).await["written"], ENTRIES);
    cluster
}

fn key(number: usize) -> String {
    format!("{number:04}")
}

async fn change_first_and_last_entry(client: &TestClient) {
    for number in [0, ENTRIES - 1] {
        client.put(&entry_path("docs", "a", &key(number)), &json!({"value": "changed"})).await.expect(200);
    }
}

/// Writes and deletes another tenant's entries. Vacuum must then truncate their table.
async fn assert_vacuum_is_not_delayed(client: &TestClient, dsn: &str) {
    poll::until("the coordinator to hold no snapshot", TIMEOUT, async || {
        let holders = sql::rows(dsn, SNAPSHOT_HOLDERS_SQL).await;
        if holders.is_empty() { Ok(()) } else { Err(holders.join("; ")) }
    })
    .await;

    let entries: Vec<Value> = (0..200).map(|number| json!({"namespace": "b", "key": key(number)})).collect();
    client.post("/v1/collections/hot/entries", &json!({"entries": entries})).await.expect(200);
    client.delete("/v1/collections/hot/namespaces/b").await.expect(200);

    poll::until("vacuum to remove the dead rows", TIMEOUT, async || {
        sql::rows(dsn, "vacuum s0000_g1.hot").await;
        let bytes = sql::rows(dsn, "select pg_relation_size('s0000_g1.hot')").await;
        if bytes == ["0"] { Ok(()) } else { Err(format!("the table has {bytes:?} bytes")) }
    })
    .await;
}
