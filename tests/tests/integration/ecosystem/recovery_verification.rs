//! Verifies that the agent finds damaged files in a real repository without being asked.

#![allow(clippy::unwrap_used)]

use atoll_proto::api::archive::ArchiveStatus;
use cluster_tests::api::findings;
use cluster_tests::cluster::recovery::{find_segment, read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::sql;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::fs;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const FAILED_CODE: &str = "archive-verification-failed";
const FAILED_LOG: &str = "the archive failed its verification";

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn corrupt_backup_file_is_an_error_until_a_full_backup_follows() {
    let mut cluster = Cluster::start(options("verify_backup")).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    let status = wait_until_verified(&cluster).await;

    let file = format!("{}/bundle/1", status.backups[0].label);
    corrupt(&cluster.archive_dir().join("backup").join(status.stanza.unwrap()).join(&file));
    atoll.run(&["backup", "base"]).await.expect(0);

    let finding = findings::wait_for(&client, FAILED_CODE, &["group g1", &file]).await;
    assert_eq!(finding["severity"], "error");
    assert_eq!(failed_gauge(&cluster).await, "1");
    atoll.run(&["doctor"]).await.expect(1).expect_stdout(&["atoll backup base --full"]);
    atoll.run(&["backup", "status"]).await.expect_stdout(&["failed its verification"]);

    atoll.run(&["backup", "base", "--full"]).await.expect(0);
    findings::wait_for_no_errors(&client).await;
    findings::wait_for(&client, FAILED_CODE, &[&file]).await;

    // The result is only in memory, so a restarted agent verifies again.
    cluster.kill_all().await;
    cluster.start_all().await;
    assert_eq!(findings::wait_for(&client, FAILED_CODE, &[&file]).await["severity"], "warning");
    cluster.finish(&[FAILED_LOG]).await;
}

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn restore_starts_from_the_backup_before_a_damaged_one() {
    let mut cluster = Cluster::start(options("verify_restore")).await;
    let client = cluster.client();
    wait_until_verified(&cluster).await;
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    write_entries(&client, "c", 0..30, "first").await;
    let entries = read_entries(&client, "c").await;

    CommandLine::new(client.base_url()).run(&["backup", "base", "--full"]).await.expect(0);
    let status = wait_until_archived(&client).await.groups.remove(0).status.unwrap();
    let stanza_dir = cluster.archive_dir().join("backup").join(status.stanza.unwrap());
    cluster.kill_all().await;
    corrupt(&stanza_dir.join(&status.backups[1].label).join("bundle/1"));
    cluster.start_all().await;

    // A request for the archive's status would start a replacement backup.
    let record = format!(r#""atoll-damaged":"{}""#, status.backups[1].label);
    poll::until("the record of the damage", TIMEOUT, async || {
        let records = fs::read_to_string(stanza_dir.join("backup.info")).unwrap();
        if records.contains(&record) { Ok(()) } else { Err(records) }
    })
    .await;

    cluster.destroy(&[FAILED_LOG]).await;
    cluster.restore("latest").await;
    assert_eq!(read_entries(&client, "c").await, entries);
    cluster.finish(&[]).await;
}

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn corrupt_or_missing_wal_is_reported_until_it_is_replaced() {
    let cluster = Cluster::start(options("verify_wal")).await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    let stanza = wait_until_verified(&cluster).await.stanza.unwrap();

    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    let dsn = cluster.layout().workers[0].owner_dsn();
    let segment = sql::rows(&dsn, "select pg_walfile_name(pg_current_wal_insert_lsn())").await.remove(0);
    write_entries(&client, "c", 0..30, "first").await;
    wait_until_archived(&client).await;

    let file = find_segment(&cluster.archive_dir().join("archive").join(stanza), &segment).unwrap();
    let original = fs::read(&file).unwrap();
    corrupt(&file);
    atoll.run(&["backup", "base"]).await.expect(0);
    assert_eq!(findings::wait_for(&client, FAILED_CODE, &[&segment]).await["severity"], "error");

    // `pgbackrest verify` does not notice a missing segment, but the listing of the files does.
    let hidden = cluster.scratch_dir().join("segment");
    fs::rename(&file, &hidden).unwrap();
    atoll.run(&["backup", "base"]).await.expect(0);
    findings::wait_for(&client, "base-backup-damaged", &["lacks valid WAL of group g1"]).await;

    fs::write(&hidden, original).unwrap();
    fs::rename(&hidden, &file).unwrap();
    atoll.run(&["backup", "base"]).await.expect(0);
    findings::wait_for_none(&client).await;
    assert_eq!(failed_gauge(&cluster).await, "0");
    cluster.finish(&[FAILED_LOG]).await;
}

fn options(name: &'static str) -> ClusterOptions {
    ClusterOptions::new(name).workers(1).shards(1).archived().short_intervals()
}

/// Waits for the verification that follows the first base backup, and checks that it has passed.
async fn wait_until_verified(cluster: &Cluster) -> ArchiveStatus {
    let client = cluster.client();
    let status = poll::until("the first verification", TIMEOUT, async || {
        let status = wait_until_archived(&client).await.groups.remove(0).status.unwrap();
        if status.verification.is_some() { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await;

    assert_eq!(status.verification.as_ref().unwrap().problem, None);
    status
}

async fn failed_gauge(cluster: &Cluster) -> String {
    let agent = TestClient::new(&format!("http://127.0.0.1:{}", cluster.first_port() + 100));
    let metrics = agent.get("/metrics").await.expect(200).text();
    let line = metrics.lines().find(|line| line.starts_with("atoll_agent_archive_verification_failed{")).unwrap();
    line.rsplit(' ').next().unwrap().to_owned()
}

/// Inverts 64 bytes in the middle of a file, whose size stays the same.
fn corrupt(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    for byte in &mut bytes[middle..middle + 64] {
        *byte = !*byte;
    }
    fs::write(path, bytes).unwrap();
}
