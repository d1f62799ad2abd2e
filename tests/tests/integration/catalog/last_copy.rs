//! Verifies that no order of restarts lets a worker without the data overwrite the last copy of a shard.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::findings;
use cluster_tests::cluster::coordinators::{self, OUTDATED_CATALOG_LOGS};
use cluster_tests::cluster::layout::WorkerLayout;
use cluster_tests::cluster::logs::WORKER_LOSS_LOGS;
use cluster_tests::cluster::moves::{shard_of, start, wait_until_finished};
use cluster_tests::cluster::sql;
use cluster_tests::cluster::standbys::{
    self, PRIMARY_LOSS_LOGS, assert_no_lost_writes, member_state_file, wait_for_primary, wait_until_healthy_with,
    write_entries,
};
use cluster_tests::faults::injectors::{coordinator_name, coordinator_pid};
use cluster_tests::support::poll;
use cluster_tests::support::processes::{copy_tree, signal, try_copy_tree};
use cluster_tests::{Cluster, ClusterOptions, CommandLine, TestClient};
use http::Method;
use rustix::process::Signal;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
const KEPT_DATA_LOG: &str = "keeping a data directory that may hold writes";

/// A group joins after the backup of the catalog. The coordinator and one of that group's 2 disks are lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_worker_cannot_found_a_group_that_an_old_catalog_lacks() {
    let mut cluster = Cluster::start(ClusterOptions::new("emptied_first").workers(2).replicas(2).shards(2)).await;
    let client = cluster.client();
    wait_until_healthy_with(&client, 2).await;
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    cluster.kill(coordinator_pid(&cluster, 1)).await;
    let backup = coordinators::back_up(&cluster);
    cluster.start_member(&coordinator_name(1));
    cluster.wait_until_ready(1).await;

    for number in [3, 4] {
        write_second_group_config(&cluster, number);
        cluster.start_member(&format!("w{number}"));
        wait_for_body(&client, "/v1/admin/workers", &format!("\"w{number}\"")).await;
    }
    wait_until_healthy_with(&client, 2).await;
    let (shard, _) = shard_of(&client, "c", "n").await;
    let id = start(&client, shard, "g2").await;
    assert_eq!(wait_until_finished(&client, id).await["phase"], "done");
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;

    cluster.kill_all().await;
    for name in ["w3", "w4"] {
        let pid_file = std::fs::read_to_string(cluster.dev_dir().join(name).join("postgres/postmaster.pid")).unwrap();
        cluster.kill_postgres(pid_file.lines().next().unwrap().parse().unwrap()).await;
    }
    empty(&cluster.dev_dir().join("w3"));
    coordinators::restore(&cluster, &backup);
    for name in [coordinator_name(1).as_str(), "w3", "w1", "w2"] {
        cluster.start_member(name);
    }
    coordinators::wait_until_outdated(&cluster).await;
    cluster.start_member("w4");

    coordinators::recover(&cluster, &[]).await.expect(0);

    // One member alone cannot prove that it has missed no failover, so the operator decides.
    let atoll = CommandLine::new(client.base_url());
    poll::until("the operator to continue with w4", TIMEOUT, async || {
        let output = atoll.run(&["group", "accept-loss", "g2", "--survivor", "w4", "--yes"]).await;
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    })
    .await;
    wait_until_healthy_with(&client, 2).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    let not_started = [r#""code":"not-enough-replicas""#];
    cluster.finish(&[&not_started[..], &OUTDATED_CATALOG_LOGS, &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

/// No copy of the catalog is left, so only the system identifiers show that the group has existed before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_keeps_its_data_if_the_primary_started_empty() {
    let mut cluster = Cluster::start(ClusterOptions::new("unrelated_primary").workers(2).replicas(2).shards(1)).await;
    let client = cluster.client();
    wait_until_healthy_with(&client, 2).await;
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let mut acknowledged = BTreeSet::new();
    write_entries(&client, "c", &mut acknowledged).await;
    let (holder, others) = split_primary(&cluster).await;

    cluster.kill_all().await;
    coordinators::delete(&cluster, 1);
    empty(others[0].data_dir.parent().unwrap());
    std::fs::remove_file(member_state_file(&holder)).unwrap();
    std::fs::remove_file(holder.data_dir.with_extension("identity")).unwrap();

    cluster.start_member(&coordinator_name(1));
    cluster.start_member(&others[0].name);
    wait_for_body(&client, "/v1/admin/workers", &format!("\"{}\"", others[0].name)).await;
    cluster.start_member(&holder.name);

    findings::wait_for(&client, "data-directory-kept", &[&holder.name, "started from an empty data directory"]).await;
    let stored = sql::rows(&holder.socket_dsn(), "select key from s0000_g1.c").await;
    assert_eq!(BTreeSet::from_iter(stored), acknowledged);
    cluster
        .finish(&[&[KEPT_DATA_LOG][..], &OUTDATED_CATALOG_LOGS, &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat())
        .await;
}

/// The primary is restored from a snapshot that is too recent for its restore nonce to reveal it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_keeps_the_wal_that_its_primary_has_lost() {
    let options = ClusterOptions::new("primary_lost_wal").workers(2).replicas(2).shards(1);
    let mut cluster = Cluster::start(options.env("ATOLL__FAILOVER__NONCE_INTERVAL_SECONDS", "3600")).await;
    let client = cluster.client();
    wait_until_healthy_with(&client, 2).await;
    client.put("/v1/collections/c", &json!({"dimensions": 3})).await.expect(201);
    let (primary, others) = split_primary(&cluster).await;
    let snapshot = cluster.scratch_dir().join("snapshot");
    take_snapshot(&primary, &snapshot).await;

    let mut acknowledged = BTreeSet::new();
    sql::rows(&primary.socket_dsn(), "select pg_switch_wal(); select pg_logical_emit_message(true, 'test', '')").await;
    write_entries(&client, "c", &mut acknowledged).await;

    let workers = cluster.layout().workers;
    let agents: Vec<u32> = workers.iter().map(|worker| worker.agent_pid).collect();
    let servers: Vec<u32> = workers.iter().map(|worker| worker.postgres_pid).collect();
    cluster.kill_together(&agents, &servers).await;
    std::fs::remove_dir_all(&primary.data_dir).unwrap();
    copy_tree(&snapshot, &primary.data_dir);
    let agent = cluster.start_member(&primary.name);
    poll::until("the restored primary to serve", TIMEOUT, async || {
        let count = client.post("/v1/collections/c/entries/count", &json!({})).await;
        if count.status == 200 { Ok(()) } else { Err(count.text()) }
    })
    .await;

    cluster.start_member(&others[0].name);
    findings::wait_for(&client, "data-directory-kept", &["lost the end of its WAL"]).await;

    // The finding advises stopping the primary's agent.
    signal(agent, Signal::TERM);
    cluster.wait_for_clean_exit(&primary.name).await;
    wait_for_primary(&client, "g1", &others[0].name).await;
    cluster.start_member(&primary.name);
    wait_until_healthy_with(&client, 2).await;
    assert_no_lost_writes(&client, "c", &acknowledged).await;
    let unavailable = [KEPT_DATA_LOG, "no switchover started", r#""code":"shard-unavailable""#];
    cluster.finish(&[&unavailable[..], &PRIMARY_LOSS_LOGS, &WORKER_LOSS_LOGS].concat()).await;
}

/// Returns the primary of `g1`, and the other workers.
async fn split_primary(cluster: &Cluster) -> (WorkerLayout, Vec<WorkerLayout>) {
    let name = standbys::primary(&cluster.client(), "g1").await;
    let (mut primary, others): (Vec<_>, Vec<_>) =
        cluster.layout().workers.into_iter().partition(|worker| worker.name == name);
    (primary.remove(0), others)
}

/// Copies a running primary's data directory. A pause during the copy could outlast the primary's lease.
///
/// Crash recovery makes the copy consistent, because no checkpoint is due meanwhile, and the WAL is
/// copied last.
async fn take_snapshot(primary: &WorkerLayout, snapshot: &Path) {
    sql::rows(&primary.socket_dsn(), "checkpoint").await;

    // A copy fails if the server removes a temporary file meanwhile.
    poll::until("a copy of the data directory", TIMEOUT, async || {
        try_copy_tree(&primary.data_dir.join("."), snapshot)?;
        try_copy_tree(&primary.data_dir.join("pg_wal"), snapshot)
    })
    .await;
}

/// Writes the configuration of worker `number` in the group `g2`, which `atoll dev` does not know.
fn write_second_group_config(cluster: &Cluster, number: u16) {
    let directory = cluster.dev_dir().join("config");
    let mut config = std::fs::read_to_string(directory.join("w1.toml")).unwrap();

    let agent_port = cluster.first_port() + 100;
    let postgres_port = cluster.first_port() + 200;
    for (from, to) in [
        ("\"w1\"".to_owned(), format!("\"w{number}\"")),
        ("/w1/".to_owned(), format!("/w{number}/")),
        ("\"g1\"".to_owned(), "\"g2\"".to_owned()),
        (format!(":{agent_port}\""), format!(":{}\"", agent_port + number - 1)),
        (format!("port = {postgres_port}"), format!("port = {}", postgres_port + number - 1)),
    ] {
        assert!(config.contains(&from), "{from} not found in {config}");
        config = config.replace(&from, &to);
    }

    std::fs::create_dir(cluster.dev_dir().join(format!("w{number}"))).unwrap();
    std::fs::write(directory.join(format!("w{number}.toml")), config).unwrap();
}

/// Replaces a worker's disk with an empty one.
fn empty(directory: &Path) {
    std::fs::remove_dir_all(directory).unwrap();
    std::fs::create_dir(directory).unwrap();
}

async fn wait_for_body(client: &TestClient, path: &str, text: &str) {
    poll::until(&format!("{path} to contain {text}"), TIMEOUT, async || {
        let body = client.request(Method::GET, path).try_send().await?.text();
        if body.contains(text) { Ok(()) } else { Err(body) }
    })
    .await;
}
