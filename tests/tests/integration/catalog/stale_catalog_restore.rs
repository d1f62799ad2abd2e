//! Verifies recovery from the loss of the only coordinator, using an old backup of its data
//! directory and `--force-new-cluster`. The workers are ahead of the backup and must lose no data.

#![allow(clippy::unwrap_used)]

use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{shard_of, start, wait_for_cleanup, wait_for_phase, wait_until_finished};
use cluster_tests::cluster::standbys::{
    PRIMARY_LOSS_LOGS, assert_no_lost_writes, group, restore_nonce_count, wait_for_primary, wait_until_healthy,
    write_entries,
};
use cluster_tests::cluster::{sql, standbys};
use cluster_tests::faults::injectors::{coordinator_name, coordinator_pid};
use cluster_tests::support::poll;
use cluster_tests::support::processes::{binary_path, copy_tree};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// Logged when a request reaches a coordinator before it has become the leader.
const NO_LEADER: &str = r#""code":"no-leader""#;

/// The backup is taken during a move that later completes. The restored catalog therefore treats
/// the live shard as an unfinished copy, which cancelling the move would normally drop.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_a_stale_move_preserves_the_moved_rows() {
    let options = ClusterOptions { shards: 2, ..ClusterOptions::new("stale_catalog_open_move").short_deadline() };
    let mut cluster = Cluster::start(options.workers(2)).await;
    let client = cluster.client();
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;
    let (shard, from) = shard_of(&client, "c", "n").await;
    let target = cluster.layout().workers.into_iter().find(|worker| worker.group != from).unwrap();

    // The failpoint `warm` pauses the move after its index builds.
    std::fs::write(cluster.failpoint_dir().join("warm"), "").unwrap();
    let id = start(&client, shard, &target.group).await;
    wait_for_phase(&client, id, &["indexing"]).await;
    let backup = back_up_catalog(&mut cluster).await;
    std::fs::remove_file(cluster.failpoint_dir().join("warm")).unwrap();
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    wait_for_cleanup(&cluster, &client).await;

    cluster.kill(coordinator_pid(&cluster, 1)).await;
    force_new_cluster_from(&mut cluster, &backup).await;
    CommandLine::new(client.base_url()).run(&["move", "cancel", &id.to_string()]).await.expect(0);
    assert_eq!(wait_until_finished(&client, id).await["phase"], "cancelled");
    let stored_keys = sql::rows(&target.dsn, &format!("select key from s{shard:04}_g2.c")).await;
    assert_eq!(BTreeSet::from_iter(stored_keys), acknowledged);

    wait_for_orphaned_rows_finding(&client, true).await;
    let lines = format!(
        "select jsonb_build_object('namespace', namespace, 'key', key, 'value', value, 'vector', \
           embedding::text::jsonb)::text
           from s{shard:04}_g2.c"
    );
    let lines = sql::rows(&target.dsn, &lines).await.join("\n");
    assert_eq!(client.import("c", lines).await["failed"], 0);
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    sql::rows(&target.owner_dsn(), &format!("drop schema s{shard:04}_g2 cascade")).await;
    wait_for_orphaned_rows_finding(&client, false).await;
    cluster.finish(&[NO_LEADER]).await;
}

async fn wait_for_orphaned_rows_finding(client: &TestClient, expected: bool) {
    poll::until("the orphaned-rows finding to appear or clear", TIMEOUT, async || {
        let findings = client.get("/v1/admin/findings").await.expect(200).text();
        if findings.contains("orphaned-rows") == expected { Ok(()) } else { Err(findings) }
    })
    .await;
}

