//! Verifies that a worker without standbys does not lose rows unnoticed.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::api::findings;
use cluster_tests::cluster::recovery::write_entries;
use cluster_tests::cluster::sql;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::fs;
use std::process::Command;

#[tokio::test]
async fn restored_snapshot_is_an_error_until_it_is_acknowledged() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("restored_snapshot").workers(1) };
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    write_entries(&client, "c", 0..20, "in the snapshot").await;

    let worker_dir = cluster.dev_dir().join("w1");
    let snapshot = cluster.scratch_dir().join("snapshot");
    cluster.kill_all().await;
    assert!(Command::new("cp").args(["-a", path_arg(&worker_dir), path_arg(&snapshot)]).status().unwrap().success());

    // The restart makes the catalog record a position after these writes.
    cluster.start_all().await;
    write_entries(&client, "c", 20..40, "lost").await;
    cluster.kill_all().await;
    cluster.start_all().await;
    client.put("/v1/collections/after_crash", &json!({})).await.expect(201);
    assert!(!has_loss(&client).await, "a crash loses no flushed WAL");

    cluster.kill_all().await;
    fs::remove_dir_all(&worker_dir).unwrap();
    fs::rename(&snapshot, &worker_dir).unwrap();
    cluster.start_all().await;
    let finding = findings::wait_for(&client, "writes-lost", &["group g1", "went back", "shards: 0, 1"]).await;
    assert_eq!(finding["severity"], "error");

    write_entries(&client, "c", 20..60, "written again").await;
    atoll.run(&["doctor"]).await.expect(1).expect_stdout(&["acknowledge-loss"]);
    atoll.run(&["group", "acknowledge-loss", "g1"]).await.expect(0);
    assert!(!has_loss(&client).await);
    cluster.finish(&["recreated empty"]).await;
}

#[tokio::test]
async fn truncate_is_rejected() {
    let cluster = Cluster::start(ClusterOptions { shards: 1, ..ClusterOptions::new("truncate").workers(1) }).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    client.put("/v1/collections/units", &json!({"distribution": "reference"})).await.expect(201);
    write_entries(&client, "c", 0..20, "retained").await;

    let dsn = cluster.layout().workers[0].owner_dsn();
    for table in ["s0000_g1.c", "s0000_g1._idempotency", "atoll_reference.units"] {
        let error = sql::try_rows(&dsn, &format!("truncate {table}")).await.unwrap_err();
        assert!(error.contains("because Atoll manages it"), "{table}: {error}");
    }

    assert_eq!(client.export("c", None).await.len(), 20);
    cluster.finish(&[]).await;
}

async fn has_loss(client: &TestClient) -> bool {
    findings::list(client).await.iter().any(|finding| finding["code"] == "writes-lost")
}
