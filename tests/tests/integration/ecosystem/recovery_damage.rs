//! Verifies that base backups with corrupt pages or missing files do not count as good.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::recovery::{read_entries, wait_until_archived, write_entries};
use cluster_tests::cluster::standbys::PRIMARY_LOSS_LOGS;
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::support::poll;
use cluster_tests::support::processes::{self, binary_path};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use rustix::process::Signal;
use serde_json::json;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(120);
const MANIFEST_FILE: &str = "backup.manifest";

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

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn backup_that_a_replaced_primary_finishes_is_deleted() {
    let options = ClusterOptions::new("recovery_overtaken").workers(3).replicas(3).shards(1).archived();
    // With the default timeout, an overloaded machine can cause a failover before the test pauses the agent.
    let options = options.env("ATOLL__FAILOVER__TIMEOUT_MS", "12000");
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    standbys::wait_until_healthy(&client).await;
    write_entries(&client, "c", 0..40, "archived").await;
    let entries = read_entries(&client, "c").await;

    let stanza = wait_until_archived(&client).await.groups.remove(0).status.unwrap().stanza.unwrap();
    let stanza_dir = cluster.archive_dir().join("backup").join(stanza);
    let primary = standbys::primary(&client, "g1").await;
    let agent = cluster.layout().workers.into_iter().find(|worker| worker.name == primary).unwrap().agent_pid;

    let (backup_dir, pgbackrest) = pause_a_full_backup(&client, &stanza_dir, agent).await;
    processes::signal(agent, Signal::STOP);
    poll::until("the new primary to delete the unfinished backup's files", TIMEOUT, async || {
        if backup_dir.join("bundle/1").exists() { Err(String::new()) } else { Ok(()) }
    })
    .await;

    processes::signal(pgbackrest, Signal::CONT);
    processes::wait_for_exit(&[pgbackrest]).await;
    assert!(backup_dir.join(MANIFEST_FILE).exists(), "the old primary's backup has failed");
    processes::signal(agent, Signal::CONT);
    standbys::wait_until_healthy(&client).await;

    CommandLine::new(client.base_url()).run(&["backup", "base"]).await.expect(0);
    findings::wait_for_none(&client).await;
    assert!(!backup_dir.exists());

    wait_until_archived(&client).await;
    let archive_logs = ["deleted an incomplete base backup", "the archive failed its verification"];
    cluster.destroy(&[&archive_logs[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
    cluster.restore("latest").await;
    assert_eq!(read_entries(&client, "c").await, entries);
    cluster.finish(&[]).await;
}

#[tokio::test]
#[ignore = "needs pgBackRest"]
async fn backup_that_loses_files_while_it_runs_is_deleted_and_repeated() {
    let options = ClusterOptions::new("recovery_incomplete").workers(1).shards(1).archived();
    let mut cluster = Cluster::start(options.short_intervals()).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 2})).await.expect(201);
    write_entries(&client, "c", 0..40, "archived").await;
    let entries = read_entries(&client, "c").await;

    let stanza = wait_until_archived(&client).await.groups.remove(0).status.unwrap().stanza.unwrap();
    let stanza_dir = cluster.archive_dir().join("backup").join(stanza);
    let agent = cluster.layout().workers.remove(0).agent_pid;

    // A former primary's expiry deletes the files of an unfinished backup.
    let (backup_dir, pgbackrest) = pause_a_full_backup(&client, &stanza_dir, agent).await;
    fs::remove_file(backup_dir.join("bundle/1")).unwrap();
    processes::signal(pgbackrest, Signal::CONT);

    let label = backup_dir.file_name().unwrap().to_str().unwrap();
    poll::until("a later backup", TIMEOUT, async || {
        let labels = backup_labels(&client).await;
        if labels.iter().any(|other| other.as_str() > label) { Ok(()) } else { Err(format!("{labels:?}")) }
    })
    .await;
    assert!(!backup_dir.exists());
    findings::wait_for_none(&client).await;

    wait_until_archived(&client).await;
    cluster.destroy(&["deleted an incomplete base backup", "lost files while it ran"]).await;
    cluster.restore("latest").await;
    assert_eq!(read_entries(&client, "c").await, entries);
    cluster.finish(&[]).await;
}

/// Starts backups until one is paused between its first bundle and its manifest. Returns its directory and
/// the ID of its pgBackRest process.
async fn pause_a_full_backup(client: &TestClient, stanza_dir: &Path, agent: u32) -> (PathBuf, u32) {
    let list = || fs::read_dir(stanza_dir).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
    let is_backup = |pid: &u32| {
        let arguments = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        arguments.contains("\0backup\0")
    };

    poll::until("a backup to be paused", TIMEOUT, async || {
        wait_until_archived(client).await;
        let earlier = list();
        client.post("/v1/admin/archive/backups", &json!({"full": true})).await.expect(200);

        // A backup of this size takes less than a second, so the loop does not sleep.
        let deadline = Instant::now() + TIMEOUT;
        let directory = loop {
            assert!(Instant::now() < deadline, "no backup has started");
            if let Some(new) = list().into_iter().find(|path| !earlier.contains(path) && path.join("bundle/1").exists())
            {
                break new;
            }
        };

        let pgbackrest = processes::tree(agent).into_iter().find(is_backup).ok_or("the backup has ended")?;
        processes::signal(pgbackrest, Signal::STOP);
        if directory.join(MANIFEST_FILE).exists() {
            processes::signal(pgbackrest, Signal::CONT);
            return Err("the backup is complete".to_owned());
        }

        Ok((directory, pgbackrest))
    })
    .await
}

async fn backup_labels(client: &TestClient) -> Vec<String> {
    let overview = client.get("/v1/admin/archive").await.expect(200).json();
    let backups = overview["groups"][0]["status"]["backups"].as_array().unwrap();
    backups.iter().map(|backup| backup["label"].as_str().unwrap().to_owned()).collect()
}
