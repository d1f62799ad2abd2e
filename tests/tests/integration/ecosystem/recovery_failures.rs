//! Verifies that an incomplete archive fails a restore, and that a broken repository is reported.

#![allow(clippy::unwrap_used)]

use atoll_proto::api::archive::ArchiveOverview;
use cluster_tests::api::findings;
use cluster_tests::cluster::recovery::{read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::sql;
use cluster_tests::support::processes::binary_path;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use jiff::Timestamp;
use serde_json::json;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tokio::process::Command;

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn missing_wal_fails_the_restore_until_it_is_replaced() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("recovery_gap").workers(2).archived() };
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    let stanza = wait_until_archived(&client).await.groups.remove(0).status.unwrap().stanza.unwrap();
    let worker = cluster.layout().workers.into_iter().find(|worker| stanza.ends_with(&worker.group)).unwrap();
    let segment = sql::rows(&worker.owner_dsn(), "select pg_walfile_name(pg_current_wal_insert_lsn())").await.remove(0);
    write_entries(&client, "c", 0..30, "first").await;
    wait_until_archived(&client).await;
    // These writes are in a later segment, which makes the deleted one a gap.
    write_entries(&client, "c", 20..50, "second").await;
    let (entries, target) = (read_entries(&client, "c").await, Timestamp::now().to_string());
    wait_until_archived(&client).await;
    let file = find_segment(&cluster.archive_dir().join("archive").join(&stanza), &segment).unwrap();
    let hidden = cluster.scratch_dir().join("segment");
    assert_verify_prints(&cluster, 0, "All files are valid").await;
    fs::rename(&file, &hidden).unwrap();
    assert_verify_prints(&cluster, 1, &format!("WAL segment {segment} of stanza {stanza} is missing")).await;
    fs::write(&file, "corrupt").unwrap();
    assert_verify_prints(&cluster, 1, "status: error").await;
    fs::rename(&hidden, &file).unwrap();
    cluster.destroy(&[]).await;

    let output = cluster.restore_and_fail(&Timestamp::now().to_string()).await;
    assert!(output.contains("before the target; choose an earlier time or `latest`"), "{output}");

    fs::rename(&file, &hidden).unwrap();
    for target in ["latest", target.as_str()] {
        let output = cluster.restore_and_fail(target).await;
        assert!(output.contains(&format!("WAL segment {segment} of stanza {stanza} is missing")), "{target}: {output}");
    }

    fs::rename(&hidden, &file).unwrap();
    cluster.restore(&target).await;
    assert_eq!(read_entries(&client, "c").await, entries);
    cluster.finish(&[]).await;
}

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn broken_repository_is_reported_until_it_is_repaired() {
    let options = ClusterOptions { shards: 1, ..ClusterOptions::new("recovery_broken").workers(1).archived() };
    let cluster = Cluster::start(options.short_intervals()).await;
    let (client, archive) = (cluster.client(), cluster.archive_dir());
    let atoll = CommandLine::new(client.base_url());
    wait_until_archived(&client).await;
    atoll.run(&["backup", "status"]).await.expect(0).expect_stdout(&["g1", "archiving", "restorable: from"]);

    fs::set_permissions(&archive, Permissions::from_mode(0o000)).unwrap();
    findings::wait_for(&client, "archive-failing", &["group g1", "Permission denied"]).await;
    atoll.run(&["doctor"]).await.expect(1).expect_stdout(&["fails to archive"]);
    atoll.run(&["backup", "status"]).await.expect_stdout(&["Permission denied"]);

    fs::set_permissions(&archive, Permissions::from_mode(0o750)).unwrap();
    wait_until_archived(&client).await;
    findings::wait_for_no_errors(&client).await;
    atoll.run(&["backup", "base"]).await.expect(0);
    let overview: ArchiveOverview = serde_json::from_value(atoll.json(&["backup", "base", "--full"]).await).unwrap();
    let backups = &overview.groups[0].status.as_ref().unwrap().backups;
    assert_eq!(backups.iter().map(|backup| backup.full).collect::<Vec<_>>(), [true, false, true]);
    cluster.finish(&["WAL is not being archived", "failed to update the backup repository"]).await;
}

async fn assert_verify_prints(cluster: &Cluster, exit_code: i32, fragment: &str) {
    let mut command = Command::new(binary_path("atoll-agent"));
    command.args(["backups", "--verify", "--config"]).arg(cluster.dev_dir().join("config/w1.toml"));
    let output = command.output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(exit_code) && text.contains(fragment), "{}: {text}", output.status);
}

/// Searches `directory` recursively for a segment's file, which is named `<segment>-<checksum>.zst`.
fn find_segment(directory: &Path, segment: &str) -> Option<PathBuf> {
    fs::read_dir(directory).ok()?.flatten().find_map(|entry| {
        let is_segment = entry.file_name().to_string_lossy().starts_with(&format!("{segment}-"));
        if is_segment { Some(entry.path()) } else { find_segment(&entry.path(), segment) }
    })
}
