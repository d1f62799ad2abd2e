//! Verifies that base backups with corrupt pages or missing files do not count as good.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::recovery::{read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::sql;
use cluster_tests::support::processes::binary_path;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use tokio::process::Command;

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn corrupt_backup_is_reported_and_expires_no_clean_one() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("recovery_corrupt").workers(1).archived() };
    // Each clean full backup expires all earlier ones.
    let options = options
        .env("ATOLL_AGENT__ARCHIVE__OPTIONS__REPO1_RETENTION_FULL_TYPE", "count")
        .env("ATOLL_AGENT__ARCHIVE__RETENTION_DAYS", "1");
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    client.put("/v1/collections/c", &json!({"dimensions": 2, "index": {"kind": "none"}})).await.expect(201);
    write_entries(&client, "c", 0..40, "clean").await;
    let entries = read_entries(&client, "c").await;
    atoll.run(&["backup", "base", "--full"]).await.expect(0);
    let clean = backup_labels(&client).await;
    assert_eq!(clean.len(), 1, "the first backup has expired");

    let worker = cluster.layout().workers.remove(0);
    let dsn = worker.owner_dsn();
    let table_file = sql::rows(&dsn, "checkpoint; select pg_relation_filepath('s0000_g1.c')").await.remove(0);
    cluster.kill_all().await;
    let file = File::options().write(true).open(worker.data_dir.join(table_file)).unwrap();
    file.write_all_at(b"XXXXXXXX", 8_000).unwrap();
    cluster.start_all().await;

    sql::try_rows(&dsn, "select max(value) from s0000_g1.c").await.unwrap_err();
    findings::wait_for(&client, "data-corrupt", &["worker w1", "invalid checksums"]).await;
    atoll.run(&["backup", "base", "--full"]).await.expect(1).expect_stderr(&["invalid checksums"]);
    findings::wait_for(&client, "base-backup-damaged", &["group g1", "invalid checksums"]).await;
    assert!(backup_labels(&client).await.starts_with(&clean));

    let mut verify = Command::new(binary_path("atoll-agent"));
    verify.args(["backups", "--verify", "--config"]).arg(cluster.dev_dir().join("config/w1.toml"));
    let errors = String::from_utf8(verify.output().await.unwrap().stderr).unwrap();
    assert!(errors.contains("invalid checksums"), "{errors}");

    wait_until_archived(&client).await;
    cluster.destroy(&["invalid checksums", "invalid page", "page verification failed"]).await;
    cluster.restore("latest").await;
    assert_eq!(read_entries(&client, "c").await, entries, "the restore starts from the clean backup");
    cluster.finish(&[]).await;
}

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn deleted_backup_leaves_the_range_and_is_replaced() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("recovery_deleted").workers(1).archived() };
    let cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();

    // The second deletion leaves the manifest, so pgBackRest itself would build on that backup.
    for deleted in ["", "bundle"] {
        let mut overview = wait_until_archived(&client).await;
        let status = overview.groups.remove(0).status.unwrap();
        let label = &status.backups[0].label;
        let backup_dir = cluster.archive_dir().join("backup").join(status.stanza.unwrap()).join(label);
        fs::remove_dir_all(backup_dir.join(deleted)).unwrap();

        let after = client.get("/v1/admin/archive").await.expect(200).json();
        assert_ne!(after["restorable_from_unix_ms"].as_i64(), overview.restorable_from_unix_ms, "{after}");
        findings::wait_for(&client, "base-backup-damaged", &["lacks files", label]).await;
    }

    let overview = wait_until_archived(&client).await;
    let backups = &overview.groups[0].status.as_ref().unwrap().backups;
    assert!(backups.len() == 1 && backups[0].full, "{backups:?}");
    // A deletion can coincide with the verification that follows a backup.
    cluster.finish(&["the archive failed its verification"]).await;
}

async fn backup_labels(client: &TestClient) -> Vec<String> {
    let overview = client.get("/v1/admin/archive").await.expect(200).json();
    let backups = overview["groups"][0]["status"]["backups"].as_array().unwrap();
    backups.iter().map(|backup| backup["label"].as_str().unwrap().to_owned()).collect()
}