/// The restored catalog has neither the current restore nonces nor the current in-sync set. It
/// therefore promotes no replica until an operator chooses one. A restore nonce is a periodically
/// renewed random value. A mismatch with the catalog marks a replica as restored from a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_recovers_from_a_stale_catalog_after_accept_loss() {
    let options = ClusterOptions::new("stale_catalog_standbys").short_deadline().workers(3).replicas(3);
    let mut cluster = Cluster::start(options.env("ATOLL__FAILOVER__NONCE_INTERVAL_SECONDS", "1")).await;
    let (client, workers) = (cluster.client(), cluster.layout().workers);
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    wait_until_healthy(&client).await;
    let wait_for_nonces = async |before: Vec<u64>, increment: u64| {
        poll::until("the restore nonces to advance", TIMEOUT, async || {
            let current: Vec<u64> = workers.iter().map(restore_nonce_count).collect();
            let has_advanced = current.iter().zip(&before).all(|(current, before)| *current >= before + increment);
            if has_advanced { Ok(()) } else { Err(format!("{before:?}, {current:?}")) }
        })
        .await;
    };
    wait_for_nonces(vec![0; 3], 1).await;
    let backup = back_up_catalog(&mut cluster).await;
    wait_for_nonces(workers.iter().map(restore_nonce_count).collect(), 2).await;
    wait_until_healthy(&client).await;
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;
    let primary = standbys::primary(&client, "g1").await;

    cluster.kill(coordinator_pid(&cluster, 1)).await;
    // Without a coordinator, the primary would stop on its own after a few seconds.
    cluster.kill_worker(workers.iter().find(|worker| worker.name == primary).unwrap()).await;
    force_new_cluster_from(&mut cluster, &backup).await;
    poll::until("the group to start fencing", TIMEOUT, async || {
        let group = group(&client, "g1").await;
        if group["phase"] == "fencing" { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    cluster.start_member(&primary);
    poll::until("all replicas to be flagged as restored and to report their WAL positions", TIMEOUT, async || {
        let group = group(&client, "g1").await;
        let mut members = group["members"].as_array().unwrap().iter();
        let all_restored = members.all(|member| member["restored"] == true && member["position"].is_object());
        if all_restored { Ok(()) } else { Err(group.to_string()) }
    })
    .await;
    let atoll = CommandLine::new(client.base_url());
    atoll.run(&["group", "accept-loss", "g1", "--survivor", &primary, "--yes"]).await.expect(0);
    wait_for_primary(&client, "g1", &primary).await;
    wait_until_healthy(&client).await;
    write_entries(&client, "c", &mut acknowledged).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    cluster
        .finish(
            &[
                &["the data directory was restored from an older snapshot", NO_LEADER][..],
                &PRIMARY_LOSS_LOGS,
                &WORKER_LOSS_LOGS,
            ]
            .concat(),
        )
        .await;
}

/// Stops the coordinator, copies its data directory and restarts it. Returns the path of the copy.
async fn back_up_catalog(cluster: &mut Cluster) -> PathBuf {
    let backup = cluster.scratch_dir().join("catalog");
    cluster.kill(coordinator_pid(cluster, 1)).await;
    copy_tree(&cluster.dev_dir().join(coordinator_name(1)), &backup);
    cluster.start_member(&coordinator_name(1));
    cluster.wait_until_ready(1).await;
    backup
}

/// Restores `backup` by the documented procedure: one start with `--force-new-cluster`, then a
/// normal start.
async fn force_new_cluster_from(cluster: &mut Cluster, backup: &Path) {
    let (name, client) = (coordinator_name(1), cluster.client());
    std::fs::remove_dir_all(cluster.dev_dir().join(&name)).unwrap();
    std::fs::rename(backup, cluster.dev_dir().join(&name)).unwrap();
    let mut process = tokio::process::Command::new(binary_path("atoll"));
    process.args(["serve", "--force-new-cluster", "--stop-on-stdin-eof", "--config"]);
    process.arg(cluster.dev_dir().join("config").join(format!("{name}.toml")));
    let mut process = process.stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let atoll = CommandLine::new(client.base_url());
    let wait_for_leader = async || {
        poll::until("the coordinator to become the leader", TIMEOUT, async || {
            let output = atoll.run(&["coordinator", "list"]).await;
            if output.code == 0 && output.stdout.contains("leader") {
                Ok(())
            } else {
                Err(output.stdout + &output.stderr)
            }
        })
        .await;
    };
    wait_for_leader().await;
    // `wait` closes the child's standard input, which stops the process.
    assert!(tokio::time::timeout(TIMEOUT, process.wait()).await.unwrap().unwrap().success());
    cluster.start_member(&name);
    wait_for_leader().await;
}
