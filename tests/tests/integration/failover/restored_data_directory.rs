//! Verifies the detection of a data directory that was restored from an older snapshot and lacks
//! writes that its worker confirmed. Such a replica does not count toward choosing a primary, and
//! is replaced by a base backup once the group has a primary. If no other replica survives, an
//! operator can accept the loss and promote the restored replica.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::CommandLine;
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::standbys;
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, group, member_state_file, restore_nonce_count, wait_for_in_sync_count,
    wait_for_primary, wait_until_healthy, write_entries,
};
use cluster_tests::faults::injectors::kill_workers;
use cluster_tests::support::poll;
use cluster_tests::support::processes::copy_tree;
use cluster_tests::{Cluster, ClusterOptions, TestClient};
use http::Method;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_data_directory_is_detected_and_replaced() {
    let options =
        ClusterOptions::new("restored_data_directory").short_deadline().coordinators(3).workers(3).replicas(3);
    let mut cluster = Cluster::start(options.env("ATOLL__FAILOVER__NONCE_INTERVAL_SECONDS", "1")).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();

    // The 2 running workers both lack the latest writes. They would form a quorum and choose a
    // primary if the restore went undetected.
    let worker_dir = |worker: &WorkerLayout| worker.data_dir.parent().unwrap().to_owned();
    let [primary, standby, other] =
        restore_standby_from_snapshot(&mut cluster, &client, worker_dir, &mut acknowledged).await;
    cluster.start_member(&other);
    wait_until_flagged_as_restored(&client, &standby).await;
    let findings = client.get("/v1/admin/findings").await.expect(200).text();
    assert!(findings.contains("data-directory-restored"), "{findings}");
    cluster.start_member(&primary);
    wait_until_healthy(&client).await;
    assert_eq!(
        base_backup_count(&cluster, &standby),
        2,
        "expected one base backup on joining and one after the restore"
    );
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    // This time the other workers appear to be lost permanently, and only PostgreSQL's data
    // directory is restored, as from a backup.
    let in_snapshot = acknowledged.clone();
    let data_dir = |worker: &WorkerLayout| worker.data_dir.clone();
    let [primary, standby, other] =
        restore_standby_from_snapshot(&mut cluster, &client, data_dir, &mut acknowledged).await;
    wait_until_flagged_as_restored(&client, &standby).await;
    // Until the loss is accepted, the group has no primary, so its shards are unavailable.
    let late = client.request(Method::PUT, "/v1/collections/c/namespaces/n/entries/late");
    let late = late.header("x-timeout-ms", "500").json(&json!({"vector": [1, 1, 1]})).send().await;
    late.expect_problem(503, "shard-unavailable");
    let atoll = CommandLine::new(client.base_url());
    let accept = ["group", "accept-loss", "g1", "--survivor", &standby, "--yes"];
    atoll.run(&accept).await.expect(0);
    wait_for_primary(&client, "g1", &standby).await;
    cluster.start_member(&primary);
    cluster.start_member(&other);
    wait_until_healthy(&client).await;
    assert_no_lost_writes(&client, "c", &in_snapshot).await;
    let mut with_new_writes = acknowledged.clone();
    write_entries(&client, "c", &mut with_new_writes).await;
    let new_writes = with_new_writes.difference(&acknowledged).cloned();
    let acknowledged = in_snapshot.into_iter().chain(new_writes).collect();
    assert_no_lost_writes(&client, "c", &acknowledged).await;

    // Simulate a backup that restored PostgreSQL's data without the agent's member state file.
    let primary = standbys::primary(&client, "g1").await;
    let base_backups = base_backup_count(&cluster, &primary);
    kill_worker(&mut cluster, &primary).await;
    std::fs::remove_file(member_state_file(&worker_layout(&cluster, &primary))).unwrap();
    cluster.start_member(&primary);
    poll::until("another base backup", POLL_TIMEOUT, async || {
        let current = base_backup_count(&cluster, &primary);
        if current == base_backups + 1 {
            Ok(())
        } else {
            Err(format!("{base_backups} base backups before, {current} now"))
        }
    })
    .await;
    wait_until_healthy(&client).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster
        .finish(
            &[
                &[
                    "the data directory was restored from an older snapshot or backup",
                    "\"target\":\"openraft::",
                    r#""code":"shard-unavailable""#,
                ][..],
                &PRIMARY_LOSS_LOGS,
                &WORKER_LOSS_LOGS,
            ]
            .concat(),
        )
        .await;
}

/// Snapshots a standby's directory, then makes writes that only the primary and that standby
/// receive. Kills all 3 workers and restarts the standby from the snapshot. Returns the names of
/// the primary, the restored standby and the other standby.
async fn restore_standby_from_snapshot(
    cluster: &mut Cluster,
    client: &TestClient,
    select_directory: impl Fn(&WorkerLayout) -> PathBuf,
    acknowledged: &mut BTreeSet<String>,
) -> [String; 3] {
    let primary = standbys::primary(client, "g1").await;
    let standbys = other_workers(cluster, &primary);
    let [standby, other] = [&standbys[0], &standbys[1]].map(|worker| worker.name.clone());
    write_entries(client, "c", acknowledged).await;
    let directory = select_directory(&standbys[0]);
    let snapshot = cluster.scratch_dir().join("snapshot");
    kill_worker(cluster, &standby).await;
    copy_tree(&directory, &snapshot);
    let snapshot_nonces = restore_nonce_count(&standbys[0]);
    cluster.start_member(&standby);
    wait_until_healthy(client).await;
    // A replica generates a new random nonce whenever the catalog has recorded its current one. The
    // restore is detected only if the catalog's nonce is not in the snapshot, which takes 2 rounds.
    poll::until("restore nonces that are newer than the snapshot", POLL_TIMEOUT, async || {
        let current = restore_nonce_count(&standbys[0]);
        if current >= snapshot_nonces + 2 {
            Ok(())
        } else {
            Err(format!("{snapshot_nonces} nonces in the snapshot, {current} now"))
        }
    })
    .await;
    kill_worker(cluster, &other).await;
    wait_for_in_sync_count(client, "g1", 2).await;
    write_entries(client, "c", acknowledged).await;
    kill_worker(cluster, &primary).await;
    kill_worker(cluster, &standby).await;
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::rename(&snapshot, &directory).unwrap();
    cluster.start_member(&standby);
    [primary, standby, other]
}

fn other_workers(cluster: &Cluster, primary: &str) -> Vec<WorkerLayout> {
    cluster.layout().workers.into_iter().filter(|worker| worker.name != primary).collect()
}

fn worker_layout(cluster: &Cluster, name: &str) -> WorkerLayout {
    cluster.layout().workers.into_iter().find(|worker| worker.name == name).unwrap()
}

/// Kills a worker, whether `atoll dev` or the test started it.
async fn kill_worker(cluster: &mut Cluster, name: &str) {
    let worker = worker_layout(cluster, name);
    kill_workers(cluster, &[&worker]).await;
}

async fn wait_until_flagged_as_restored(client: &TestClient, worker: &str) {
    poll::until("the worker to be flagged as restored", POLL_TIMEOUT, async || {
        let group = group(client, "g1").await;
        let mut members = group["members"].as_array().unwrap().iter();
        let is_flagged = members.any(|member| member["worker"] == worker && member["restored"] == true);
        if is_flagged { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
}

fn base_backup_count(cluster: &Cluster, worker: &str) -> usize {
    let log = std::fs::read_to_string(cluster.dev_dir().join("logs").join(format!("{worker}.log"))).unwrap();
    log.matches("\"action\":\"BaseBackup").count()
}
