//! Verifies that an incomplete archive fails a restore, and that a broken repository is reported.

#![allow(clippy::unwrap_used)]

use atoll_proto::api::archive::ArchiveOverview;
use cluster_tests::api::findings;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::recovery::{find_segment, read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::support::poll;
use cluster_tests::support::processes::binary_path;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use jiff::Timestamp;
use serde_json::json;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;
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
    assert_verify_prints(&cluster, 1, &format!("/{segment}-")).await;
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

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn wal_that_no_survivor_has_leaves_the_restorable_range() {
    let options = ClusterOptions::new("recovery_lost_wal").workers(3).replicas(3).shards(1).archived();
    let mut cluster = Cluster::start(options).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    standbys::wait_until_healthy(&client).await;
    wait_until_archived(&client).await;

    let primary = standbys::primary(&client, "g1").await;
    let workers = cluster.layout().workers.into_iter();
    let (primaries, survivors): (Vec<_>, Vec<_>) = workers.partition(|worker| worker.name == primary);
    let dsn = primaries[0].owner_dsn();

    fs::set_permissions(cluster.archive_dir(), Permissions::from_mode(0o000)).unwrap();
    write_entries(&client, "c", 0..30, "first").await;
    let segment = sql::rows(&dsn, "select pg_walfile_name(pg_switch_wal())").await.remove(0);
    write_entries(&client, "c", 20..50, "second").await;
    let after_gap_unix_ms = Timestamp::now().as_millisecond();

    // The standbys lack the unarchived segment, as they do after a newer base backup or a rewind.
    sql::rows(&dsn, "checkpoint").await;
    let checkpoint = "select redo_lsn from pg_control_checkpoint()";
    let redo_lsn = sql::rows(&dsn, checkpoint).await;
    for standby in &survivors {
        poll::until("a restart point after the segment", Duration::from_secs(60), async || {
            sql::rows(&standby.socket_dsn(), "checkpoint").await;
            let reached = sql::rows(&standby.socket_dsn(), checkpoint).await;
            if reached == redo_lsn { Ok(()) } else { Err(format!("{reached:?} of {redo_lsn:?}")) }
        })
        .await;
        fs::remove_file(standby.data_dir.join("pg_wal").join(&segment)).unwrap();
    }

    cluster.kill_worker(&primaries[0]).await;
    fs::set_permissions(cluster.archive_dir(), Permissions::from_mode(0o750)).unwrap();
    let overview = wait_until_archived(&client).await;
    assert!(overview.restorable_from_unix_ms.unwrap() > after_gap_unix_ms, "{overview:?}");

    let entries = read_entries(&client, "c").await;
    assert_eq!(entries.len(), 50);

    let archive_logs = ["WAL is not being archived", "failed to update the backup repository", "did not archive WAL"];
    cluster.destroy(&[&WORKER_LOSS_LOGS[..], &standbys::PRIMARY_LOSS_LOGS, &archive_logs].concat()).await;
    cluster.restore("latest").await;
    assert_eq!(read_entries(&client, "c").await, entries);
    cluster.finish(&[]).await;
}

async fn assert_verify_prints(cluster: &Cluster, exit_code: i32, fragment: &str) {
    let mut command = Command::new(binary_path("atoll-agent"));
    command.args(["backups", "--verify", "--config"]).arg(cluster.dev_dir().join("config/w1.toml"));
    let output = command.output().await.unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.code() == Some(exit_code) && text.contains(fragment), "{}: {text}", output.status);
}
