//! Verifies restores to `latest` from archives that end at different times, and that a move never drops
//! the only archived copy of a shard.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::recovery::{other_group, read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::reshard::ReshardRequest;
use cluster_tests::cluster::{moves, reshard};
use cluster_tests::faults::injectors::Failpoint;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use jiff::Timestamp;
use serde_json::json;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
const ARCHIVE_FAILURE_LOGS: [&str; 2] = ["WAL is not being archived", "failed to update the backup repository"];

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn restore_reports_a_group_whose_archive_ended_early() {
    let mut cluster = start_with_entries("recovery_spread").await;
    let client = cluster.client();
    let atoll = CommandLine::new(client.base_url());
    let lagging = reshard::placements(&client).await[&1].group.clone();

    let wal_dir = wal_dir(&cluster, &lagging);
    set_writable(&wal_dir, false);
    findings::wait_for(&client, "archive-failing", &[&lagging]).await;
    // This exceeds the archive timeout of 3 s and the allowed delay of 5 s.
    let later_unix_ms = Timestamp::now().as_millisecond() + 9_000;
    write_entries(&client, "c", 40..80, "partly lost").await;
    wait_until_other_group_has_archived(&client, &lagging, later_unix_ms).await;

    cluster.destroy(&ARCHIVE_FAILURE_LOGS).await;
    set_writable(&wal_dir, true);
    cluster.restore("latest").await;

    let output = fs::read_to_string(cluster.scratch_dir().join("dev.err")).unwrap();
    assert!(output.contains("LAST RESTORED COMMIT"), "{output}");
    assert!(output.contains(&format!("warning: group {lagging} may have lost")), "{output}");
    atoll.run(&["backup", "status"]).await.expect(0).expect_stdout(&["to latest", "LAST RESTORED COMMIT"]);
    findings::wait_for(&client, "writes-lost", &[&lagging, "its archive ended", "shards: 1"]).await;

    atoll.run(&["group", "acknowledge-loss", &lagging]).await.expect(0);
    let remaining = findings::list(&client).await;
    assert!(remaining.iter().all(|finding| finding["code"] != "writes-lost"), "{remaining:?}");
    cluster.finish(&["archive ended early"]).await;
}

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn source_keeps_a_shard_until_the_target_has_archived_it() {
    let mut cluster = start_with_entries("recovery_move").await;
    let client = cluster.client();
    let entries = read_entries(&client, "c").await;
    let target = other_group(&client, 0).await;
    let wal_dir = wal_dir(&cluster, target);

    // The archive fails after the copy was archived, so only the cleanup can wait.
    let failpoint = Failpoint::arm(&cluster, "record-catching-up");
    let id = moves::start(&client, 0, target).await;
    failpoint.wait_until_reached(TIMEOUT).await.unwrap();
    set_writable(&wal_dir, false);
    findings::wait_for(&client, "archive-failing", &[target]).await;
    failpoint.release();
    assert_eq!(moves::wait_until_finished(&client, id).await["phase"], "done");
    findings::wait_for(&client, "move-cleanup-pending", &["shard 0"]).await;

    let split = ReshardRequest::split(1).to(target).start(&client).await;
    let split = moves::wait_until_finished(&client, split).await;
    assert!(split["error"].as_str().is_some_and(|error| error.contains("cannot archive the shard")), "{split}");

    wait_until_other_group_has_archived(&client, target, Timestamp::now().as_millisecond()).await;
    cluster.destroy(&ARCHIVE_FAILURE_LOGS).await;
    set_writable(&wal_dir, true);
    cluster.restore("latest").await;
    assert_eq!(read_entries(&client, "c").await, entries);
    cluster.finish(&["archive ended early"]).await;
}

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn failed_restore_to_latest_names_a_time_that_works() {
    let mut cluster = start_with_entries("recovery_latest").await;
    let client = cluster.client();
    let expected = read_entries(&client, "c").await;
    let target = other_group(&client, 0).await;
    let wal_dir = wal_dir(&cluster, target);
    wait_until_archived(&client).await;
    let files_before_move = list_dir(&wal_dir);

    let id = moves::start(&client, 0, target).await;
    reshard::wait_until_done(&client, id).await;
    moves::wait_for_cleanup(&cluster, &client).await;

    // The source has no shard now, so the cluster's restorable range does not depend on its archive.
    wait_until_other_group_has_archived(&client, target, Timestamp::now().as_millisecond() + 1).await;
    cluster.destroy(&[]).await;
    for file in list_dir(&wal_dir).iter().filter(|file| !files_before_move.contains(file)) {
        fs::remove_file(file).unwrap();
    }

    let output = cluster.restore_and_fail("latest").await;
    let (_, rest) = output.split_once("all groups reach is ").unwrap_or_else(|| panic!("{output}"));
    cluster.restore(rest.split_once(',').unwrap().0).await;
    assert_eq!(read_entries(&client, "c").await, expected);
    cluster.finish(&[]).await;
}

/// Starts 2 groups with one shard each, and archives 40 entries of the collection `c`.
async fn start_with_entries(name: &'static str) -> Cluster {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new(name).workers(2).archived() };
    let cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();

    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    write_entries(&client, "c", 0..40, "archived").await;
    wait_until_archived(&client).await;
    cluster
}

/// Waits until the archive of the group other than `excluded` reaches a time.
async fn wait_until_other_group_has_archived(client: &TestClient, excluded: &str, unix_ms: i64) {
    poll::until("a group to archive later WAL", TIMEOUT, async || {
        let overview = client.get("/v1/admin/archive").await.expect(200).json();
        let other = overview["groups"].as_array().unwrap().iter().find(|group| group["group"] != excluded).unwrap();
        if other["status"]["archived_until_unix_ms"].as_i64() >= Some(unix_ms) {
            return Ok(());
        }
        // Each poll runs pgBackRest.
        tokio::time::sleep(Duration::from_secs(1)).await;
        Err(overview.to_string())
    })
    .await;
}

/// Returns the directory `archive/<stanza>/<version>/<timeline and log>`, which has a group's segments.
fn wal_dir(cluster: &Cluster, group: &str) -> PathBuf {
    let stanzas = list_dir(&cluster.archive_dir().join("archive"));
    let stanza = stanzas.iter().find(|path| path.to_string_lossy().ends_with(&format!("-{group}"))).unwrap();
    let version = list_dir(stanza).into_iter().find(|path| path.is_dir()).unwrap();
    version.join("0000000100000000")
}

fn list_dir(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn set_writable(directory: &Path, is_writable: bool) {
    fs::set_permissions(directory, Permissions::from_mode(if is_writable { 0o750 } else { 0o550 })).unwrap();
}
